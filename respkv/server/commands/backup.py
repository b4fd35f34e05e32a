"""BACKUP: reads a point-in-time snapshot of one shard's data files, for `respkv export`.

A snapshot belongs to the connection that began it, and is released when that closes. Writes and merges continue
meanwhile. Only the shard's leader takes a snapshot, which holds every write acknowledged before BACKUP BEGIN. The user
needs read access to all keys (`respkv.acl.selector`).
"""

from __future__ import annotations

import os

from respkv import errors
from respkv.commands.core.args import integer
from respkv.commands.core.table import command
from respkv.reply import OK, Reply, RespError
from respkv.server.clients.batches import InternalBatch
from respkv.server.dispatch.call import LATER, Call, Later, internal_error
from respkv.server.dispatch.shards import has_writes_in_flight
from respkv.shard.replica.replica import Replica
from respkv.system import platform

PIECE_BYTES = 256 << 10
AHEAD_BYTES = 2 << 20  # prefetched, so that reading the next chunks does not block the event loop


@command(
    "BACKUP",
    kind="server",
    arity=-2,
    flags="admin noscript no_multi",
    group="server",
    since="7.4.0",
    summary="Read a point-in-time snapshot of a shard's data files",
)
def backup(call: Call) -> Reply:
    raise errors.unknown_subcommand(call.args[0], call.args[1])


@command(
    "BACKUP|BEGIN",
    kind="server",
    arity=3,
    flags="admin noscript no_multi",
    group="server",
    since="7.4.0",
    summary="Take a snapshot of a shard and list its files with their lengths",
    syntax="shard:integer",
)
def backup_begin(call: Call) -> Reply | Later:
    replica = call.server.replica(integer(call.args[2]))
    if not replica.group.leader:
        raise _not_leader(replica)
    term, handle, barrier = replica.group.term, replica.handle, InternalBatch()
    answer = call.later_exclusive()

    def begin(_future: object) -> None:
        try:
            if isinstance(failure := barrier.replies[0], RespError):
                answer(failure)
            elif not replica.group.leader or replica.group.term != term:  # another leader has answered the read
                answer(_not_leader(replica))
            else:
                answer(_take_snapshot(call, replica))
        except Exception as fault:  # noqa: BLE001 - logged by `internal_error`
            answer(internal_error(call.connection, call.args, fault))

    # Once a linearizable read has been answered here, the data files hold every write acknowledged before it.
    barrier.completed.add_done_callback(begin)
    submit = handle.write if has_writes_in_flight(call.connection, call.batch, handle) else handle.read
    submit(barrier, 0, [b"DBSIZE"])
    return LATER


def _not_leader(replica: Replica) -> RespError:
    return RespError(f"TRYAGAIN this node does not lead shard {replica.shard.id}; send BACKUP BEGIN to its leader")


def _take_snapshot(call: Call, replica: Replica) -> Reply:
    """Replaces the connection's snapshot, and returns the names and lengths of its files."""
    snapshots, client = call.server.snapshots, call.session.id
    if client not in call.server.clients:  # it has disconnected, so nothing would close the files
        return None
    if client in snapshots:
        snapshots.pop(client).close()
    try:
        snapshots[client] = replica.engine.snapshot()
    except OSError as error:
        return errors.generic(f"the files cannot be opened: {error.strerror}")
    return [[file.name.encode(), file.length] for file in snapshots[client].files]


@command(
    "BACKUP|READ",
    kind="server",
    arity=4,
    flags="admin noscript no_multi",
    group="server",
    since="7.4.0",
    summary="Read a chunk of a snapshot file",
    syntax="file:integer offset:integer",
)
def backup_read(call: Call) -> Reply:
    snapshot, number, offset = call.server.snapshots.get(call.session.id), integer(call.args[2]), integer(call.args[3])
    if snapshot is None:
        raise errors.generic("no backup is in progress; send BACKUP BEGIN first")
    if not (0 <= number < len(snapshot.files) and offset >= 0):
        raise errors.generic("no such file")
    file = snapshot.files[number]
    try:
        platform.prefetch(file.fd, offset + PIECE_BYTES, AHEAD_BYTES)
        return os.pread(file.fd, max(0, min(PIECE_BYTES, file.length - offset)), offset)
    except OSError as error:
        raise errors.generic(f"the file cannot be read: {error.strerror}") from None


@command(
    "BACKUP|END",
    kind="server",
    arity=2,
    flags="admin noscript no_multi",
    group="server",
    since="7.4.0",
    summary="Release the snapshot",
)
def backup_end(call: Call) -> Reply:
    snapshot = call.server.snapshots.pop(call.session.id, None)
    if snapshot is not None:
        snapshot.close()
    return OK
