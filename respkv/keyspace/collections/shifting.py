"""Converts stored expiries from one clock to another, which is `shift_ms` ahead of it.

Expiries are in the field `expire_ms` of each record and, for hash fields, in the pages that `field_pages` and `tree`
describe. The times in streams are Unix times, and need no conversion.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from respkv.keyspace.collections.pages import encode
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
        if isinstance(content, list):  # a map is the image of fields without expiries
            _shift_hash_page(content, shift_ms, is_root=record_type != HASH, is_delta=is_delta)
            value = encode(content)
    return key, record_type, field - change_ms if is_delta else field + change_ms, value


def _shift_hash_page(content: list[Any], shift_ms: int, *, is_root: bool, is_delta: bool) -> None:
    if is_root:
        _shift_node(content[-1], shift_ms, is_delta=is_delta)  # a hash has one tree
    elif isinstance(content[0], dict):
        content[1] = {name: shifted_ms(at_ms, shift_ms) for name, at_ms in content[1].items()}
    elif isinstance(content[0], bytes):
        content[:] = [shifted_ms(word, shift_ms) if type(word) is int else word for word in content]
    else:
        _shift_node(content, shift_ms, is_delta=is_delta)


def _shift_node(content: list[Any], shift_ms: int, *, is_delta: bool) -> None:
    """A node's image, and each of its operations, ends with the earliest expiry of one child or of several."""
    for words in content if is_delta else [content]:
        due = words[-1]
        words[-1] = [shifted_ms(each, shift_ms) for each in due] if isinstance(due, list) else shifted_ms(due, shift_ms)
