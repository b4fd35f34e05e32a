"""Converts stored expiries from one clock to another, which is `shift_ms` ahead of it.

Expiries are in the field `expire_ms` of each record and, for hash fields, in the pages that `field_pages` and `tree`
describe. The times in streams are Unix times, and need no conversion.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from respkv.keyspace.collections.field_pages import shifted_fields
from respkv.keyspace.collections.pages import encode
from respkv.keyspace.collections.tree import is_node, shifted_node, shifted_root
from respkv.keyspace.values import HASH, TREE_FLAG
from respkv.storage.delta import EXPIRY_MAX, expiry_of
from respkv.storage.engine import Row

_BASE_EXPIRY_MAX: Final = (1 << 63) - 1
_decode: Final = msgspec.msgpack.Decoder().decode


def shifted_ms(at_ms: int, shift_ms: int) -> int:
    """Returns the expiry `at_ms` on the other clock. 0, which means never, stays 0, and nothing else becomes 0."""
    if not at_ms or not shift_ms:
        return at_ms
    return min(max(1, at_ms + shift_ms), EXPIRY_MAX if at_ms <= EXPIRY_MAX else _BASE_EXPIRY_MAX)


def shifted_row(row: Row, shift_ms: int) -> Row:
    """Returns the record of a key, timer or page with all its expiries on the other clock."""
    key, record_type, field, value = row
    is_delta, at_ms = field < 0, expiry_of(field)
    change_ms = shifted_ms(at_ms, shift_ms) - at_ms
    if value and record_type & ~TREE_FLAG == HASH:
        content = _decode(value)
        if record_type & TREE_FLAG:
            convert = shifted_root
        elif is_node(content):
            convert = shifted_node
        else:
            convert = shifted_fields
        value = encode(convert(content, partial(shifted_ms, shift_ms=shift_ms), is_delta=is_delta))
    return key, record_type, field - change_ms if is_delta else field + change_ms, value
