"""The rules for using a shard: admission control, read ordering and local reads.

Admission control refuses writes while memory, disk space or file descriptors are low. The batched route and the general
route share these rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from respkv.commands.core.table import COMMANDS, Growth, Spec
from respkv.keyspace.suspension import ReadTooSlow
from respkv.keyspace.values import ColdRead, ReadNeedsLog
from respkv.raft.timing import NEVER
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.replies.reply_limit import size_of
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.call import Call
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batching.admission import Admission
from respkv.shard.pipeline.callers import Caller, Entrance
from respkv.shard.state.settings import LookupCounts
from respkv.storage.engine import LargeValueReader
from respkv.storage.errors import Damaged


class NotLocal:
    """The type of `NOT_LOCAL`, the result of a read that this node's replica cannot answer now."""


NOT_LOCAL: Final = NotLocal()


@dataclass(frozen=True, slots=True)
class LargeValue:
    """The result of a GET whose value is so large that `reader` has to read it in chunks."""

    reader: LargeValueReader


def admits(admission: Admission, spec: Spec) -> bool:
    """Returns whether admission control currently lets this command write to the shard."""
    restriction = admission.restriction
    return restriction is None or spec.growth < restriction.least


def has_oversized_value(admission: Admission, spec: Spec, args: Sequence[bytes]) -> bool:
    """Returns whether the command adds data, and one of its arguments alone exceeds `max-data-bytes`."""
    return spec.growth is Growth.ADDS and 0 < admission.value_bytes_max < max(map(len, args), default=0)


def check_admission(admission: Admission, spec: Spec, args: Sequence[bytes] = ()) -> None:
    """Raises an admission error, such as OOM or MISCONF, unless the shard `admits` the command and its `args` fit."""
    if admission.restriction is not None and not admits(admission, spec):
        raise RespError(admission.restriction.error.text)
    if admission.value_bytes_max and has_oversized_value(admission, spec, args):
        raise errors.value_above_data_limit()


def has_writes_in_flight(connection: Connection, batch: Caller, handle: ShardHandle) -> bool:
    """Returns whether the client has unacknowledged writes to the shard, in `batch` or in an earlier batch.

    A read must then go through the log after those writes, so that it observes them.
    """
    if handle in batch.handles:
        return True
    if not connection.reply_queue:
        return False
    return any(handle in earlier.handles for earlier in connection.reply_queue if earlier.pending)


def entrance(call: Call, handle: ShardHandle, *, needs_log: bool = False) -> Entrance:
    """Returns the shard's `read`, or its `write` if the operation `needs_log` or must follow the client's writes."""
    return handle.write if needs_log or has_writes_in_flight(call.connection, call.batch, handle) else handle.read


def read_local(
    handle: ShardHandle,
    spec: Spec,
    args: list[bytes],
    keys: Sequence[bytes] | None,
    now: float,
    is_unconfirmed: bool = False,
) -> Reply | LargeValue | NotLocal:
    """Executes a read on this node's replica, provided that it holds the leader lease at the monotonic time `now`.

    With `is_unconfirmed`, an up-to-date leader needs no lease. The caller must then keep the reply until it is
    confirmed.

    If the command's `keys` are given, `args` must be exactly as a client would send them. If `keys` is None, `args` may
    be prefixed with the client's database or ACL user, the read may publish `keymiss` notifications, and a GET of a
    large string returns a `LargeValue`.

    Returns `NOT_LOCAL` if there is no lease, the stored value is corrupt, or the read has to wait for the Raft log, for
    example because a key has expired since the timestamp of the last log entry. Raises RespError for the command's own
    error, and ColdRead.
    """
    machine = handle.state.reader
    if machine is None or handle.leadership.lease.lease_until <= (NEVER if is_unconfirmed else now):
        return NOT_LOCAL
    try:
        if keys is None and (large_value := machine.large_value(args)) is not None:
            return LargeValue(large_value)
        if handle.budget.is_contended:
            handle.budget.check_read(args)
        return machine.read(args) if keys is None else machine.answer(spec, args, keys, now)
    except ReadTooSlow:
        handle.budget.note_slow_read(args)
        return NOT_LOCAL
    except ColdRead:
        raise
    except (Damaged, ReadNeedsLog):
        return NOT_LOCAL


def watch_locally(handle: ShardHandle, operation: list[bytes]) -> list[Any] | None:
    """Returns the reply to a `WATCH_OP`, or None unless this node leads the shard and can execute it now.

    It needs no confirmation. A deposed leader gives an earlier version, with which EXEC checks more writes, and EXEC
    itself is always confirmed.
    """
    try:
        found = read_local(handle, COMMANDS[b"WATCH"], operation, None, handle.clock.now(), is_unconfirmed=True)
    except ColdRead:
        return None
    return found if type(found) is list else None


def read_together(
    reads: Sequence[tuple[ShardHandle, Spec, list[bytes]]], now: float, is_unconfirmed: bool = False
) -> list[Reply] | None:
    """Executes reads of plain keys, which are in their stored form, at one instant on this node's replicas.

    Returns None, having counted no lookups, if one fails or cannot be answered now, or the replies are large.
    `is_unconfirmed` is as for `read_local`.
    """
    replies: list[Reply] = []
    counted: dict[LookupCounts, tuple[int, int]] = {}
    for handle, spec, args in reads:
        machine = handle.state.reader
        if machine is None or handle.leadership.lease.lease_until <= (NEVER if is_unconfirmed else now):
            break
        counted.setdefault(machine.lookups, (machine.lookups.hits, machine.lookups.misses))
        try:
            if handle.budget.is_contended:
                handle.budget.check_read(args)
            replies.append(machine.answer(spec, args, args[spec.key_slice], now))
        except (Damaged, ReadNeedsLog, RespError):
            break
    else:
        if size_of(replies) <= min(handle.tunables.reply_part_bytes_max, handle.tunables.reply_bytes_max):
            return replies
    for lookups, before in counted.items():
        lookups.hits, lookups.misses = before
    return None
