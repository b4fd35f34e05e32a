"""The limit on the size of replies, and how they are measured.

The size of a reply is the bytes of its strings plus `ELEMENT_BYTES` for each element of an array or map. It does not
depend on the protocol, and it is known before the reply is encoded: a string that is repeated a million times costs
little memory until then.

- Commands that load many values count them with a `Meter`, so that they stop loading at the limit.
- `respkv.shard.state.reply_budget` measures each finished reply on the shard, and rolls back a write whose reply is
refused.
- `overflows` applies the same limit to all replies that a node holds for one client.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import chain
from typing import Any, Final, TypeVar

from respkv import errors
from respkv.reply import Encoded, LargeBulk, OrderedSet, PairMap, Pairs, RespError, Simple, Verbatim

REPLY_BYTES_MAX = 513 << 20
"""The maximum string size, 512 MiB, plus room for the key and field names around it."""
ELEMENT_BYTES: Final = 32
"""Approximately the memory that a decoded element takes in addition to its bytes."""
LARGE_REPLY_BYTES = 64 << 10
"""Smaller replies are always admitted: the number of commands that a client may have in flight bounds them."""
BACKLOG_BYTES = 16 << 20
"""A client with no more than this in undelivered replies can get a reply of any permitted size."""

T = TypeVar("T")

SCALARS: Final = frozenset((int, float, bool, type(None), Simple))
"""Types of replies that need not be measured."""
_ELEMENTS: Final[dict[type, Callable[[Any], Collection[Any]]]] = {
    tuple: tuple,
    set: list,
    frozenset: list,
    dict: lambda reply: [*reply, *reply.values()],
    OrderedSet: lambda reply: reply.items,
    Pairs: lambda reply: reply.words,
    PairMap: lambda reply: list(chain.from_iterable(reply.pairs)),
}
_STRING_BYTES: Final[dict[type, Callable[[Any], int]]] = {
    LargeBulk: lambda reply: reply.value_bytes,
    Encoded: lambda reply: len(reply.data),
    Verbatim: lambda reply: len(reply.text),
    RespError: lambda reply: len(reply.text),
}


def size_of(reply: Any) -> int:
    """The size of a reply in bytes. Counting stops once the size exceeds `REPLY_BYTES_MAX`."""
    if type(reply) is bytes:
        return len(reply)
    if reply is None:
        return 0
    size = 0
    arrays: list[Collection[Any]] = [reply if type(reply) is list else (reply,)]
    while arrays:
        elements = arrays.pop()
        size += ELEMENT_BYTES * len(elements)
        if size > REPLY_BYTES_MAX:
            break
        for element in elements:
            kind = type(element)
            if kind is bytes:
                size += len(element)
            elif kind is list:
                arrays.append(element)
            elif kind in _ELEMENTS:
                arrays.append(_ELEMENTS[kind](element))
            elif kind in _STRING_BYTES:
                size += _STRING_BYTES[kind](element)
    return size


def too_large() -> RespError:
    """The error for a reply that exceeds the limit."""
    return errors.reply_too_large(REPLY_BYTES_MAX)


def backlog_full() -> RespError:
    """The error for a reply that `overflows`."""
    return errors.reply_backlog_full(REPLY_BYTES_MAX)


def check_size(size: int) -> None:
    """Raises RespError if a reply of `size` bytes exceeds the limit."""
    if size > REPLY_BYTES_MAX:
        raise too_large()


def check_readable(strings: Collection[bytes]) -> None:
    """Raises RespError if `strings`, which are stored and read as a unit, could never be returned in a reply."""
    bytes_max = REPLY_BYTES_MAX - REPLY_BYTES_MAX // 1024  # the rest is for the key and the enclosing arrays
    if sum(map(len, strings)) + ELEMENT_BYTES * len(strings) > bytes_max:
        raise errors.generic(f"entry exceeds maximum allowed size ({bytes_max >> 20} MiB), split it into several")


def is_large(size: int) -> bool:
    """Whether a reply of `size` bytes has to be checked against its client's undelivered replies."""
    return size > LARGE_REPLY_BYTES


def overflows(undelivered_bytes: int, size: int) -> bool:
    """Whether a reply of `size` bytes must be refused because of the replies that its client has not received yet."""
    return undelivered_bytes > BACKLOG_BYTES and undelivered_bytes + size > REPLY_BYTES_MAX


class Meter:
    """Counts the parts of one reply while it is built. Every method raises RespError when the limit is exceeded."""

    __slots__ = ("_size",)

    def __init__(self) -> None:
        self._size = 0

    def add(self, part: T) -> T:
        """Counts a part of any type, and returns it."""
        self._size += size_of(part)
        check_size(self._size)
        return part

    def add_strings(self, strings: Collection[bytes], other_bytes: int = 0) -> None:
        """Counts strings that are already in memory, and `other_bytes` that belong to them."""
        self._size += sum(map(len, strings)) + ELEMENT_BYTES * len(strings) + other_bytes
        if self._size > REPLY_BYTES_MAX:
            raise too_large()

    def collect(self, values: Iterable[bytes | None]) -> list[bytes | None]:
        """Returns a list of `values`, counting each before the next one is loaded."""
        found, size = [], self._size
        for value in values:
            size += ELEMENT_BYTES if value is None else ELEMENT_BYTES + len(value)
            if size > REPLY_BYTES_MAX:
                raise too_large()
            found.append(value)
        self._size = size
        return found
