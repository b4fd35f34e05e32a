"""`respkv top`: a live view of the cluster in the terminal.

Rates are computed from the cumulative counters in the latest sample (`respkv.admin.sample`), `now`, and the previous
one, `before`.
"""

from __future__ import annotations

import os
import select
import termios
import time
import tty
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Self

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from respkv.admin.overview import Watcher
from respkv.admin.sample import CROSS_SHARD_COUNTERS, sample_cluster
from respkv.cli import output
from respkv.cli.output import Fitted, cell, message
from respkv.cli.servers import address_of
from respkv.cli.status import (
    describe_cluster,
    describe_downtime,
    describe_free_space,
    describe_releases,
    has_zones,
    human_bytes,
)
from respkv.config import ConfigError

_STDIN: Final = 0
_COMMANDS: Final = 12
_BUSIEST: Final = 3
_LOAD_ROWS: Final = 4  # of each kind
_BARS: Final = " ▁▂▃▄▅▆▇█"
_HISTORY: Final = 60
_EVERY_S_MAX: Final = 3600
_NAME_WIDTH: Final = 8  # aligns the tables
_NO_CALLS: Final = {"calls": 0.0, "us": 0.0, "p99_us": 0.0}


def run(url: str, every_s: float, *, once: bool) -> int:
    if not 0 <= every_s <= _EVERY_S_MAX:
        raise ConfigError("--every", f"must be 0 to {_EVERY_S_MAX} seconds")
    watcher, console = Watcher(address_of(url)), output.console()
    before = sample_cluster(watcher)
    if all(node["error"] for node in before["nodes"]):
        output.print_error(before["nodes"][0]["error"])
        return 1
    history: list[float] = []
    if once or not console.is_terminal:
        time.sleep(every_s)
        console.print(_screen(sample_cluster(watcher), before, history))
        return 0
    with _Keyboard() as keyboard, Live(console=console, screen=True, auto_refresh=False) as live:
        live.update(_screen(before, before, []), refresh=True)
        while not keyboard.wait_for(b"qQ", every_s):
            now = sample_cluster(watcher)
            live.update(_screen(now, before, history), refresh=True)
            before = now
    return 0


class _Keyboard:
    """A context in which standard input is unbuffered and not echoed. Without a terminal, no key is ever pressed."""

    def __init__(self) -> None:
        self._settings: list[Any] | None = None

    def __enter__(self) -> Self:
        with suppress(OSError, termios.error):
            if os.tcgetpgrp(_STDIN) == os.getpgrp():  # a background job would be stopped for using the terminal
                self._settings = termios.tcgetattr(_STDIN)
                tty.setcbreak(_STDIN, termios.TCSANOW)
        return self

    def __exit__(self, *_error: object) -> None:
        if self._settings is not None:
            with suppress(termios.error):  # the terminal is closed
                termios.tcsetattr(_STDIN, termios.TCSAFLUSH, self._settings)

    def wait_for(self, keys: bytes, timeout_s: float) -> bool:
        """Returns true as soon as one of `keys` is pressed or the terminal closes, and false after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        inputs = [] if self._settings is None else [_STDIN]
        while select.select(inputs, [], [], max(0.0, deadline - time.monotonic()))[0]:
            try:
                pressed = os.read(_STDIN, 1024)
            except OSError:
                return True
            if not pressed or not set(pressed).isdisjoint(keys):
                return True
        return False


def _previous_sample(node: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
    """Returns the node's entry in the earlier sample `before`, as the baseline for its rates.

    If the node was down then or has restarted since, returns `node` itself, so that its rates are zero.
    """
    last = next((last for last in before["nodes"] if last["node"] == node["node"]), node)
    return node if last["error"] or last["uptime"] > node["uptime"] else last


def _command_deltas(now: dict[str, Any], before: dict[str, Any]) -> dict[str, dict[str, float]]:
    """Returns, per command, the cluster's calls and microseconds since `before`, and the highest p99 of any node."""
    found: dict[str, dict[str, float]] = {}
    for node in now["nodes"]:
        if node["error"]:
            continue
        earlier = _previous_sample(node, before)["by_command"]
        for name, each in node["by_command"].items():
            last, total = earlier.get(name, _NO_CALLS), found.setdefault(name, dict(_NO_CALLS))
            total["calls"] += max(0, each["calls"] - last["calls"])
            total["us"] += max(0, each["us"] - last["us"])
            total["p99_us"] = max(total["p99_us"], each["p99_us"])
    return found


def _screen(now: dict[str, Any], before: dict[str, Any], history: list[float]) -> Group:
    """Renders one screen, and appends the current commands per second to `history`."""
    called, seconds = _command_deltas(now, before), max(0.001, now["time"] - before["time"])
    history.append(sum(each["calls"] for each in called.values()) / seconds)
    del history[:-_HISTORY]
    highest = max(*history, 1)
    bars = "".join(_BARS[round(value / highest * (len(_BARS) - 1))] for value in history)
    up = [node for node in now["nodes"] if not node["error"]]
    monitoring = sum(max(0, node["monitoring"] - _previous_sample(node, before)["monitoring"]) for node in up) / seconds
    rate = (f"{history[-1]:,.0f} commands/s", "bold"), (f" and {monitoring:,.0f}/s for monitoring  ", "dim")
    head = Text.assemble(*rate, (bars, "cyan"))
    cross_shard = [_cross_shard(now, before, seconds, history[-1])] if len(now["shards"]) > 1 else []
    optional = _load(now["busiest"]), _overload(now, before, seconds), _cold_reads(now, before, seconds)
    tables = [_nodes(now, before), *(table for table in optional if table.rows)]
    tables += _shards(now, before, seconds), _commands(called, seconds), _slow(now)
    return Group(_latency(now), head, *cross_shard, *_notices(now), *map(Fitted, tables))


def _milliseconds(us: int) -> str:
    return f"{us / 1000:,.{2 if us < 1000 else 1 if us < 10_000 else 0}f}"


def _latency(now: dict[str, Any]) -> Text:
    """Returns the line with the request latency of the cluster's clients."""
    parts = [
        f"{kind}s {_milliseconds(each['p50_us'])} ms median, {_milliseconds(each['p99_us'])} ms p99"
        for kind, each in now["latency"].items()
        if each
    ]
    return cell(f"latency, last 10 s: {'; '.join(parts) or 'no recent requests'}", "bold")


def _cross_shard(now: dict[str, Any], before: dict[str, Any], seconds: float, commands_per_s: float) -> Text:
    """Returns the line with the rates of cross-shard commands and transactions since `before`."""
    up = [node for node in now["nodes"] if not node["error"]]
    pairs = [(node["cross_shard"], _previous_sample(node, before)["cross_shard"]) for node in up]
    commands, rounds, aborts, lock_waits = (
        sum(max(0, new[name] - old[name]) for new, old in pairs) / seconds for name in CROSS_SHARD_COUNTERS
    )
    share = commands / max(commands, commands_per_s) if commands else 0
    rates = f"{rounds:,.0f} rounds/s, {aborts:,.1f} aborts/s, {lock_waits:,.0f} lock waits/s"
    return cell(f"cross-shard: {share:.1%} of commands, {rates}")


def _table(title: str, *columns: str) -> Table:
    table = Table(title=title, title_justify="left", box=None, pad_edge=False)
    for position, column in enumerate(columns):
        if position == 0:
            table.add_column(column, no_wrap=True, min_width=_NAME_WIDTH)
        else:
            table.add_column(column, no_wrap=True, justify="right")
    return table


def _notices(now: dict[str, Any]) -> list[Text]:
    """Returns the lines above the tables: versions, the backup, any change, errors, notes and warnings."""
    lines = [cell(line, "dim") for line in describe_releases((node["node"], node["release"]) for node in now["nodes"])]
    if cluster := now["cluster"]:
        version = describe_cluster(cluster["version"], is_upgrade_due=cluster["upgrade_due"])
        lines.append(cell(message(version), "yellow" if cluster["upgrade_due"] else "dim"))
    if backup := now["backup"]:
        lines.append(cell(f"backup: {backup['description']}", "dim"))
    if change := now["change"]:
        lines.append(cell(message(f"running `{change['title']}`: {change['progress']}"), "cyan"))
    for node in now["nodes"]:
        if problem := node["error"] or node["not_ready"]:
            lines.append(cell(message(f"{node['node']}: {problem}"), "red"))
    lines += [cell(f"{name}: {describe_downtime(since)}", "red") for name, since in now["down_since"].items()]
    lines += [cell(message(f"note: {note}")) for note in (*now["notes"], *now["omissions"], *now["busiest"]["notes"])]
    return lines + [cell(message(f"warning: {warning}"), "yellow") for warning in now["warnings"]]


def _nodes(now: dict[str, Any], before: dict[str, Any]) -> Table:
    shows_zones = has_zones(node["zone"] for node in now["nodes"])
    columns = ("commands/s", "CPU", "memory", "disk free", "clients", "blocked")
    table = _table("Nodes", "node", "address", *(["zone"] if shows_zones else []), *columns)
    seconds = max(0.001, now["time"] - before["time"])
    for node in now["nodes"]:
        names = [cell(node["node"]), cell(node["client_address"] or node["address"])]
        names += [cell(node["zone"] or "")] if shows_zones else []
        if node["error"]:
            table.add_row(*names, cell(node["state"], "red"))
            continue
        since = _previous_sample(node, before)
        rate = max(0, node["commands"] - since["commands"]) / seconds
        cpu = (node["cpu"] - since["cpu"]) / seconds
        free = cell(describe_free_space(node["disk_free_bytes"]), "red" if node["degraded"] else "")
        counts = human_bytes(node["memory"]), free, str(node["clients"]), str(node["blocked"])
        table.add_row(*names, f"{rate:,.0f}", f"{cpu:.0%}", *counts)
    return table


def _overload(now: dict[str, Any], before: dict[str, Any], seconds: float) -> Table:
    """Returns a table of the nodes whose clients wait for turns, with the commands and clients that get the time."""
    table = _table("Queued work", "node", "delay ms", "dropped/s", "busiest commands")
    table.columns[3].justify = "left"
    table.add_column("busiest clients", overflow="fold")
    for node in now["nodes"]:
        if node["error"]:
            continue
        new = node["overload"]
        dropped = max(0, new["dropped"] - _previous_sample(node, before)["overload"]["dropped"])
        if new["delay_ms"] or dropped or new["commands"]:
            counts = f"{new['delay_ms']:,}", cell(f"{dropped / seconds:,.1f}", "yellow" if dropped else "")
            table.add_row(cell(node["node"]), *counts, _busiest(new["commands"]), _busiest(new["clients"]))
    return table


def _busiest(shares: dict[str, float]) -> Text:
    return Text("\n").join([cell(f"{share:4.0%} {name}") for name, share in shares.items()][:_BUSIEST])


def _load(busiest: dict[str, Any]) -> Table:
    """Returns one table of the busiest clients, users and keys, because three would fill the screen."""
    table = _table("Busiest, last 10 s", "kind", "commands/s", "slow ms/s")
    table.add_column("name", overflow="fold")
    names: dict[str, Callable[[dict[str, Any]], str]] = {
        "client": lambda row: f"{row['name']} {row['user']}@{row['host']} on {', '.join(row['nodes'])}".lstrip(),
        "user": lambda row: row["user"],
        "key": lambda row: row["key"] + (f" in database {row['db']}" if row["db"] else ""),
    }
    for kind, name_of in names.items():
        for row in busiest[f"{kind}s"][:_LOAD_ROWS]:
            table.add_row(kind, f"{row['commands_per_s']:,.0f}", f"{row['slow_ms_per_s']:,.0f}", cell(name_of(row)))
    return table


def _cold_reads(now: dict[str, Any], before: dict[str, Any], seconds: float) -> Table:
    """Returns a table of the nodes that have had a cold read since their start."""
    table = _table("Cold reads (from disk)", "node", "reads/s", "of lookups", "ms/read", "p99 ms", "blocking/s")
    for node in now["nodes"]:
        if node["error"] or not node["cold_reads"]["count"]:
            continue
        new, old = node["cold_reads"], _previous_sample(node, before)["cold_reads"]
        reads, lookups, us, blocking = (max(0, new[key] - old[key]) for key in ("count", "lookups", "us", "blocking"))
        table.add_row(
            cell(node["node"]),
            f"{reads / seconds:,.0f}",
            f"{min(1, reads / lookups):.1%}" if lookups else "",
            f"{us / reads / 1000:,.2f}" if reads else "",
            f"{new['p99_us'] / 1000:,.2f}",
            cell(f"{blocking / seconds:,.1f}", "yellow" if blocking else ""),
        )
    return table


def _shard_rate(shard: dict[str, Any], before: dict[str, Any], seconds: float) -> str:
    """Returns the shard's commands per second since the sample `before`, or "" if its leader has changed since."""
    last = next((each for each in before["shards"] if each["shard"] == shard["shard"]), None)
    if last is None or last["leader"] != shard["leader"] or None in (last["commands"], shard["commands"]):
        return ""
    return f"{max(0, shard['commands'] - last['commands']) / seconds:,.0f}"


def _shards(now: dict[str, Any], before: dict[str, Any], seconds: float) -> Table:
    columns = ("leader", "slots", "commands/s", "keys", "size", "max lag", "voters", "non-voters")
    table = _table("Shards", "shard", *columns)
    for shard in now["shards"]:
        leader = cell("none", "red") if shard["leader"] is None else cell(shard["leader"])
        counts = ["", "", ""]
        if shard["replicas"]:
            counts = [f"{shard['keys']:,}", human_bytes(shard["bytes"]), f"{shard['max_lag']:,}"]
        voters = cell(" ".join(shard["voters"] or ()), "red" if shard["has_majority"] is False else "")
        non_voters = cell(" ".join(shard["non_voters"] or ()), "yellow")
        load = "" if shard["slots"] is None else f"{shard['slots']:,}", _shard_rate(shard, before, seconds)
        table.add_row(str(shard["shard"]), leader, *load, *counts, voters, non_voters)
    return table


def _commands(called: dict[str, dict[str, float]], seconds: float) -> Table:
    table = _table("Commands", "command", "calls/s", "execution us", "execution p99 us")
    for name, each in sorted(called.items(), key=lambda item: -item[1]["calls"])[:_COMMANDS]:
        if calls := each["calls"]:
            counts = calls / seconds, each["us"] / calls, each["p99_us"]
            table.add_row(cell(name), *(f"{count:,.0f}" for count in counts))
    return table


def _slow(now: dict[str, Any]) -> Table:
    table = _table("Slow commands", "time", "node", "ms", "client")
    table.add_column("command", overflow="fold")
    for entry in now["slow"][:5]:
        at = time.strftime("%H:%M:%S", time.localtime(entry["time"]))
        command = cell(entry["command"])
        command.no_wrap, command.overflow = True, "ellipsis"  # its arguments could fill the screen
        client = cell(entry["client_name"] or entry["client"])
        table.add_row(at, cell(entry["node"]), f"{entry['us'] / 1000:,.1f}", client, command)
    return table
