"""TIME, FAILOVER and SHUTDOWN; SAVE, BGSAVE, BGREWRITEAOF and LASTSAVE.

With `appendfsync always` there is nothing to save: every acknowledged write is on disk on a majority of replicas.
Otherwise SAVE syncs this node's journal before it replies, and BGSAVE starts a sync. BGREWRITEAOF removes deleted data
from this node's files (`respkv.server.erasure`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from respkv.commands.core.args import integer
from respkv.commands.core.table import command
from respkv.config.live import Live
from respkv.peers.peers import Peers
from respkv.raft.journal import Journal
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, Simple
from respkv.server.commands.shared_port import require_own_port
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.erasure.erasures import Erasures
from respkv.server.process import NodeControl
from respkv.server.replicas.local import LocalReplicas
from respkv.server.routing import SlotRouter
from respkv.system.clock import Clock

_POLL_S = 0.005

_tasks: set[asyncio.Task[None]] = set()  # the event loop holds only weak references to tasks


@command(
    "TIME",
    kind="server",
    arity=1,
    flags="fast loading stale",
    group="server",
    since="2.6.0",
    summary="Return the time of this node",
    tips="nondeterministic_output",
)
def time_(call: Call, clock: Clock) -> Reply:
    """Returns this node's clock. Expiry uses the clock of the shard's leader, which may differ."""
    seconds, microseconds = divmod(clock.unix_us(), 1_000_000)
    return [b"%d" % seconds, b"%d" % microseconds]


@command(
    "FAILOVER",
    kind="server",
    arity=-1,
    flags="admin noscript stale",
    group="server",
    since="6.2.0",
    summary="Transfer leadership of this node's shards to other nodes",
    syntax="[TO (target: host port:integer [FORCE])] [ABORT] [TIMEOUT milliseconds:integer]",
)
def failover(call: Call, router: SlotRouter, replicas: LocalReplicas, peers: Peers) -> Reply:
    """Transfers leadership of the shards that this node leads. The node may be elected again later.

    Commands wait during the brief transfer. If the other node does not take over, this one remains leader, so there is
    never anything to ABORT and TIMEOUT has no effect.
    """
    words = iter(call.args[1:])
    target, options = None, set[bytes]()
    for word in words:
        option = word.upper()
        if option == b"TO":
            host, port = next(words, None), next(words, None)
            if host is None or port is None:
                raise errors.syntax()
            target = host.decode(errors="replace"), integer(port)
        elif option == b"TIMEOUT":
            if integer(next(words, b"")) <= 0:
                raise errors.generic("FAILOVER timeout must be greater than 0")
        elif option not in (b"ABORT", b"FORCE"):
            raise errors.syntax()
        options.add(option)
    if b"ABORT" in options:
        raise errors.syntax() if len(options) > 1 else errors.generic("No failover in progress.")
    nodes = [node for node in router.topology.nodes if node.id != router.node and node.id in peers.links]
    if not nodes:
        raise errors.generic("FAILOVER requires connected replicas.")
    if b"FORCE" in options and not {b"TO", b"TIMEOUT"} <= options:
        raise errors.generic("FAILOVER with force option requires both a timeout and target HOST and IP.")
    chosen = None
    if target is not None:
        addresses = {(node.host, port): node.id for node in nodes for port in (node.port, node.cluster_port)}
        chosen = addresses.get(target)
        if chosen is None:
            raise errors.generic("FAILOVER target HOST and PORT is not a replica.")
    _transfer_leadership(replicas, chosen)
    return OK


def _transfer_leadership(replicas: LocalReplicas, chosen: str | None) -> None:
    for replica in replicas:
        if degraded := replica.transfers.degraded_successor(chosen):
            raise errors.generic(f"FAILOVER target {degraded} is degraded; `respkv status` shows the cause.")
    for replica in replicas:
        if replica.group.leader:
            replica.transfers.start(chosen)


@command(
    "SHUTDOWN",
    kind="server",
    arity=-1,
    flags="admin loading stale noscript no_multi allow_busy",
    group="server",
    since="1.0.0",
    summary="Stop this node",
    complexity="O(N) for N bytes not yet synced",
    syntax="[nosave_save: NOSAVE | SAVE] [NOW@7.0.0] [FORCE@7.0.0] [ABORT@7.0.0]",
    history=("7.0.0 Takes `ABORT`, `FORCE` and `NOW`",),
)
def shutdown(call: Call, live: Live, control: NodeControl) -> Reply | Later:
    """Stops the node gracefully. That always syncs the journal, so the options have no effect.

    There is never a shutdown to ABORT. As in Redis there is no reply: the connection closes when the node has
    stopped.
    """
    options = {option.upper() for option in call.args[1:]}
    if not options <= {b"SAVE", b"NOSAVE", b"NOW", b"FORCE", b"ABORT"} or {b"SAVE", b"NOSAVE"} <= options:
        raise errors.syntax()
    if b"ABORT" in options:
        if len(options) > 1:
            raise errors.syntax()
        raise errors.generic("No shutdown in progress.")
    require_own_port(call.session, live.config, "SHUTDOWN")
    control.stop()
    return LATER


# --- saving ---

_persistence = partial(command, kind="server", group="server", since="1.0.0")


@_persistence(
    "SAVE",
    arity=1,
    flags="admin noscript no_async_loading no_multi",
    summary="Sync this node's journal to disk",
    complexity="O(N) for N bytes not yet synced",
)
def save(call: Call, live: Live, journal: Journal, control: NodeControl) -> Reply | Later:
    control.sync_journal()
    if live.config.appendfsync == "always" or journal.synced >= journal.sequence:
        return OK
    task = asyncio.get_running_loop().create_task(_reply_when_synced(journal, journal.sequence, call.later()))
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return LATER


async def _reply_when_synced(journal: Journal, sequence: int, answer: Callable[[Reply], None]) -> None:
    try:
        while journal.synced < sequence:  # noqa: ASYNC110 - the journal notifies only its shards
            await asyncio.sleep(_POLL_S)
    except asyncio.CancelledError:
        answer(errors.generic("the node is stopping"))
        raise
    answer(OK)


@_persistence(
    "BGSAVE",
    arity=-1,
    flags="admin noscript no_async_loading",
    summary="Start syncing this node's journal to disk",
    syntax="[SCHEDULE@3.2.2]",
    history=("3.2.2 Takes `SCHEDULE`",),
)
def bgsave(call: Call, control: NodeControl) -> Reply:
    if len(call.args) > 2 or (len(call.args) == 2 and call.args[1].upper() != b"SCHEDULE"):
        raise errors.syntax()
    control.sync_journal()
    return Simple(b"Background saving started")


@_persistence(
    "BGREWRITEAOF",
    arity=1,
    flags="admin noscript no_async_loading",
    summary="Start rewriting this node's files without deleted data",
)
def bgrewriteaof(call: Call, erasures: Erasures) -> Reply:
    return Simple(b"Background append only file rewriting " + (b"started" if erasures.request() else b"scheduled"))


@_persistence(
    "LASTSAVE",
    arity=1,
    flags="fast loading stale",
    categories="admin dangerous",
    summary="Return the time up to which all writes are on this node's disk",
    tips="nondeterministic_output",
)
def lastsave(call: Call, journal: Journal) -> Reply:
    return int(journal.saved_at())
