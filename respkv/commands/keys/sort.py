"""SORT and SORT_RO for lists, sets and sorted sets.

Strings are compared bytewise. Ties are broken bytewise in a numeric sort, and otherwise by *collection order*: by index
for a list, by rank for a sorted set, and bytewise for a set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

from respkv.commands.core.args import double, integer
from respkv.commands.core.context import Context
from respkv.commands.core.reads import ItemRanges
from respkv.commands.core.results import store
from respkv.commands.core.table import KeySpec, Spec, command
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import read_together
from respkv.keyspace.suspension import in_chunks, map_in_chunks, sorted_in_chunks
from respkv.keyspace.system import RESERVED
from respkv.keyspace.values import KEY_BYTES_MAX
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.replies.reply_limit import Meter

_FLAGS = ("RO", "access")
_PATTERN_KEYS = KeySpec(0, 0, 0, _FLAGS, "The keys that the `BY` and `GET` patterns derive from each element")
_STORE_KEY = KeySpec(0, 0, 0, ("OW", "update"), "The key after `STORE`, which has no fixed position")
_COMPLEXITY = "O(N+M*log(M)) for N elements of which M are returned"
_ARGUMENTS: Final = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}
_PART_ELEMENTS: Final = 256
_PARTS_MIN: Final = 4  # sorting in fewer parts saves too little memory
_SHORT_DIGITS: Final = 300  # a number with fewer digits cannot overflow a double


def _options(args: Sequence[bytes], *, may_store: bool) -> Iterator[tuple[bytes, Any]]:
    """Yields each option of a SORT command with its argument (two integers for LIMIT).

    Raises RespError on reaching an invalid option. STORE is valid only with `may_store`.
    """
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


def indirect_key_option(spec: Spec, args: Sequence[bytes]) -> str | None:
    """Returns the first option, BY or GET, that makes SORT read keys that are not among its arguments.

    Returns None if there is none, if an earlier option is invalid, or if the command is not SORT or SORT_RO.
    """
    if not spec.routing.derives_keys:
        return None
    try:
        for name, word in _options(args, may_store=spec.is_write):
            if name == b"GET" or (name == b"BY" and b"*" in word):
                return str(name, "ascii")
    except RespError:
        pass
    return None


class _Order:
    """The parsed options of SORT.

    `by` is the BY pattern, or None if the elements themselves are compared. `sorts` is false if that pattern has no
    `*`, which disables sorting. `gets` holds the GET patterns, and `target` is the STORE key.
    """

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

    @property
    def has_weights(self) -> bool:
        """Whether the order depends on other keys."""
        return self.sorts and self.by is not None

    @property
    def limits_gets(self) -> bool:
        """Whether LIMIT may leave out elements for which GET would read other keys."""
        return (self.offset > 0 or self.count >= 0) and any(b"*" in pattern for pattern in self.gets)

    def limit_range(self, length: int) -> tuple[int, int]:
        """Returns the half-open range that LIMIT selects from `length` elements."""
        start = min(max(self.offset, 0), length)
        return start, length if self.count < 0 else min(start + self.count, length)


def _ranges_read(args: list[bytes], length: int) -> list[tuple[int, int]]:
    """Predicts the elements of a list that SORT reads: all, or only those within LIMIT if it does not sort."""
    order = _Order(args, may_store=True)
    start, stop = (0, length) if order.sorts else order.limit_range(length)
    return [(length - stop, length - start) if order.descends else (start, stop)]


def _slice(db: Db, value: ListValue | SetValue | SortedSetValue, start: int, stop: int) -> list[bytes]:
    """Returns a range of elements in collection order. Sets, which are unordered, are sorted bytewise."""
    if isinstance(value, ListValue):
        return value.slice(start, stop)
    if isinstance(value, SortedSetValue):
        return value.names(start, stop)
    return sorted(Meter(db.tunables).each(value.fields()))[start:stop]


def _elements(db: Db, key: bytes, order: _Order) -> list[bytes]:
    """Returns the elements of `key`, sorted as `order` specifies and restricted by LIMIT. Raises RespError."""
    value = db.any_collection(key)
    if value is None and not db.exists(key):
        return []
    if not isinstance(value, ListValue | SetValue | SortedSetValue):
        raise errors.wrong_type()
    length = len(value)
    start, stop = order.limit_range(length)
    if not order.sorts and isinstance(value, SetValue):  # its collection order is that of ALPHA
        order.sorts, order.alpha, order.by = True, True, None
    if not order.sorts:
        if order.descends:
            return _slice(db, value, length - stop, length - start)[::-1]
        return _slice(db, value, start, stop)
    step = max(_PART_ELEMENTS, 2 * stop)
    if step * _PARTS_MIN > length:
        return _sorted(db, _slice(db, value, 0, length), order, start, stop)
    best: list[bytes] = []  # sorting in parts holds only the elements that LIMIT may still select
    members = iter(value.fields()) if isinstance(value, SetValue) else None
    for at in range(0, length, step):
        if members is None:
            best += _slice(db, value, at, at + step)
        else:
            best = sorted([*best, *Meter(db.tunables).each(islice(members, step))])
        best = _sorted(db, best, order, 0, stop)
    return best[start:]


def _sorted(db: Db, elements: list[bytes], order: _Order, start: int, stop: int) -> list[bytes]:
    """Sorts `elements` stably, and returns the slice `[start:stop]` of the result. Raises RespError."""
    weights = elements if order.by is None else _look_up(db, order.by, elements, Meter(db.tunables))
    weight_of: Callable[[int], Any]
    if not order.alpha:
        numbers = _numbers(db, weights)

        def weight_of(index: int) -> tuple[float, bytes]:
            return numbers[index], elements[index]

    elif order.by is None:
        weight_of = elements.__getitem__
    else:

        def weight_of(index: int) -> tuple[bool, bytes | None]:
            return weights[index] is not None, weights[index]

    indexes = sorted_in_chunks(range(len(elements)), db.pages.check, weight_of, descends=order.descends)
    return map_in_chunks(elements.__getitem__, indexes[start:stop], db.pages.check)


def _numbers(db: Db, texts: Sequence[bytes | None]) -> list[float]:
    """Parses the weights of a numeric SORT (the elements, or the values that BY selects) as strtod(3) does.

    Each is read up to its first NUL. A missing or empty weight is 0. Raises RespError.
    """
    try:
        return map_in_chunks(_number, texts, db.pages.check)
    except RespError:
        raise errors.generic("One or more scores can't be converted into double") from None


def _number(text: bytes | None) -> float:
    if text and text.isdigit() and len(text) < _SHORT_DIGITS:
        return float(text)
    text = (text or b"").partition(b"\0")[0]
    return double(text.lstrip()) if text else 0.0


def _look_up(db: Db, pattern: bytes, elements: Sequence[bytes], meter: Meter) -> Sequence[bytes | None]:
    """Substitutes each element for the `*` in a BY or GET `pattern`, and returns the values of the resulting keys.

    A `->field` suffix selects a hash field, and `#` is the element itself. `meter` adds up the size of the values, and
    raises RespError at the reply size limit.
    """
    db.pages.check()
    if pattern == b"#":
        meter.add_strings(elements)
        return elements
    parts = _split_pattern(pattern)
    if parts is None:
        return meter.collect([None] * len(elements))
    before, after, field = parts
    found: list[bytes | None] = []
    for piece in in_chunks(elements, db.pages.check):
        keys = [before + element + after for element in piece]
        if db.fetcher.is_cold:
            read_together(db.wait_for_engine(), (db.stored(key) for key in keys if not key.startswith(RESERVED)))
        found += _values(db, keys, field, meter)
    return found


def _split_pattern(pattern: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Splits a BY or GET pattern into the text before its `*`, the text after it, and its `->` hash field, if any.

    Returns None if the pattern cannot name a key, because it has no `*` or is too long.
    """
    before, star, rest = pattern.partition(b"*")
    after, _, field = rest.partition(b"->")
    if not field:
        after = rest
    return (before, after, field) if star and len(before) + len(after) <= KEY_BYTES_MAX else None


def indirect_keys(db: Db, args: Sequence[bytes]) -> list[bytes]:
    """Returns the keys that a SORT may read through its BY and GET patterns, without reading any of them.

    If the order depends on such keys, that includes the GET keys of elements outside LIMIT. Raises RespError.
    """
    order = _Order(args, may_store=args[0].lower() == b"sort")
    if order.limits_gets and not order.has_weights:
        return selected_keys(db, args)
    value = db.any_collection(args[1])
    elements = _slice(db, value, 0, len(value)) if isinstance(value, ListValue | SetValue | SortedSetValue) else []
    return _keys_of_patterns([order.by or b"", *order.gets], elements)


def selected_keys(db: Db, args: Sequence[bytes]) -> list[bytes]:
    """Returns the keys that the GET patterns of a valid SORT derive from the elements within its LIMIT."""
    order = _Order(args, may_store=True)
    try:
        return _keys_of_patterns(order.gets, _elements(db, args[1], order))
    except RespError:  # the command will fail in the same way, before it reads them
        return []


def weighing_part(spec: Spec, args: Sequence[bytes]) -> list[bytes] | None:
    """Returns a SORT with only the BY option of `args`, if the keys for BY decide which keys for GET it reads.

    Otherwise returns None. Raises RespError.
    """
    order = _Order(args, may_store=spec.is_write)
    return [args[0], args[1], b"BY", order.by] if order.by and order.has_weights and order.limits_gets else None


def _keys_of_patterns(patterns: list[bytes], elements: list[bytes]) -> list[bytes]:
    parts = filter(None, map(_split_pattern, patterns))
    keys = (before + element + after for before, after, _ in parts for element in elements)
    return [key for key in dict.fromkeys(keys) if len(key) <= KEY_BYTES_MAX and not key.startswith(RESERVED)]


def _values(db: Db, keys: list[bytes], field: bytes, meter: Meter) -> list[bytes | None]:
    """Returns the string at each key, or with a `field`, that field of each hash. Invalid keys count as missing."""
    valid = [key for key in keys if len(key) <= KEY_BYTES_MAX and not key.startswith(RESERVED)]
    db.check_expiry_applied(valid)
    db.note_uses(valid)
    found = meter.collect(_field(db, key, field) for key in valid) if field else meter.add(db.strings(valid))
    return found if len(valid) == len(keys) else list(map(dict(zip(valid, found, strict=True)).get, keys))


def _field(db: Db, key: bytes, field: bytes) -> bytes | None:
    value = db.any_collection(key)
    return value.get(field) if isinstance(value, HashValue) else None


def _sort(db: Db, key: bytes, order: _Order) -> list[bytes | None]:
    elements = _elements(db, key, order)
    if not order.gets:
        return list(elements)
    meter = Meter(db.tunables)
    columns = [_look_up(db, pattern, elements, meter) for pattern in order.gets]
    return list(chain.from_iterable(zip(*columns, strict=True)))


def _sort_keys(args: Sequence[bytes]) -> list[bytes]:
    """Returns the keys of a SORT command: the source, and the destination of the last STORE option, if any."""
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
    reads=ItemRanges(_ranges_read),
    group="generic",
    group_category=False,
    key_specs=(KeySpec(1, 0, 1, _FLAGS), _PATTERN_KEYS, _STORE_KEY),
    keys_of=_sort_keys,
    since="1.0.0",
    categories="set sortedset list dangerous",
    complexity=_COMPLEXITY,
    routing="derives_keys",
    summary="Sort a list, set or sorted set, optionally by the values of other keys",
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
    reads=ItemRanges(_ranges_read),
    group="generic",
    group_category=False,
    key_specs=(KeySpec(1, 0, 1, _FLAGS), _PATTERN_KEYS),
    since="7.0.0",
    categories="set sortedset list dangerous",
    complexity=_COMPLEXITY,
    routing="derives_keys",
    summary="Sort as SORT does, without the STORE option",
    syntax="key [BY pattern#1] [LIMIT (offset_count: offset:integer count:integer)] [GET pattern#1]... "
    "[order: ASC | DESC] [sorting=ALPHA]",
)
def sort_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _sort(db, args[1], _Order(args, may_store=False))
