"""Reply values: the results of commands, independent of the wire format.

Most replies are plain Python values: `bytes` is a bulk string, `int` an integer, `None` a null, `list` an array,
`float` a double, `bool` a boolean, `dict` a map (a flat array in RESP2), and `set` or `frozenset` a set. This module
defines types for the rest. `respkv.resp.encoder` encodes replies as RESP2 or RESP3, and `respkv.peers.codec` as
MessagePack for the connections between nodes.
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

    `text` is the whole line without the leading `-`. Its first word is the error code: `"ERR syntax error"`.
    """

    is_counted = False
    """Whether INFO errorstats has already counted this error, because a command inside a script failed with it."""
    is_oversize = False
    """Whether this error replaces a reply that exceeds the size limit. The command's writes must be rolled back."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    @property
    def code(self) -> str:
        return self.text.partition(" ")[0]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RespError) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)


class LargeBulk:
    """A large bulk string of `value_bytes` bytes, kept in chunks (`parts`) until it is written to the client."""

    __slots__ = ("parts", "value_bytes")

    def __init__(self, value_bytes: int, parts: list[bytes]) -> None:
        self.value_bytes = value_bytes
        self.parts = parts


class OrderedSet:
    """A RESP3 set (`~`) that keeps its order and may hold unhashable items. RESP2 clients get an array.

    The caller must ensure that the items are unique. Commands that execute on a shard return this type instead of a
    Python set, which MessagePack would turn into a list when the reply is sent to another node.
    """

    __slots__ = ("items",)

    def __init__(self, items: Iterable[Any]) -> None:
        self.items = list(items)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OrderedSet) and other.items == self.items

    __hash__ = None  # type: ignore[assignment]  # its items need not be hashable


class Pairs:
    """A sequence of pairs, such as members and scores: a flat array in RESP2, an array of pairs in RESP3.

    They are held as two columns, `names` and `values`, which are measured and encoded without a loop over the pairs.
    """

    __slots__ = ("names", "values")

    def __init__(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        words = list(chain.from_iterable(pairs))
        self.names, self.values = words[::2], words[1::2]

    @classmethod
    def of_columns(cls, names: list[Any], values: list[Any]) -> Pairs:
        """Pairs the items of two lists of equal length, without creating a tuple for each pair."""
        pairs = cls.__new__(cls)
        pairs.names, pairs.values = names, values
        return pairs

    @property
    def words(self) -> list[Any]:
        """A new list of the alternating names and values."""
        words = self.names * 2
        words[::2], words[1::2] = self.names, self.values
        return words

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Pairs) and (other.names, other.values) == (self.names, self.values)

    __hash__ = None  # type: ignore[assignment]  # its items need not be hashable


class PairMap:
    """A RESP3 map that RESP2 clients get as an array of pairs. XREAD uses it for the entries of each stream."""

    __slots__ = ("pairs",)

    def __init__(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        self.pairs = list(pairs)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PairMap) and other.pairs == self.pairs

    __hash__ = None  # type: ignore[assignment]


class Push:
    """A RESP3 out-of-band message (`>`). RESP2 clients get an array."""

    __slots__ = ("items",)

    def __init__(self, items: list[Any]) -> None:
        self.items = items


class Encoded:
    """A reply that is already encoded in the protocol version of its client."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


class Verbatim:
    """A RESP3 verbatim string with a three-letter format. RESP2 clients get a bulk string."""

    __slots__ = ("format", "text")

    def __init__(self, text: bytes, format: bytes = b"txt") -> None:
        self.text = text
        self.format = format


class BigNumber:
    """A RESP3 integer of arbitrary size, given as decimal digits. RESP2 clients get a bulk string."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text


class Decimal:
    """A RESP3 double, given as preformatted text. RESP2 clients get a bulk string."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Decimal) and other.text == self.text

    __hash__ = None  # type: ignore[assignment]


class ByProtocol:
    """A reply whose structure differs between RESP2 and RESP3, as those of some JSON and search commands do."""

    __slots__ = ("resp2", "resp3")

    def __init__(self, resp2: Any, resp3: Any) -> None:
        self.resp2 = resp2
        self.resp3 = resp3

    def select(self, protocol: int) -> Any:
        """Returns the reply for RESP version `protocol`."""
        return self.resp2 if protocol == 2 else self.resp3

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ByProtocol) and (other.resp2, other.resp3) == (self.resp2, self.resp3)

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
        | ByProtocol
        | NullArray
        | LargeBulk
    )
)
