"""Tracks when keys and hash fields expire at the target of a live import.

A Redis replica never expires a key: it waits for its master's DEL. The target is a master and does expire keys, so a
write that arrives late may find its key gone although the source had renewed it in time. `Deadlines` tells until when a
write can be applied safely.

All times are Unix times in milliseconds, and all are lower bounds: a deadline that is too early only causes a key to be
copied from the source again, whereas one that is too late loses data.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from respkv.admin.transfer.rewriting import other_databases
from respkv.keyspace import rdb

NEVER: Final = 1 << 63

_UNITS: Final = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
"""For each expiry option: its unit in milliseconds, and whether it is relative."""
_KEY_EXPIRY: Final = {
    b"EXPIRE": b"EX", b"PEXPIRE": b"PX", b"EXPIREAT": b"EXAT", b"PEXPIREAT": b"PXAT", b"SETEX": b"EX", b"PSETEX": b"PX"
}  # fmt: skip
_FIELD_EXPIRY: Final = {b"HEXPIRE": b"EX", b"HPEXPIRE": b"PX", b"HEXPIREAT": b"EXAT", b"HPEXPIREAT": b"PXAT"}
_DELETING: Final = (b"DEL", b"UNLINK")
_EXPIRING_HASH_CODES: Final = (22, 24, 25)  # see respkv.keyspace.rdb.values
_VALUE_BYTES_MAX: Final = 1 << 62


@dataclass(slots=True)
class _Database:
    keys: dict[bytes, int] = field(default_factory=dict)
    fields: dict[bytes, dict[bytes, int]] = field(default_factory=dict)

    def get(self, key: bytes) -> tuple[int, dict[bytes, int]]:
        return self.keys.get(key, NEVER), self.fields.get(key, {})

    def put(self, key: bytes, at_ms: int = NEVER, fields: dict[bytes, int] | None = None) -> None:
        self.expire(key, at_ms)
        if fields:
            self.fields[key] = dict(fields)
        else:
            self.fields.pop(key, None)

    def expire(self, key: bytes, at_ms: int) -> None:
        if at_ms < NEVER:
            self.keys[key] = at_ms
        else:
            self.keys.pop(key, None)


class Deadlines:
    """The expiry times of the keys and hash fields in all databases of the target.

    Commands are those of the replication stream, rewritten as a client would send them, with upper-case names.
    """

    def __init__(self) -> None:
        self._databases: defaultdict[int, _Database] = defaultdict(_Database)

    def restored(self, database: int, key: bytes, expire_ms: int, payload: bytes | None) -> None:
        """Records a key that was replaced or deleted. `expire_ms` is 0 for no expiry. Only a hash needs a `payload`."""
        self._databases[database].put(key, expire_ms or NEVER, _field_deadlines(payload))

    def safe_until(self, database: int, command: Sequence[bytes], keys: Sequence[bytes]) -> int:
        """The time until which `command` can be replayed: the earliest expiry of a key or field that it depends on."""
        name, known = command[0], self._databases[database]
        if name in _DELETING or name == b"HDEL" or _is_unconditional_set(command):
            return NEVER
        earliest = NEVER
        for key in keys:
            at_ms, fields = known.get(key)
            if not fields:
                earliest = min(earliest, at_ms)
            elif at_ms == NEVER and name.startswith(b"H") and b"XX" not in map(bytes.upper, command[2:]):
                earliest = min(earliest, *(fields.get(word, NEVER) for word in command[2:]))
            else:  # a hash that loses its last field also loses its own expiry
                earliest = min(earliest, at_ms, *fields.values())
        return earliest

    def record(self, database: int, command: Sequence[bytes], keys: Sequence[bytes], now_ms: int) -> None:
        """Updates the expiry times for a command that is sent to the target at `now_ms` or later."""
        name, known = command[0], self._databases[database]
        if name in _DELETING:
            for key in keys:
                known.put(key)
        elif _is_unconditional_set(command):
            known.put(command[1], _option_deadline(command[3:], now_ms))
        elif name in _KEY_EXPIRY:  # a master replicates these only if their condition held
            known.expire(command[1], _deadline(_KEY_EXPIRY[name], command[2], now_ms))
        elif name == b"PERSIST":
            known.expire(command[1], NEVER)
        elif name in (b"SET", b"GETEX", b"INCREX", b"MSETEX"):
            at_ms = _option_deadline(command[2:], now_ms)
            for key in keys:
                known.expire(key, min(at_ms, known.keys.get(key, NEVER)))
        elif name == b"RESTORE":
            ttl_ms, is_absolute = int(command[2]), b"ABSTTL" in map(bytes.upper, command[4:])
            self.restored(database, command[1], ttl_ms if is_absolute or not ttl_ms else now_ms + ttl_ms, command[3])
        elif name in (b"RENAME", b"RENAMENX", b"MOVE", b"COPY"):
            moved = known.get(command[1])
            if name != b"COPY":
                known.put(command[1])
            self._databases[(other_databases(command) or [database])[0]].put(keys[-1], *moved)
        elif name.startswith(b"H"):
            _record_fields(known, command, now_ms)

    def record_keyless(self, database: int, command: Sequence[bytes]) -> None:
        """Updates the expiry times for SWAPDB, FLUSHDB or FLUSHALL; ignores other commands."""
        name = command[0]
        if name == b"SWAPDB":
            first, second = other_databases(command)
            self._databases[first], self._databases[second] = self._databases[second], self._databases[first]
        elif name == b"FLUSHDB":
            self._databases.pop(database, None)
        elif name == b"FLUSHALL":
            self._databases.clear()


def _record_fields(known: _Database, command: Sequence[bytes], now_ms: int) -> None:
    name, key = command[:2]
    fields = known.fields.get(key, {})
    if name in (b"HDEL", b"HSET", b"HMSET"):
        for each in command[2 :: 1 if name == b"HDEL" else 2]:
            fields.pop(each, None)
    elif name in _FIELD_EXPIRY or name in (b"HSETEX", b"HGETEX", b"HPERSIST"):
        words, step = [word.upper() for word in command[2:]], 2 if name == b"HSETEX" else 1
        at = words.index(b"FIELDS")
        end = at + 2 + step * int(words[at + 1])
        options = words[:at] + words[end:]
        is_conditional = not {b"NX", b"XX", b"GT", b"LT", b"KEEPTTL"}.isdisjoint(options)
        at_ms = _option_deadline([_FIELD_EXPIRY[name], command[2]] if name in _FIELD_EXPIRY else options, now_ms)
        for each in command[at + 4 : end + 2 : step]:
            before_ms = fields.pop(each, NEVER)
            if (after_ms := min(at_ms, before_ms) if is_conditional else at_ms) < NEVER:
                fields[each] = after_ms
    if fields:
        known.fields[key] = fields
    else:
        known.fields.pop(key, None)


def _is_unconditional_set(command: Sequence[bytes]) -> bool:
    return command[0] == b"SET" and (len(command) == 3 or (len(command) == 5 and command[3].upper() in _UNITS))


def _deadline(option: bytes, number: bytes, now_ms: int) -> int:
    unit_ms, is_relative = _UNITS[option]
    return int(number) * unit_ms + (now_ms if is_relative else 0)


def _option_deadline(words: Sequence[bytes], now_ms: int) -> int:
    """The earliest expiry time set by an EX, PX, EXAT or PXAT and a number in `words`; NEVER if there is none."""
    options = [(word.upper(), number) for word, number in pairwise(words) if len(word) <= 4 and len(number) < 20]
    return min((_deadline(*pair, now_ms) for pair in options if pair[0] in _UNITS and pair[1].isdigit()), default=NEVER)


def _field_deadlines(payload: bytes | None) -> dict[bytes, int]:
    if not payload or payload[0] not in _EXPIRING_HASH_CODES:
        return {}
    try:
        return rdb.load(payload, _VALUE_BYTES_MAX).expiries
    except (rdb.BadFormat, rdb.BadChecksum):
        return {}  # the target rejects this payload with a clear error
