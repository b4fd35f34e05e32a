"""Reply values: what a command returns, before any wire format is chosen.

Plain Python values stand for themselves: `bytes` is a bulk string, `int` an integer, `None` a null, `list` an
array, `float` a double, `bool` a boolean, `dict` a map (a flat array in RESP2), `set`/`frozenset` a set.
What has no Python counterpart has a small type here. The encoder (`respkv.resp.encoder`) turns them into RESP2 or
RESP3; node-to-node links carry them as MessagePack (`respkv.cluster.codec`).
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any, Final


class Simple:
    """A simple string (`+OK`): a short status without CR or LF."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Simple) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)

    def __repr__(self) -> str:
        return f"Simple({self.text!r})"


class RespError(Exception):
    """An error reply, raised or returned by a command.

    `text` is the whole line without the leading `-`, its first word the error code: `"ERR syntax error"`.
    """

    is_counted = False
    """Whether a script got it from a command, and it was counted there."""
    is_oversize = False
    """Whether it replaces a reply that exceeds the size limit. What its command has written must be rolled back."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RespError) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)


class LongBulk:
    """A bulk string in parts, so long that they are joined only where it goes to its client."""

    __slots__ = ("parts", "value_bytes")

    def __init__(self, value_bytes: int, parts: list[bytes]) -> None:
        self.value_bytes = value_bytes
        self.parts = parts


class OrderedSet:
    """A set (`~`) in the order given, also of what Python's sets cannot hold; an array in RESP2.

    Nothing is looked up in it: that no item comes twice is for its maker to see to. Data commands answer with this and
    not with a Python set, which reaches other nodes as a list.
    """

    __slots__ = ("items",)

    def __init__(self, items: Iterable[Any]) -> None:
        self.items = list(items)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OrderedSet) and other.items == self.items

    __hash__ = None  # type: ignore[assignment]  # its items need not be hashable


class Pairs:
    """Items in twos, such as members with their scores: one after the other in RESP2, an array for each pair in RESP3.

    `words` has the items of all pairs in a row.
    """

    __slots__ = ("words",)

    def __init__(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        self.words = list(chain.from_iterable(pairs))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Pairs) and other.words == self.words

    __hash__ = None  # type: ignore[assignment]  # its items need not be hashable


class PairMap:
    """A map of RESP3, of which RESP2 gets an array of pairs: what was read from each of several streams."""

    __slots__ = ("pairs",)

    def __init__(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        self.pairs = list(pairs)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PairMap) and other.pairs == self.pairs

    __hash__ = None  # type: ignore[assignment]


class Push:
    """An out-of-band message of RESP3 (`>`); RESP2 connections get it as an array."""

    __slots__ = ("items",)

    def __init__(self, items: list[Any]) -> None:
        self.items = items


class Encoded:
    """What is on the wire already, in the protocol of the client that gets it."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


class Verbatim:
    """A verbatim string of RESP3 with its three-letter format; a bulk string in RESP2."""

    __slots__ = ("format", "text")

    def __init__(self, text: bytes, format: bytes = b"txt") -> None:
        self.text = text
        self.format = format


class BigNumber:
    """An integer of any size in RESP3, by its digits; a bulk string in RESP2."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text


class Decimal:
    """A double of RESP3, by its digits; a bulk string in RESP2."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Decimal) and other.text == self.text

    __hash__ = None  # type: ignore[assignment]


class NullArray:
    """A null array (`*-1`) in RESP2, a null in RESP3."""


OK: Final = Simple(b"OK")
PONG: Final = Simple(b"PONG")
QUEUED: Final = Simple(b"QUEUED")
NULL_ARRAY: Final = NullArray()

Reply = (
    bytes
    | int
    | float
    | bool
    | None
    | list[Any]
    | dict[Any, Any]
    | set[Any]
    | frozenset[Any]
    | (
        Simple
        | RespError
        | OrderedSet
        | Pairs
        | PairMap
        | Push
        | Verbatim
        | BigNumber
        | Decimal
        | Encoded
        | NullArray
        | LongBulk
    )
)
