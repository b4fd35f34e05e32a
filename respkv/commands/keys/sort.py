"""SORT and SORT_RO: lists, sets and sorted sets in another order, and what other keys say of their elements.

Elements that compare as equal come in the order of their bytes if numbers were compared, else in that of the
collection. Texts are compared byte by byte.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from respkv import errors
from respkv.commands.core.args import double, integer
from respkv.commands.core.context import Context
from respkv.commands.core.results import store
from respkv.commands.core.table import KeySpec, command
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import in_pieces, mapped_in_pieces, sorted_in_pieces
from respkv.keyspace.system import RESERVED
from respkv.keyspace.values import KEY_BYTES_MAX
from respkv.reply import Reply, RespError
from respkv.reply_limit import Meter

_FLAGS = ("RO", "access")
_PATTERN_KEYS = KeySpec(0, 0, 0, _FLAGS, "The keys that `BY` and `GET` name after each element")
_STORE_KEY = KeySpec(0, 0, 0, ("OW", "update"), "The key behind `STORE`, wherever that stands")
_COMPLEXITY = "O(N+M*log(M)) for N elements of which M are returned"
SORTS: Final = frozenset(("sort", "sort_ro"))
_ARGUMENTS: Final = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}
_SHORT_DIGITS: Final = 300  # all numbers of so many digits fit into a double


def _options(args: Sequence[bytes], *, may_store: bool) -> Iterator[tuple[bytes, Any]]:
    """Each option with its argument, or with its numbers. Raises RespError when it comes to one that is wrong."""
    at = 2
    while at < len(args):
        name = args[at].upper()
        count = _ARGUMENTS.get(name, len(args))
        if at + count >= len(args) or (name == b"STORE" and not may_store):
            raise errors.syntax()
        if name == b"LIMIT":
            yield name, (integer(args[at + 1]), integer(args[at + 2]))
        else:
            yield name, args[at + count]
        at += 1 + count


def reaching_option(command_name: str, args: Sequence[bytes]) -> str | None:
    """The first option that has SORT read keys that are not among its arguments: BY or GET. None if there is none, if
    the command is refused for what stands before it, and for all other commands."""
    if command_name not in SORTS:
        return None
    try:
        for name, word in _options(args, may_store=command_name == "sort"):
            if name == b"GET" or (name == b"BY" and b"*" in word):
                return str(name, "ascii")
    except RespError:
        pass
    return None


class _Order:
    """What the options ask for. `by` is None if the elements themselves are compared."""

    def __init__(self, args: Sequence[bytes], *, may_store: bool) -> None:
        self.descends = self.alpha = False
        self.sorts = True
        self.by: bytes | None = None
        self.offset, self.count = 0, -1
        self.gets: list[bytes] = []
        self.target: bytes | None = None
        for name, word in _options(args, may_store=may_store):
            if name in (b"ASC", b"DESC"):
                self.descends = name == b"DESC"
            elif name == b"ALPHA":
                self.alpha = True
            elif name == b"LIMIT":
                self.offset, self.count = word
            elif name == b"BY":
                self.by = word
                self.sorts = self.sorts and b"*" in word
            elif name == b"GET":
                self.gets.append(word)
            else:
                self.target = word

    def part_of(self, length: int) -> tuple[int, int]:
        """What LIMIT leaves of so many elements: the first position, and the one behind the last."""
        start = min(max(self.offset, 0), length)
        return start, length if self.count < 0 else min(start + self.count, length)


def _part(value: ListValue | SetValue | SortedSetValue, start: int, stop: int) -> list[bytes]:
    """Elements in the order of the collection. Sets, which have none, have that of their bytes."""
    if isinstance(value, ListValue):
        return value.slice(start, stop)
    if isinstance(value, SortedSetValue):
        return value.names(start, stop)
    return sorted(value.fields())[start:stop]


def _elements(db: Db, key: bytes, order: _Order) -> list[bytes]:
    """The elements of `key` that are asked for, in order. Raises RespError."""
    value = db.any_collection(key)
    if value is None and not db.exists(key):
        return []
    if not isinstance(value, ListValue | SetValue | SortedSetValue):
        raise errors.wrong_type()
    length = len(value)
    start, stop = order.part_of(length)
    if not order.sorts:
        return _part(value, length - stop, length - start)[::-1] if order.descends else _part(value, start, stop)
    elements = _part(value, 0, length)
    weights = elements if order.by is None else _look_up(db, order.by, elements, Meter())
    weight_of: Callable[[int], Any]
    if not order.alpha:
        numbers = _numbers(db, weights)

        def weight_of(place: int) -> tuple[float, bytes]:
            return numbers[place], elements[place]

    elif order.by is None:
        weight_of = elements.__getitem__
    else:

        def weight_of(place: int) -> tuple[bool, bytes | None]:
            return weights[place] is not None, weights[place]

    places = sorted_in_pieces(range(length), db.pages.check, weight_of, descends=order.descends)
    return mapped_in_pieces(elements.__getitem__, places[start:stop], db.pages.check)


def _numbers(db: Db, texts: Sequence[bytes | None]) -> list[float]:
    """As strtod(3) reads them, up to a NUL; what is absent or empty is 0. Raises RespError."""
    try:
        return mapped_in_pieces(_number, texts, db.pages.check)
    except RespError:
        raise errors.generic("One or more scores can't be converted into double") from None


def _number(text: bytes | None) -> float:
    if text and text.isdigit() and len(text) < _SHORT_DIGITS:
        return float(text)
    text = (text or b"").partition(b"\0")[0]
    return double(text.lstrip()) if text else 0.0


def _look_up(db: Db, pattern: bytes, elements: Sequence[bytes], meter: Meter) -> Sequence[bytes | None]:
    """What the keys hold that `pattern` names with each element in the place of its `*`: strings, or behind `->` a
    field of hashes. `#` is the element itself. Raises RespError at the reply size limit."""
    db.pages.check()
    if pattern == b"#":
        meter.add_strings(elements)
        return elements
    before, star, behind = pattern.partition(b"*")
    after, _, field = behind.partition(b"->")
    if not field:
        after = behind
    if not star or len(before) + len(after) > KEY_BYTES_MAX:
        return meter.collect([None] * len(elements))
    found: list[bytes | None] = []
    for piece in in_pieces(elements, db.pages.check):
        found += meter.collect(_value(db, b"%b%b%b" % (before, element, after), field) for element in piece)
    return found


def _value(db: Db, key: bytes, field: bytes) -> bytes | None:
    if len(key) > KEY_BYTES_MAX or key.startswith(RESERVED):  # no client's
        return None
    db.require_certainty(key)
    if not field:
        return db.strings([key])[0]
    value = db.any_collection(key)
    found: bytes | None = value.get(field) if isinstance(value, HashValue) else None
    return found


def _sort(db: Db, key: bytes, order: _Order) -> list[bytes | None]:
    elements = _elements(db, key, order)
    if not order.gets:
        return list(elements)
    meter = Meter()
    columns = [_look_up(db, pattern, elements, meter) for pattern in order.gets]
    return [value for row in zip(*columns, strict=True) for value in row]


def _sort_keys(args: Sequence[bytes]) -> list[bytes]:
    """The key to sort, and that of the last STORE, wherever it is."""
    keys = list(args[1:2])
    at, target = 2, None
    while at < len(args):
        name = args[at].upper()
        if name == b"STORE" and at + 1 < len(args):
            target = args[at + 1]
        at += 1 + (_ARGUMENTS.get(name, 0) if at + _ARGUMENTS.get(name, 0) < len(args) else 0)
    return keys if target is None else [*keys, target]


@command(
    "SORT",
    arity=-2,
    flags="write denyoom movablekeys",
    keys=(1, 1, 1),
    group="generic",
    group_category=False,
    key_specs=(KeySpec(1, 0, 1, _FLAGS), _PATTERN_KEYS, _STORE_KEY),
    keys_of=_sort_keys,
    since="1.0.0",
    categories="set sortedset list dangerous",
    complexity=_COMPLEXITY,
    summary="Sort a list, a set or a sorted set, or what other keys say of its elements",
    syntax="key [BY pattern#1] [LIMIT (offset_count: offset:integer count:integer)] [GET pattern#1]... "
    "[order: ASC | DESC] [sorting=ALPHA] [STORE destination:key#2]",
)
def sort(db: Db, args: list[bytes], ctx: Context) -> Reply:
    order = _Order(args, may_store=True)
    found, target = _sort(db, args[1], order), order.target
    if target is None:
        return found
    return store(db, ListValue, b"sortstore", target, [item or b"" for item in found])


@command(
    "SORT_RO",
    arity=-2,
    flags="readonly movablekeys",
    keys=(1, 1, 1),
    group="generic",
    group_category=False,
    key_specs=(KeySpec(1, 0, 1, _FLAGS), _PATTERN_KEYS),
    since="7.0.0",
    categories="set sortedset list dangerous",
    complexity=_COMPLEXITY,
    summary="Sort as SORT does, and store nothing",
    syntax="key [BY pattern#1] [LIMIT (offset_count: offset:integer count:integer)] [GET pattern#1]... "
    "[order: ASC | DESC] [sorting=ALPHA]",
)
def sort_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _sort(db, args[1], _Order(args, may_store=False))
