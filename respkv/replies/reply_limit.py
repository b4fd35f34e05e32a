"""The limit on the size of replies, `Tunables.reply_bytes_max`, and how they are measured.

The size of a reply is the bytes of its strings plus `ELEMENT_BYTES` for each element of an array or map. It does not
depend on the protocol, and it is known before the reply is encoded: a string that is repeated a million times costs
little memory until then. A reply is *undelivered* from when it is produced until it has been sent to its client.

- Commands that load many values count them with a `Meter`, so that they stop loading at the limit.
- `respkv.shard.state.reply_budget` measures each finished reply on the shard, and rolls back a write whose reply is
refused.
- A shard announces the size of a large part of a cross-shard reply, and sends it only if all parts fit together.
- `overflows` limits the total of the replies that a node holds for one client.
- `respkv.server.clients.reply_memory` limits the replies of all clients together.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from operator import length_hint
from typing import Any, Final, TypeVar

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.replies import errors
from respkv.replies.reply import (
    ByProtocol,
    Decimal,
    Encoded,
    LargeBulk,
    OrderedSet,
    PairMap,
    Pairs,
    RespError,
    Simple,
    Verbatim,
)

CLIENT_BYTES_MAX: Final = DEFAULT_TUNABLES.reply_bytes_max
"""The limit on a client's undelivered replies in total. It has room for one reply of the maximum size."""
ELEMENT_BYTES: Final = 32
"""Approximately the memory that a decoded element takes in addition to its bytes."""
LARGE_REPLY_BYTES: Final = 64 << 10
"""A reply up to this size is never refused because of its client's undelivered replies.

The limit on a client's commands in flight already bounds the total of such small replies.
"""
BACKLOG_BYTES: Final = 16 << 20
"""A client whose undelivered replies total at most this many bytes can get a reply of any permitted size."""
ALLOWANCE_BYTES: Final = 1 << 20
"""The bytes of undelivered replies that a client may have even if the node's limit for all clients is reached."""

T = TypeVar("T")

SCALARS: Final = frozenset((int, float, bool, type(None), Simple, Decimal))
"""Reply types of negligible size, which count only as `ELEMENT_BYTES` in an array or map."""
_MANY_ELEMENTS: Final = 8  # from this length on, a flat array is measured faster without a Python loop
_FEW_ELEMENTS: Final = 32  # as most transactions, pops and small hashes reply
_JOINED_ELEMENTS_MAX: Final = 4096
_ONLY_STRINGS: Final = {bytes}
_FLAT: Final = SCALARS | {bytes}
_ELEMENTS: Final[dict[type, Callable[[Any], Collection[Any]]]] = {
    tuple: tuple,
    set: list,
    frozenset: list,
    dict: lambda reply: [*reply, *reply.values()],
    OrderedSet: lambda reply: reply.items,
    Pairs: lambda reply: reply.words,
    PairMap: lambda reply: list(chain.from_iterable(reply.pairs)),
    ByProtocol: lambda reply: (reply.resp3,),  # only one form is sent, and this one has more elements
}
_STRING_BYTES: Final[dict[type, Callable[[Any], int]]] = {
    LargeBulk: lambda reply: reply.value_bytes,
    Encoded: lambda reply: len(reply.data),
    Verbatim: lambda reply: len(reply.text),
    RespError: lambda reply: len(reply.text),
}


def size_of(reply: Any) -> int:
    """The size of a reply in bytes. Counting stops once the size exceeds `CLIENT_BYTES_MAX`, as no reply may."""
    kind = type(reply)
    if kind is bytes or reply is None:
        return length_hint(reply)
    if kind is list and len(reply) <= _FEW_ELEMENTS and _FLAT.issuperset(map(type, reply)):
        return ELEMENT_BYTES * len(reply) + sum(map(length_hint, reply))
    if kind is Pairs:
        return _size_of_nested(ELEMENT_BYTES, [reply.names, reply.values])
    if kind not in _ELEMENTS:
        return _size_of_nested(0, [reply if kind is list else (reply,)])
    elements = _ELEMENTS[kind](reply)
    if len(elements) <= _FEW_ELEMENTS and _FLAT.issuperset(map(type, elements)):
        return ELEMENT_BYTES * (1 + len(elements)) + sum(map(length_hint, elements))
    return _size_of_nested(ELEMENT_BYTES, [elements])


def _size_of_nested(size: int, arrays: list[Collection[Any]]) -> int:
    """Adds the sizes of `arrays` to `size`."""
    while arrays:
        elements = arrays.pop()
        size += ELEMENT_BYTES * len(elements)
        if size > CLIENT_BYTES_MAX:
            break
        if len(elements) >= _MANY_ELEMENTS and (kinds := set(map(type, elements))) <= _FLAT:
            if bytes in kinds:
                size += sum(map(len if kinds == _ONLY_STRINGS else length_hint, elements))  # a scalar's hint is 0
            continue
        joined: list[Any] = []  # one pass over many short arrays is much faster than a pass over each
        for element in elements:
            kind = type(element)
            if kind is bytes:
                size += len(element)
            elif kind is list:
                if len(joined) + len(element) <= _JOINED_ELEMENTS_MAX:
                    joined += element
                else:
                    arrays.append(element)
            elif kind in _ELEMENTS:
                arrays.append(_ELEMENTS[kind](element))
            elif kind in _STRING_BYTES:
                size += _STRING_BYTES[kind](element)
        if joined:
            arrays.append(joined)
    return size


def too_large(tunables: Tunables) -> RespError:
    """The error for a reply that exceeds the limit."""
    return errors.reply_too_large(tunables.reply_bytes_max)


def backlog_full() -> RespError:
    """The error for a reply that is refused because its client, or the whole node, has too many undelivered bytes."""
    return errors.reply_backlog_full(CLIENT_BYTES_MAX)


def check_size(size: int, tunables: Tunables) -> None:
    """Raises RespError if a reply of `size` bytes exceeds the limit."""
    if size > tunables.reply_bytes_max:
        raise too_large(tunables)


def check_readable(strings: Collection[bytes], tunables: Tunables) -> None:
    """Raises RespError if `strings`, the fields and values of one stream entry, could never fit into a reply."""
    bytes_max = tunables.reply_bytes_max
    bytes_max -= bytes_max // 1024  # for the key and the enclosing arrays
    if sum(map(len, strings)) + ELEMENT_BYTES * len(strings) > bytes_max:
        raise errors.generic(f"entry exceeds maximum allowed size ({bytes_max >> 20} MiB), split it into several")


def is_large(size: int) -> bool:
    """Whether a reply of `size` bytes is large enough to be refused if its client has too many undelivered replies
    (`overflows`)."""
    return size > LARGE_REPLY_BYTES


def overflows(undelivered_bytes: int, size: int) -> bool:
    """Whether a reply of `size` bytes must be refused because of the replies that its client has not received yet."""
    return undelivered_bytes > BACKLOG_BYTES and undelivered_bytes + size > CLIENT_BYTES_MAX


class Meter:
    """Adds up the size of one reply while it is built. Every method raises RespError above the limit."""

    __slots__ = ("_size", "bytes_max")

    def __init__(self, tunables: Tunables, *, is_divisible: bool = False) -> None:
        """The lower limit of a divisible reply makes the client's node ask for it in parts."""
        self.bytes_max = tunables.reply_bytes_max
        if is_divisible:
            self.bytes_max = min(self.bytes_max, tunables.reply_part_bytes_max)
        self._size = 0

    @property
    def size(self) -> int:
        return self._size

    def add(self, part: T) -> T:
        """Adds the size of `part`, a reply value of any type, and returns `part`."""
        self._size += len(part) if isinstance(part, bytes) else size_of(part)
        if self._size > self.bytes_max:
            raise errors.reply_too_large(self.bytes_max)
        return part

    def add_strings(self, strings: Collection[bytes], other_bytes: int = 0) -> None:
        """Adds strings that are already in memory to the reply's size.

        `other_bytes` is the size of further reply elements that accompany them, such as a stream entry's ID and arrays.
        """
        self._size += sum(map(len, strings)) + ELEMENT_BYTES * len(strings) + other_bytes
        if self._size > self.bytes_max:
            raise errors.reply_too_large(self.bytes_max)

    def add_bytes(self, size: int) -> None:
        self.add_strings((), size)

    def each(self, strings: Iterable[bytes]) -> Iterator[bytes]:
        """Yields the lazily loaded `strings`, adding each one's size to the reply's before the next is loaded."""
        for string in strings:
            self._size += ELEMENT_BYTES + len(string)
            if self._size > self.bytes_max:
                raise errors.reply_too_large(self.bytes_max)
            yield string

    def collect(self, values: Iterable[bytes | None]) -> list[bytes | None]:
        """Returns the lazily loaded `values` as a list, adding each one's size before the next is loaded."""
        found, size = [], self._size
        for value in values:
            size += ELEMENT_BYTES if value is None else ELEMENT_BYTES + len(value)
            if size > self.bytes_max:
                raise errors.reply_too_large(self.bytes_max)
            found.append(value)
        self._size = size
        return found
