"""`respkv top`: a live view of the cluster in the terminal."""

from __future__ import annotations

import time
from typing import Any, Final

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from respkv.admin.overview import sample_cluster
from respkv.cli import output
from respkv.cli.output import cell
from respkv.cli.status import address_of, human_bytes
from respkv.config import ConfigError

_COMMANDS: Final = 12
_BARS: Final = " ▁▂▃▄▅▆▇█"
_HISTORY: Final = 60
_EVERY_S_MAX: Final = 3600
_NAME_WIDTH: Final = 8  # the minimum in a narrow terminal
_NO_CALLS: Final = {"calls": 0.0, "us": 0.0, "p99_us": 0.0}


def run(url: str, every_s: float, *, once: bool) -> int:
    if not 0 <= every_s <= _EVERY_S_MAX:
        raise ConfigError("--every", f"must be 0 to {_EVERY_S_MAX} seconds")
    address, console = address_of(url), output.console()
    before = sample_cluster(address)
    if all(node["error"] for node in before["nodes"]):
        output.complain(before["nodes"][0]["error"])
        return 1
    history: list[float] = []
    prints_once = once or not console.is_terminal
    with Live(console=console, screen=not prints_once, auto_refresh=False) as live:
        while True:
            time.sleep(every_s)
            now = sample_cluster(address)
            live.update(_screen(now, before, history), refresh=True)
            before = now
            if prints_once:
                return 0


def _previous_sample(node: dict[str, Any], before: dict[str, Any]) -> dict[str, Any]:
    """Returns the node's sample in `before`, or `node` itself if it was down then or has restarted since."""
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
            for count in ("calls", "us"):
                total[count] += max(0, each[count] - last[count])
            total["p99_us"] = max(total["p99_us"], each["p99_us"])
    return found


def _screen(now: dict[str, Any], before: dict[str, Any], history: list[float]) -> Group:
    """Renders one screen, and appends the current commands per second to `history`."""
    called, seconds = _command_deltas(now, before), max(0.001, now["time"] - before["time"])
    history.append(sum(each["calls"] for each in called.values()) / seconds)
    del history[:-_HISTORY]
    highest = max(*history, 1)
    bars = "".join(_BARS[round(value / highest * (len(_BARS) - 1))] for value in history)
    head = Text.assemble((f"{history[-1]:,.0f} commands/s  ", "bold"), (bars, "cyan"))
    unready = [cell(f"{node['node']}: {node['not_ready']}", "red") for node in now["nodes"] if node.get("not_ready")]
    return Group(head, _nodes(now, before), *unready, _shards(now), _commands(called, seconds), _slow(now))


def _table(title: str, *columns: str) -> Table:
    table = Table(title=title, title_justify="left", box=None, pad_edge=False)
    for position, column in enumerate(columns):
        if position == 0:
            table.add_column(column, no_wrap=True, min_width=_NAME_WIDTH)
        else:
            table.add_column(column, no_wrap=True, justify="right")
    return table


def _nodes(now: dict[str, Any], before: dict[str, Any]) -> Table:
    table = _table("Nodes", "node", "address", "commands/s", "CPU", "memory", "clients", "blocked")
    seconds = max(0.001, now["time"] - before["time"])
    for node in now["nodes"]:
        names = cell(node["node"]), cell(node["address"])
        if node["error"]:
            table.add_row(*names, cell(node["error"], "red"))
            continue
        since = _previous_sample(node, before)
        rate, cpu = ((node[name] - since[name]) / seconds for name in ("commands", "cpu"))
        counts = human_bytes(node["memory"]), str(node["clients"]), str(node["blocked"])
        table.add_row(*names, f"{rate:,.0f}", f"{cpu:.0%}", *counts)
    return table


def _shards(now: dict[str, Any]) -> Table:
    table = _table("Shards", "shard", "leader", "keys", "size", "max lag")
    for shard in now["shards"]:
        largest = max(shard["replicas"], key=lambda replica: replica["term"])
        leader = cell("none", "red") if shard["leader"] is None else cell(shard["leader"])
        lag = max(replica["lag"] for replica in shard["replicas"])
        table.add_row(str(shard["shard"]), leader, f"{largest['keys']:,}", human_bytes(largest["bytes"]), f"{lag:,}")
    return table


def _commands(called: dict[str, dict[str, float]], seconds: float) -> Table:
    table = _table("Commands", "command", "calls/s", "us/call", "p99 us")
    for name, each in sorted(called.items(), key=lambda item: -item[1]["calls"])[:_COMMANDS]:
        if calls := each["calls"]:
            counts = calls / seconds, each["us"] / calls, each["p99_us"]
            table.add_row(cell(name), *(f"{count:,.0f}" for count in counts))
    return table


def _slow(now: dict[str, Any]) -> Table:
    table = _table("Slow commands", "time", "node", "ms", "command")
    table.columns[3].justify = "left"
    for entry in now["slow"][:5]:
        at = time.strftime("%H:%M:%S", time.localtime(entry["time"]))
        table.add_row(at, cell(entry["node"]), f"{entry['us'] / 1000:,.1f}", cell(entry["command"]))
    return table
