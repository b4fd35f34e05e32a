"""Decides whether two DUMP payloads hold the same value, however their servers have encoded it."""

from __future__ import annotations

from typing import Any, Final

from respkv.admin.client import ClientError
from respkv.admin.transfer.data_types import TRANSFER_TYPES
from respkv.keyspace import rdb
from respkv.system.clock import SYSTEM_CLOCK

_VALUE_BYTES_MAX: Final = 1 << 62
TTL_SLACK_MS: Final = 5000


def is_same_dump(name: bytes, theirs: bytes, ours: bytes) -> bool:
    now_ms = SYSTEM_CLOCK.unix_ms()
    try:
        return theirs == ours or bool(_content(theirs, now_ms) == _content(ours, now_ms))
    except (rdb.BadFormat, rdb.BadChecksum):
        raise not_comparable(name) from None


def not_comparable(name: bytes) -> ClientError:
    return ClientError(f"cannot compare key {name!r}: its value is of an unsupported type")


def _content(payload: bytes, now_ms: int) -> Any:
    """Decodes a DUMP payload to its type code, its canonical form and its field expiries."""
    kind, content, expiries = rdb.load(rdb.with_known_version(payload), _VALUE_BYTES_MAX)
    if expiries:  # DUMP may include fields that have expired but were not yet deleted
        content = {field: value for field, value in content.items() if expiries.get(field, now_ms) >= now_ms}
        expiries = {field: at_ms for field, at_ms in expiries.items() if field in content}
    return kind, TRANSFER_TYPES[kind].canonical(content), expiries
