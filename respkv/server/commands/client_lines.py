"""Formats a client as a line of CLIENT LIST."""

from __future__ import annotations

from itertools import compress

from respkv.keyspace.system import client_key
from respkv.server.clients.buffers import Buffers
from respkv.server.clients.connection import Connection
from respkv.server.clients.registry import ClientRegistry
from respkv.server.routing import SlotRouter
from respkv.server.session.subscriptions import CHANNEL, PATTERN, SHARD_CHANNEL
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.transaction import Watched
from respkv.text.printable import printable


def client_line(clients: ClientRegistry, router: SlotRouter, connection: Connection, command: str) -> bytes:
    """Returns the CLIENT LIST line, without a newline, of a client that is executing `command`."""
    [held] = clients.buffers([connection])
    return line_of(router, connection, clients.clock.now(), command, held)


def line_of(
    router: SlotRouter, connection: Connection, now: float, last_command: str, held: Buffers, in_burst: int = 0
) -> bytes:
    """Formats one client as Redis 7.0 does, plus some fields of later versions.

    `held` has the sizes of the client's buffers. They have no spare capacity, so `qbuf-free` is 0, and `rbs` and `rbp`
    (the reply buffer's size and peak) equal `obl` (its used length). `tot-mem` counts buffered data only, without the
    few KiB of fixed overhead per client. `in_burst` counts the commands that it has executed in the current burst.
    """
    session = connection.session
    names = session.subscriptions.names if session.subscriptions is not None else ((), (), ())
    tracker = session.tracker
    queue = session.transaction
    return (
        f"id={session.id} addr={printable(session.address)} "  # may be the path of a Unix socket
        f"laddr={printable(session.local_address)} fd={connection.fd} name={session.name.decode()} "
        f"age={int(now - session.created_at)} idle={int(now - session.last_at)} "
        f"flags={flags_of(router, connection) or 'N'} db={session.database} "
        f"sub={len(names[CHANNEL])} psub={len(names[PATTERN])} ssub={len(names[SHARD_CHANNEL])} "
        f"multi={-1 if queue is None else queue.count} qbuf={held.query} qbuf-free=0 "
        f"argv-mem={held.arguments} multi-mem={held.queued} "
        f"rbs={held.replies} rbp={held.replies} obl={held.replies} oll={held.parts} omem={held.output} "
        f"tot-mem={held.total} events={'rw' if connection.output_bytes else 'r'} cmd={last_command} "
        f"user={printable(session.user.name)} redir={-1 if tracker is None else tracker.redirect} "
        f"resp={session.protocol} lib-name={session.lib_name.decode()} lib-ver={session.lib_version.decode()} "
        f"watch={len(session.watched)} tot-net-in={session.received_bytes} tot-net-out={session.sent_bytes} "
        f"tot-cmds={session.commands + in_burst}"
    ).encode()


def flags_of(router: SlotRouter, connection: Connection) -> str:
    """Returns the client's flags, with Redis's letters and in Redis's order."""
    session, tracker = connection.session, connection.session.tracker
    flags = {
        "O": session.monitors,
        "P": session.subscriptions is not None,
        "x": session.transaction is not None,
        "b": connection.is_held or session.blocked,
        "t": tracker is not None,
        "R": tracker is not None and tracker.broken,
        "B": tracker is not None and tracker.bcast,
        "d": _is_dirty(router, connection),
        "c": connection.closing,
        "r": session.readonly,
        "U": session.is_unix,
        "e": session.no_evict,
        "T": session.no_touch,
    }
    return "".join(compress(flags, flags.values()))


def _is_dirty(router: SlotRouter, connection: Connection) -> bool:
    """Returns whether a key that the client watches has changed. Only this node's replicas are checked."""
    by_shard: dict[ShardHandle, list[Watched]] = {}
    for key, each in connection.session.watched.items():
        by_shard.setdefault(router.handle_of(client_key(key)[1]), []).append(each)
    for handle, watched in by_shard.items():
        machine = handle.state.reader
        if machine is not None and not machine.are_unchanged_since_watch(
            watched, check_versions=handle.leadership.leads
        ):
            return True
    return False
