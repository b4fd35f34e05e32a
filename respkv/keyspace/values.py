"""The data types: the `type` byte of a record, and its name for TYPE and SCAN. The engine reserves 0 and 255."""

from __future__ import annotations

from typing import Final

STRING: Final = 1
LIST: Final = 2
SET: Final = 3
SORTED_SET: Final = 4
HASH: Final = 5
STREAM: Final = 6
PARTED: Final = 32
"""A flag in the type of a large collection, which is stored as a tree of records."""
KEY_BYTES_MAX: Final = 65_536
"""The longest key that a client may use."""

TYPE_NAMES: Final[dict[int, str]] = {
    STRING: "string", LIST: "list", SET: "set", SORTED_SET: "zset", HASH: "hash", STREAM: "stream",
}  # fmt: skip


class ReadNeedsLog(Exception):
    """The applied state cannot answer a read, so the read has to go through the log.

    There are three causes. A key or field has expired at a time that no entry has reached yet, and could reappear under
    a new leader whose clock is behind. Or a collection has changes in memory that are not applied yet. Or the read has
    a result that must be stored.
    """


def type_name(type_byte: int) -> str:
    """The name that TYPE reports, or `"unknown"` for a type that this version does not know."""
    return TYPE_NAMES.get(type_byte & ~PARTED, "unknown")
