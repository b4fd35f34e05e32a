"""Restores a key with one RESTORE or, for a large value, with a small RESTORE and further commands that add the rest.

One command for a whole large collection would block writes to its shard, and fails if it takes too long.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from respkv.admin.transfer.data_types import TRANSFER_TYPES
from respkv.admin.transfer.files import FileError
from respkv.admin.transfer.splitting import LARGE_BYTES, Command
from respkv.keyspace import rdb
from respkv.system.clock import SYSTEM_CLOCK

_COPY_MS_MAX: Final = 3_600_000
_VALUE_BYTES_MAX: Final = 1 << 62


def is_large(payload: bytes) -> bool:
    """Whether `restoring` yields several commands for a DUMP payload."""
    if len(payload) < LARGE_BYTES:
        return False
    code = rdb.type_of(payload)
    return code is None or TRANSFER_TYPES[code].split is not None  # `restoring` reports an unsupported type


def _load(name: bytes, payload: bytes) -> rdb.Value:
    try:
        return rdb.load(payload, _VALUE_BYTES_MAX)
    except rdb.BadModuleValue as error:
        raise FileError(f"cannot import key {name!r}: {error}") from None
    except (rdb.BadFormat, rdb.BadChecksum):
        raise FileError(f"cannot read the value of key {name!r}: it is corrupt or of an unsupported type") from None


def restoring(name: bytes, expire_ms: int, payload: bytes, *, replaces: bool) -> Iterator[Command]:
    """Yields the commands that restore a DUMP `payload` as the key `name`.

    `expire_ms` is a Unix time, or 0 for no expiry. With `replaces`, an existing key is overwritten.
    """
    options = ("REPLACE",) if replaces else ()
    if len(payload) < LARGE_BYTES:
        yield "RESTORE", name, expire_ms, payload, "ABSTTL", *options
        return
    value = _load(name, payload)
    if (split := TRANSFER_TYPES[value.type].split) is None:
        # Encoded again, because the target would decode a binary document much more slowly than text.
        yield "RESTORE", name, expire_ms, rdb.dump(value.type, value.content), "ABSTTL", *options
        return
    first, rest = split(name, value)
    del value  # frees whatever `rest` does not need
    # A collection must not expire while it is incomplete, nor stay for ever if the copy is interrupted.
    # A string is written by one SET, and has no expiry between that and PEXPIREAT.
    provisional_ms = expire_ms and max(expire_ms, SYSTEM_CLOCK.unix_ms() + _COPY_MS_MAX)
    if isinstance(first, bytes):
        yield "RESTORE", name, provisional_ms, first, "ABSTTL", *options
    else:
        yield from [("DEL", name), first] if replaces else [first]
        if provisional_ms:
            yield "PEXPIREAT", name, provisional_ms
    yield from rest
    if expire_ms:
        yield "PEXPIREAT", name, expire_ms
