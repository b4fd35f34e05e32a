"""`respkv node`, `shard` and `change`: plan a membership change, confirm it, and follow its progress."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import msgspec
from rich.table import Table

from respkv.admin.changes import ChangeClient, describe_progress, describe_step
from respkv.admin.client import ClientError, is_transient
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import Fitted, ask, cell, console, message, print_error, say
from respkv.cli.status import describe_downtime
from respkv.config import ConfigError
from respkv.config.load import CLUSTER_PORT_OFFSET, PEER_PORT_OFFSET
from respkv.control.planning.planner import Plan
from respkv.control.planning.shard_planner import ADD_TITLE
from respkv.control.status import ChangeStatus, ClusterStatus
from respkv.text.printable import printable

GIVE_UP_S: Final = 30.0  # how long to retry while no member gives an answer
LINE_INTERVAL_S: Final = 2.0
_ADDRESS: Final = re.compile(r"(?:\[([^]]+)\]|([^:]+)):([0-9]{1,5})")
_FOLLOW: Final = "follow it with `respkv change status`, or stop it with `respkv change cancel`"

Words = Callable[[ClusterStatus], list[str]]
"""A function that takes the cluster's status and builds the arguments of CLUSTER CHANGE, the membership command."""


def address_request(node: str, address: str, cluster_port: int | None, peer_port: int | None) -> Words:
    """Returns a function that builds the CLUSTER CHANGE arguments of `respkv node address`. Raises ConfigError.

    `address` has the node's new host and client port. If `cluster_port` (for Redis Cluster clients) or `peer_port` (for
    other nodes) is omitted, it is kept if the client port is unchanged, and otherwise derived from the new one.
    """
    match = _ADDRESS.fullmatch(address)
    if match is None:
        raise ConfigError("HOST:PORT", "must look like 10.0.0.5:6379 or [fd00::5]:6379")
    host, port = match[1] or match[2], int(match[3])

    def words(status: ClusterStatus) -> list[str]:
        kept = [(each.cluster_port, each.peer_port) for each in status.nodes if (each.id, each.port) == (node, port)]
        defaults = kept[0] if kept else (port + CLUSTER_PORT_OFFSET, port + PEER_PORT_OFFSET)
        return ["ADDRESS", node, host, *map(str, (port, cluster_port or defaults[0], peer_port or defaults[1]))]

    return words


def add_shard_request(number: int | None) -> Words:
    """Returns a function that builds the CLUSTER CHANGE arguments of `respkv shard add`.

    Without a `number`, it names the shard that a running `shard add` has created, or else the next unused number.
    """

    def words(status: ClusterStatus) -> list[str]:
        count = len(status.shards) + len(status.removed_shards)
        is_adding = status.change is not None and status.change.title == ADD_TITLE.format(count - 1)
        return ["ADD-SHARD", str(count - is_adding if number is None else number)]

    return words


def run(client: ChangeClient, request: Words | list[str], *, yes: bool, wait: bool) -> int:
    """Plans and confirms a membership change and, with `wait`, waits until it ends. Returns the exit status.

    `request` gives the arguments of CLUSTER CHANGE, and `yes` skips the confirmation prompt.
    """
    try:
        status = client.status()
        words = request(status) if callable(request) else request
        plan = _begin(client, words, yes=yes)
        if plan is None:
            print("nothing was changed")
            return 1
        if plan.state != "new":
            say(*plan.lines)
        if plan.state == "done":
            return 0
        if plan.change is None:
            say(f"{plan.title}: done")
            return 0
        if not wait:
            say(f"{plan.title}: running; follow it with `respkv change status`")
            return 0
        return _report_end(_wait(client, plan.change), plan, is_cancel=words[0] == "CANCEL")
    except ClientError as error:
        print_error(with_login_hint(str(error)))
        return 1


def _begin(client: ChangeClient, words: list[str], *, yes: bool) -> Plan | None:
    """Shows the plan of a change, asks for confirmation and commits it. Returns None if the operator declines.

    If the cluster changes between planning and committing, the plan is made again, and shown again unless it has the
    same actions.
    """
    accepted: Plan | None = None
    deadline = client.now() + GIVE_UP_S
    while True:
        try:
            plan = client.plan(words)
            if plan.state != "new":
                return plan
            if accepted is None or (plan.lines, plan.warnings) != (accepted.lines, accepted.warnings):
                say(f"Plan for `{plan.title}`:", *(f"  {line}" for line in plan.lines))
                say(*(f"warning: {warning}" for warning in plan.warnings))
                if not (yes or ask()):
                    return None
                accepted, deadline = plan, client.now() + GIVE_UP_S
            with _on_interrupt("interrupted; the request may have been committed: see `respkv change status`"):
                return client.confirm(plan, words)
        except ClientError as error:
            if not is_transient(error) or client.now() > deadline:
                raise
            if error.code != "TRYAGAIN":
                client.switch()
            client.pause()


@contextmanager
def _on_interrupt(message: str) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        print_error(message)
        raise


def _wait(client: ChangeClient, change: int) -> ClusterStatus:
    """Shows the progress of the membership change with this id, and returns the cluster status once it ends.

    Raises ClientError if no member answers, or if the change stays blocked for `change_blocked_s`.
    """
    answered_at = unblocked_at = client.now()
    with _on_interrupt(f"interrupted; the change is still running: {_FOLLOW}"), _progress(client.now) as show:
        while True:
            try:
                status = client.status()
            except ClientError as error:
                if client.now() - answered_at > GIVE_UP_S:
                    raise ClientError(f"no member answers ({error}); the change is not cancelled: {_FOLLOW}") from None
                client.switch()
            else:
                answered_at = client.now()
                if status.change is not None and status.change.id == change:
                    show(status.change)
                    if not status.change.blocked_by:
                        unblocked_at = answered_at
                    elif answered_at - unblocked_at >= client.tunables.change_blocked_s:
                        raise ClientError(_blocked_message(status.change))
                elif status.revision >= change:
                    return status
                if status.shards[0].leader is None:  # this member may be cut off from the coordinator
                    client.switch()
            client.pause()


def _blocked_message(change: ChangeStatus) -> str:
    return (
        f"`{change.title}` is blocked: {change.blocked_by}. No data is lost, and the change continues by itself once"
        f" that is fixed: {_FOLLOW}"
    )


def _report_end(status: ClusterStatus, plan: Plan, *, is_cancel: bool) -> int:
    ended = status.last_change
    if ended is None or ended.id != plan.change:
        print_error("the change has ended, and so has a later one; see the result with `respkv change status`")
        return 1
    if ended.is_cancelled and not is_cancel:
        print_error(f"`{ended.title}` was cancelled; see the result with `respkv change status`")
        return 1
    say(f"{ended.title}: {'cancelled' if ended.is_cancelled else 'done'}")
    return 0


@contextmanager
def _progress(now: Callable[[], float]) -> Iterator[Callable[[ChangeStatus], None]]:
    """Yields a callback that shows progress on standard error: a bar on a terminal, and otherwise plain lines."""
    errors = console(stderr=True)
    if not errors.is_terminal:
        yield _ProgressLines(now).show
        return
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn
    from rich.table import Column

    reason = TextColumn("{task.fields[reason]}", markup=False, table_column=Column(ratio=1))
    columns = (TextColumn("{task.description}"), BarColumn(20), TaskProgressColumn(), TimeElapsedColumn(), reason)
    with Progress(*columns, console=errors, transient=True, expand=True) as bar:
        task = bar.add_task("starting", total=100, reason="")
        yield lambda change: bar.update(
            task, description=describe_step(change), completed=change.percent, reason=printable(change.waiting_for)
        )


class _ProgressLines:
    """Prints the progress of a change.

    A line is printed when a step begins, and further ones when its progress changes, at most every `LINE_INTERVAL_S`.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._step = ""
        self._line = ""
        self._printed_at = 0.0

    def show(self, change: ChangeStatus) -> None:
        step, line, now = describe_step(change), describe_progress(change), self._now()
        if step != self._step:
            self._step, line = step, step
        elif line == self._line or now - self._printed_at < LINE_INTERVAL_S:
            return
        self._line, self._printed_at = line, now
        print(message(line), file=sys.stderr, flush=True)


# -- `respkv change status`


def run_status(client: ChangeClient, *, as_json: bool) -> int:
    """Prints the members, the replicas and any membership change, as one node sees them."""
    status = client.status()
    if as_json:
        print(msgspec.json.format(msgspec.json.encode(status)).decode())
        return 0
    out = console()
    out.print(Fitted(_nodes_table(status)))
    out.print(Fitted(_shards_table(status)))
    for line in _summary(status):
        say(line)
    return 0


def _nodes_table(status: ClusterStatus) -> Table:
    table = Table("node", "address", "zone", "version", "replicas", "state", title="Nodes", title_justify="left")
    for node in status.nodes:
        replicas = sum(node.id in shard.voters + shard.non_voters for shard in status.shards)
        state = cell("up", "green") if node.is_alive else cell(describe_downtime(node.since_ms / 1000), "red")
        table.add_row(*map(cell, (node.id, node.address, node.zone, node.version or "", replicas)), state)
    return table


def _shards_table(status: ClusterStatus) -> Table:
    table = Table("shard", "leader", "voters", "non-voters", "slots", title="Shards", title_justify="left")
    for shard in status.shards:
        leader = cell(shard.leader) if shard.leader else cell("no leader", "red")
        members = cell(", ".join(shard.voters)), cell(", ".join(shard.non_voters))
        table.add_row(cell(shard.id), leader, *members, cell(shard.slots))
    return table


def _summary(status: ClusterStatus) -> list[str]:
    lines = [f"cluster version {status.version}, map revision {status.revision}, as seen by {status.node}"]
    if status.removed:
        lines.append(f"removed nodes: {', '.join(status.removed)}")
    if status.removed_shards:
        lines.append(f"removed shards: {', '.join(map(str, status.removed_shards))}")
    if status.is_upgrade_due:
        lines.append("every node supports a later cluster version: `respkv change upgrade` raises it")
    if status.change is not None:
        lines.append(f"running `{status.change.title}`: {describe_progress(status.change)}")
    elif (last := status.last_change) is not None:
        ending = "was cancelled" if last.is_cancelled else "has completed"
        lines.append(f"no change is running; the last one, `{last.title}`, {ending}")
    else:
        lines.append("no change is running")
    lines += dict.fromkeys(node.outlook for node in status.nodes if node.outlook)
    return lines + [f"warning: {warning}" for warning in status.warnings]
