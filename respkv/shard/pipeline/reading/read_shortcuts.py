"""Answers a forwarded read on the leader by the same shortcuts as the read of a local client.

They apply to the commands of `reads_of_plain_keys`, unless `keymiss` events are enabled, which need the executor.
"""

from __future__ import annotations

from typing import Any, Final

from respkv.keyspace.events import MISS
from respkv.keyspace.system import bucket_of, prefix_of
from respkv.shard.protocol.operations import reads_of_plain_keys
from respkv.shard.protocol.runs import BY_OP, database_of
from respkv.shard.state.local import LocalState

NO_SHORTCUT: Final = object()


def read_by_shortcut(state: LocalState, args: list[bytes], now: float, *, only_get: bool) -> Any:
    """Returns the reply to a valid read as of `now`, or `NO_SHORTCUT` if it needs normal execution.

    Raises what `Machine.answer` does, having counted no lookups.
    """
    machine, prefix = state.reader, b""
    assert machine is not None
    if (observer := machine.db.observer) is not None and observer.event_mask & MISS:
        return NO_SHORTCUT
    if args[0] == BY_OP:
        prefix, args = prefix_of(database_of(args[1])), args[2:]
    if args[0] != b"GET":
        if only_get or (spec := reads_of_plain_keys().get(args[0])) is None:
            return NO_SHORTCUT
        if prefix:
            args[spec.key_slice] = map(prefix.__add__, args[spec.key_slice])
        return machine.answer(spec, args, args[spec.key_slice], now)
    value: Any = state.get_cached(key := prefix + args[1])
    if type(value) is tuple:
        value = machine.live_value(value, now)
    elif value is None:
        value = state.get_plain(bucket_of(key), key)
    if value is False:
        return NO_SHORTCUT
    if value is None:
        machine.lookups.misses += 1
    else:
        machine.lookups.hits += 1
    return value
