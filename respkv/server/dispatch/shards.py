"""The rules that both routes follow when they use a shard: admission control, read ordering and local reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from respkv.commands.core.table import Spec
from respkv.keyspace.values import ReadNeedsLog
from respkv.reply import Reply, RespError
from respkv.server.clients.connection import Connection
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batcher import Caller
from respkv.storage.engine import LargeValueReader
from respkv.storage.errors import Damaged


class NotLocal:
    """The type of `NOT_LOCAL`, the result of a read that this node's replica cannot answer now."""


NOT_LOCAL: Final = NotLocal()


@dataclass(frozen=True, slots=True)
class LargeValue:
    """The result of a GET whose value is so large that `reader` has to read it in chunks."""

    reader: LargeValueReader


def admits(handle: ShardHandle, spec: Spec) -> bool:
    """Returns whether admission control currently lets this command write to the shard."""
    restriction = handle.restriction
    return restriction is None or spec.growth < restriction.least


def check_admission(handle: ShardHandle, spec: Spec) -> None:
    """Raises the shard's admission error, such as OOM or MISCONF, unless the shard `admits` the command."""
    if handle.restriction is not None and not admits(handle, spec):
        raise RespError(handle.restriction.error.text)


def has_writes_in_flight(connection: Connection, batch: Caller, handle: ShardHandle) -> bool:
    """Returns whether the client has unacknowledged writes to the shard, in `batch` or in an earlier batch.

    A read must then go through the log after those writes, so that it observes them.
    """
    if handle in batch.handles:
        return True
    if not connection.reply_queue:
        return False
    return any(handle in earlier.handles for earlier in connection.reply_queue if earlier.pending)


def read_local(
    handle: ShardHandle, spec: Spec, args: list[bytes], keys: Sequence[bytes] | None, now: float
) -> Reply | LargeValue | NotLocal:
    """Executes a read on this node's replica, provided that it holds the leader lease at `now`.

    The batched route passes the `keys` of a plain command. The general route passes None, because its `args` may be
    wrapped with a database or a user and may have to raise key-miss events; it gets a `LargeValue` for a large string.

    Returns `NOT_LOCAL` if there is no lease, the record is corrupt, or the result depends on an expiry that only a log
    entry can decide. Raises RespError for the command's own error.
    """
    machine = handle.machine
    if machine is None or handle.lease.lease_until <= now:
        return NOT_LOCAL
    try:
        if keys is not None:
            return machine.answer(spec, args, keys, now)
        large_value = machine.large_value(args)
        return machine.read(args) if large_value is None else LargeValue(large_value)
    except (Damaged, ReadNeedsLog):
        return NOT_LOCAL
