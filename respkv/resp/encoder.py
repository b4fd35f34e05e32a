"""Encodes replies as RESP2 or RESP3.

| reply | RESP2 | RESP3 |
| --- | --- | --- |
| Simple, RespError | `+text`, `-text` | the same |
| bytes, LargeBulk | `$length`, bytes | the same |
| int | `:value` | the same |
| None | `$-1` | `_` |
| NullArray | `*-1` | `_` |
| bool | `:1`, `:0` | `#t`, `#f` |
| float | bulk string of its text | `,` and its text |
| list | `*length`, items | the same |
| dict | array of alternating keys and values | `%pairs`, alternating keys and values |
| set, frozenset, OrderedSet | array | `~length`, items |
| Pairs | array of all items | array of pairs |
| PairMap | array of pairs | `%pairs`, alternating keys and values |
| Push | array | `>length`, items |
| ByProtocol | its `resp2` | its `resp3` |
| Encoded | unchanged | unchanged |
| Verbatim | bulk string | `=length`, `txt:` and the text |
| BigNumber | bulk string | `(` and the digits |
| Decimal | bulk string | `,` and the digits |

The capitalized types are the reply classes of `respkv.replies.reply`. `LargeBulk` is a large string held as a list of
buffers, `Pairs` holds pairs such as members and scores, `PairMap` is XREAD's map of streams, and `Encoded` is already
RESP bytes.

Every element of every reply ends with CRLF. Floats are formatted with `%.17g` as in Redis 7.0, or with `short` as short
doubles (`respkv.replies.doubles`). The special values are `inf`, `-inf` and `nan`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from collections.abc import Set as AbstractSet
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final

from respkv.replies.doubles import short_double, short_doubles
from respkv.replies.reply import (
    BigNumber,
    ByProtocol,
    Decimal,
    Encoded,
    LargeBulk,
    NullArray,
    OrderedSet,
    PairMap,
    Pairs,
    Push,
    Reply,
    RespError,
    Simple,
    Verbatim,
)

OK: Final = b"+OK\r\n"
PONG: Final = b"+PONG\r\n"
NIL2: Final = b"$-1\r\n"
NIL3: Final = b"_\r\n"
NULL_ARRAY2: Final = b"*-1\r\n"
CRLF: Final = b"\r\n"

BULK_HEADERS: Final = [b"$%d\r\n" % length for length in range(4096)]
"""Precomputed bulk string headers, indexed by length. Mapping `__getitem__` is faster for a list than for a tuple."""
ARRAY_HEADERS: Final = tuple(b"*%d\r\n" % length for length in range(1024))
INTEGERS: Final = tuple(b":%d\r\n" % value for value in range(1024))
"""Precomputed integer replies, indexed by value."""
_BULK_STARTS: Final = [CRLF + header for header in BULK_HEADERS]

_BATCH_ITEMS: Final = 1000
_BATCH_PAIRS: Final = _BATCH_ITEMS // 2
_NESTED_BATCH_ITEMS: Final = 50
_SHORT_STRINGS_MIN: Final = 8  # from this many items on, it pays to try `_short_strings`
_MANY_ITEMS: Final = 16  # from this length on, an array of similar items is encoded faster by columns
LARGE_ITEMS: Final = 4000
_COLLECTIONS: Final = {list, dict, OrderedSet, Pairs, ByProtocol}
_NESTED: Final = {list, dict}


def encode(reply: Reply, protocol: int, short: bool = False) -> bytes:
    """Encodes `reply` in RESP version `protocol` (2 or 3). Raises TypeError if it is not of a reply type."""
    value: Any = reply
    kind = type(value)
    if kind is bytes:
        length = len(value)  # adding is faster than formatting, but copies the value twice
        return BULK_HEADERS[length] + value + CRLF if length < 4096 else b"$%d\r\n%b\r\n" % (length, value)
    if kind is Simple:
        return OK if value.text == b"OK" else b"+" + value.text + CRLF
    if kind is int:
        return INTEGERS[value] if 0 <= value < 1024 else b":%d\r\n" % value
    if value is None:
        return NIL2 if protocol == 2 else NIL3
    parts: list[bytes] = []
    _WRITERS.get(kind, _write)(parts, reply, protocol, short)
    return parts[0] if len(parts) == 1 else b"".join(parts)


class _CheckedList(list[bytes]):
    """A list that calls `check` after every `append`."""

    def __init__(self, check: Callable[[], None]) -> None:
        super().__init__()
        self._check = check

    def append(self, part: bytes, /) -> None:
        super().append(part)
        self._check()


def encode_collection(reply: Reply, protocol: int, check: Callable[[], None], short: bool = False) -> Reply:
    """Encodes a reply that may have millions of items, calling `check` periodically.

    `check` lets the caller yield to the event loop. A large reply is returned as RESP bytes wrapped in `Encoded`. A
    small reply is returned unchanged.
    """
    return Encoded(encode_checked(reply, protocol, check, short)) if _is_large(reply, protocol) else reply


def encode_checked(reply: Reply, protocol: int, check: Callable[[], None], short: bool = False) -> bytes:
    """Works like `encode`, but calls `check` for each batch of items."""
    parts = _CheckedList(check)
    _write(parts, reply, protocol, short)
    return b"".join(parts)


def _items_of(reply: Any) -> Any:
    return reply.items if type(reply) is OrderedSet else [reply.names, reply.values] if type(reply) is Pairs else reply


def _is_large(reply: Any, protocol: int) -> bool:
    """Whether the reply, or a collection nested in it, has at least `LARGE_ITEMS` items."""
    if type(reply) is ByProtocol:
        return _is_large(reply.select(protocol), protocol)
    items = _items_of(reply)
    if type(items) not in (list, dict):
        return False
    nested = items.values() if type(items) is dict else items
    if len(items) >= LARGE_ITEMS:
        return True
    return _has_large(nested, protocol)


def _has_large(replies: Collection[Any], protocol: int) -> bool:
    """Whether `_is_large` holds for any of `replies`. Many short arrays are examined together."""
    if _COLLECTIONS.isdisjoint(map(type, replies)):
        return False
    joined: list[Any] = []
    for reply in replies:
        if type(reply) is list and len(reply) < _MANY_ITEMS:
            joined += reply
        elif type(reply) in _COLLECTIONS and _is_large(reply, protocol):
            return True
    return _has_large(joined, protocol)


def free_gradually(replies: list[Reply], check: Callable[[], None]) -> None:
    """Empties `replies` in batches, because freeing millions of items at once would block the event loop.

    The replies themselves are not changed: they share lists, such as a stream entry's fields, with cached pages.
    """
    batches = list(_batches_of(replies, check))
    replies.clear()
    while batches:
        batches.pop()
        check()


def _batches_of(reply: Any, check: Callable[[], None]) -> Iterator[list[Any]]:
    """Yields new lists that together refer to the items of every large collection in the reply."""
    items = [reply.resp2, reply.resp3] if type(reply) is ByProtocol else _items_of(reply)
    if type(items) not in (list, dict):
        return
    remaining = chain(items, items.values()) if type(items) is dict else iter(items)
    if len(items) < LARGE_ITEMS:
        for item in remaining:
            yield from _batches_of(item, check)
        return
    while batch := list(islice(remaining, _BATCH_ITEMS)):
        yield batch
        check()


def parts_of(replies: Iterable[bytes | LargeBulk]) -> list[bytes]:
    """Returns the buffers to write to the socket for `replies`, without joining them into one copy.

    Each reply is either RESP bytes or a `LargeBulk`, a large bulk string that is held as a list of buffers.
    """
    parts: list[bytes] = []
    for reply in replies:
        if isinstance(reply, LargeBulk):
            _write_large_bulk(parts, reply, 2, False)
        else:
            parts.append(reply)
    return parts


def encode_commands(commands: Iterable[list[bytes]]) -> bytes:
    """Encodes commands as a client sends them: as arrays of bulk strings."""
    parts: list[bytes] = []
    append = parts.append
    for arguments in commands:
        append(b"*%d\r\n" % len(arguments))
        for argument in arguments:
            length = len(argument)
            append(BULK_HEADERS[length] if length < 4096 else b"$%d\r\n" % length)
            append(argument)
            append(CRLF)
    return b"".join(parts)


def _write(parts: list[bytes], reply: Reply, protocol: int, short: bool) -> None:
    """Appends the encoded pieces of `reply` to `parts`, which the caller joins once at the end."""
    writer = _WRITERS.get(type(reply))
    if writer is None:
        writer = next((w for kind, w in _WRITERS.items() if isinstance(reply, kind)), None)
        if writer is None:
            raise TypeError(f"not a reply: {type(reply).__name__}")
    writer(parts, reply, protocol, short)


def _write_bulk(parts: list[bytes], value: bytes, protocol: int, short: bool) -> None:
    length = len(value)
    parts += (BULK_HEADERS[length] if length < 4096 else b"$%d\r\n" % length, value, CRLF)


def _write_large_bulk(parts: list[bytes], value: LargeBulk, protocol: int, short: bool) -> None:
    parts += (b"$%d\r\n" % value.value_bytes, *value.parts, CRLF)


def _write_integer(parts: list[bytes], value: int, protocol: int, short: bool) -> None:
    parts.append(INTEGERS[value] if 0 <= value < 1024 else b":%d\r\n" % value)


def _write_null(parts: list[bytes], value: None, protocol: int, short: bool) -> None:
    parts.append(NIL2 if protocol == 2 else NIL3)


def _write_null_array(parts: list[bytes], value: NullArray, protocol: int, short: bool) -> None:
    parts.append(NULL_ARRAY2 if protocol == 2 else NIL3)


def _write_bool(parts: list[bytes], value: bool, protocol: int, short: bool) -> None:
    if protocol == 2:
        parts.append(b":1\r\n" if value else b":0\r\n")
    else:
        parts.append(b"#t\r\n" if value else b"#f\r\n")


def _write_float(parts: list[bytes], value: float, protocol: int, short: bool) -> None:
    text = short_double(value) if short else b"%.17g" % value  # Python omits the sign of a NaN, which is meaningless
    if protocol == 2:
        parts += (BULK_HEADERS[len(text)], text, CRLF)
    else:
        parts.append(b",%b\r\n" % text)


def _write_simple(parts: list[bytes], value: Simple, protocol: int, short: bool) -> None:
    parts.append(b"+%b\r\n" % value.text)


def _write_error(parts: list[bytes], value: RespError, protocol: int, short: bool) -> None:
    line = value.text.encode(errors="surrogateescape").replace(b"\r", b" ").replace(b"\n", b" ")
    parts.append(b"-%b\r\n" % line)


def _write_verbatim(parts: list[bytes], value: Verbatim, protocol: int, short: bool) -> None:
    if protocol == 2:
        _write_bulk(parts, value.text, protocol, short)
    else:
        parts.append(b"=%d\r\n%b:%b\r\n" % (len(value.text) + 4, value.format, value.text))


def _write_decimal(parts: list[bytes], value: Decimal, protocol: int, short: bool) -> None:
    if protocol == 2:
        _write_bulk(parts, value.text, protocol, short)
    else:
        parts.append(b",%b\r\n" % value.text)


def _write_big_number(parts: list[bytes], value: BigNumber, protocol: int, short: bool) -> None:
    if protocol == 2:
        _write_bulk(parts, value.text, protocol, short)
    else:
        parts.append(b"(%b\r\n" % value.text)


def _write_items(parts: list[bytes], items: Iterable[Any], protocol: int, short: bool) -> None:
    for item in items:
        if type(item) is bytes:  # inlined because it is by far the most common type
            length = len(item)
            parts += (BULK_HEADERS[length] if length < 4096 else b"$%d\r\n" % length, item, CRLF)
        elif type(item) is list and (length := len(item)) < _MANY_ITEMS:  # such as a stream entry and its fields
            parts.append(ARRAY_HEADERS[length])
            _write_items(parts, item, protocol, short)
        else:
            _WRITERS.get(type(item), _write)(parts, item, protocol, short)


def _write_array(parts: list[bytes], items: Collection[Any], protocol: int, short: bool) -> None:
    """Works like `_write_items`, but is much faster for items of the same shape."""
    if len(items) > _BATCH_ITEMS:
        _write_batched(parts, items, protocol, short)
    elif type(next(iter(items), None)) is bytes and (wire := _short_strings(items)):
        parts.append(wire)
    elif len(items) >= _MANY_ITEMS and (columns := _columns([items], protocol, short)):
        parts.append(_joined(columns))
    else:
        _write_items(parts, items, protocol, short)


def _short_strings(items: Iterable[Any]) -> bytes:
    """Encodes one or more items if all are short strings, and otherwise returns b"".

    Leaving the check of their types to `join` halves the time.
    """
    wire = []
    try:
        for item in items:
            wire.append(_BULK_STARTS[len(item)])
            wire.append(item)
        wire[0] = wire[0][len(CRLF) :]
        wire.append(CRLF)
        return b"".join(wire)
    except (TypeError, IndexError):
        return b""


def _columns(table: Iterable[Collection[Any]], protocol: int, short: bool) -> list[Collection[bytes]]:
    """Encodes a table of at least two rows, given as its columns, without a Python loop over the rows.

    Returns columns of RESP bytes, in which each element's CRLF is at the start of the next element. Returns none unless
    each column of `table` holds only short strings, only integers, only doubles, or only such arrays of one length.
    """
    columns: list[Collection[bytes]] = []
    for items in table:
        kind, *other_kinds = set(map(type, items))
        if other_kinds:
            return []
        if kind is float or kind is Decimal:
            texts = [value.text for value in items] if kind is Decimal else _double_texts(items, short)
            columns += _bulk_starts(texts) if protocol == 2 else [b"\r\n,"] * len(texts), texts
        elif kind is bytes and (starts := _bulk_starts(items)):
            columns += starts, items
        elif kind is int:
            columns.append([b"\r\n:%d" % value for value in items])
        elif kind is list and (nested := _array_columns(items, protocol, short)):
            columns += nested
        else:
            return []
    return columns


def _double_texts(values: Collection[float], short: bool) -> list[bytes]:
    return short_doubles(list(values)) if short else [b"%.17g" % value for value in values]


def _array_columns(arrays: Collection[list[Any]], protocol: int, short: bool) -> list[Collection[bytes]]:
    length, *other_lengths = set(map(len, arrays))
    if other_lengths or not (columns := _columns(zip(*arrays, strict=True), protocol, short)):
        return []
    return [[b"\r\n*%d" % length] * len(arrays), *columns]


def _bulk_starts(strings: Collection[bytes]) -> tuple[bytes, ...]:
    """Returns what precedes each of the strings, or nothing if one of them is long."""
    try:
        return itemgetter(*map(len, strings))(_BULK_STARTS)  # type: ignore[no-any-return]
    except IndexError:
        return ()


def _joined(columns: list[Collection[bytes]]) -> bytes:
    """Joins the result of `_columns` row by row."""
    width = len(columns)
    wire = [CRLF] * (width * len(columns[0]) + 1)
    for at, column in enumerate(columns):
        wire[at:-1:width] = column
    wire[0] = wire[0][len(CRLF) :]
    return b"".join(wire)


def _write_batched(parts: list[bytes], items: Iterable[Any], protocol: int, short: bool) -> None:
    """Appends one part for each batch of items, so that `encode_checked` can yield between batches."""
    items = iter(items)
    while batch := list(islice(items, _BATCH_ITEMS)):
        is_nested = isinstance(parts, _CheckedList) and not _NESTED.isdisjoint(map(type, batch))
        size = _NESTED_BATCH_ITEMS if is_nested else _BATCH_ITEMS  # each nested item may be long
        for start in range(0, len(batch), size):
            wire: list[bytes] = []
            _write_array(wire, batch[start : start + size], protocol, short)
            parts.append(b"".join(wire))


def _write_each_pair(
    parts: list[bytes], pairs: Iterable[tuple[Any, Any]], header: bytes, protocol: int, short: bool
) -> None:
    """Encodes each pair as `header` and its two items. Short fields, values, members and scores are inlined."""
    is_resp2 = protocol == 2
    for name, value in pairs:
        kind = type(value) if type(name) is bytes and (length := len(name)) < 4096 else None
        if kind is bytes and len(value) < 4096:
            parts += (header, BULK_HEADERS[length], name, CRLF, BULK_HEADERS[len(value)], value, CRLF)
        elif kind is not float:
            parts.append(header)
            _write_items(parts, (name, value), protocol, short)
        elif is_resp2:
            text = short_double(value) if short else b"%.17g" % value
            parts += (header, BULK_HEADERS[length], name, CRLF, BULK_HEADERS[len(text)], text, CRLF)
        elif short:
            parts += (header, BULK_HEADERS[length], name, b"\r\n,", short_double(value), CRLF)
        else:
            parts += (header, BULK_HEADERS[length], name, b"\r\n,%.17g\r\n" % value)


def _write_list(parts: list[bytes], value: list[Any], protocol: int, short: bool) -> None:
    length = len(value)
    parts.append(ARRAY_HEADERS[length] if length < 1024 else b"*%d\r\n" % length)
    (_write_items if length < _SHORT_STRINGS_MIN else _write_array)(parts, value, protocol, short)


def _write_set(parts: list[bytes], value: AbstractSet[Any], protocol: int, short: bool) -> None:
    parts.append(b"%b%d\r\n" % (b"*" if protocol == 2 else b"~", len(value)))
    _write_array(parts, value, protocol, short)


def _write_ordered_set(parts: list[bytes], value: OrderedSet, protocol: int, short: bool) -> None:
    parts.append(b"%b%d\r\n" % (b"*" if protocol == 2 else b"~", len(value.items)))
    _write_array(parts, value.items, protocol, short)


def _write_pairs(parts: list[bytes], value: Pairs, protocol: int, short: bool) -> None:
    names, values = value.names, value.values
    parts.append(b"*%d\r\n" % (2 * len(names) if protocol == 2 else len(names)))
    header = b"" if protocol == 2 else ARRAY_HEADERS[2]
    if len(names) < _MANY_ITEMS:
        _write_each_pair(parts, zip(names, values), header, protocol, short)  # noqa: B905 - `strict` is much slower
        return
    for start in range(0, len(names), _BATCH_PAIRS):
        end = start + _BATCH_PAIRS
        parts.append(_encoded_pairs(names[start:end], values[start:end], header, protocol, short))


def _encoded_pairs(names: Collection[Any], values: Collection[Any], header: bytes, protocol: int, short: bool) -> bytes:
    """Encodes pairs as `_write_each_pair` does, but by columns if that is faster."""
    if len(names) >= _MANY_ITEMS and (columns := _columns((names, values), protocol, short)):
        return _joined([[CRLF + header.rstrip()] * len(names), *columns] if header else columns)
    wire: list[bytes] = []
    _write_each_pair(wire, zip(names, values, strict=True), header, protocol, short)
    return b"".join(wire)


def _write_pair_map(parts: list[bytes], value: PairMap, protocol: int, short: bool) -> None:
    parts.append(b"%b%d\r\n" % (b"*" if protocol == 2 else b"%", len(value.pairs)))
    items = map(list, value.pairs) if protocol == 2 else chain.from_iterable(value.pairs)
    (_write_items if len(value.pairs) < _MANY_ITEMS else _write_batched)(parts, items, protocol, short)


def _write_push(parts: list[bytes], value: Push, protocol: int, short: bool) -> None:
    parts.append(b"%b%d\r\n" % (b"*" if protocol == 2 else b">", len(value.items)))
    _write_items(parts, value.items, protocol, short)


def _write_encoded(parts: list[bytes], value: Encoded, protocol: int, short: bool) -> None:
    parts.append(value.data)


def _write_by_protocol(parts: list[bytes], value: ByProtocol, protocol: int, short: bool) -> None:
    _write(parts, value.select(protocol), protocol, short)


def _write_dict(parts: list[bytes], value: dict[Any, Any], protocol: int, short: bool) -> None:
    parts.append(b"*%d\r\n" % (2 * len(value)) if protocol == 2 else b"%%%d\r\n" % len(value))
    if 2 * len(value) > _BATCH_ITEMS:
        _write_batched(parts, chain.from_iterable(value.items()), protocol, short)
    elif len(value) >= 2 * _MANY_ITEMS:
        parts.append(_encoded_pairs(value, value.values(), b"", protocol, short))
    elif 2 * len(value) >= _SHORT_STRINGS_MIN and (wire := _short_strings(chain.from_iterable(value.items()))):
        parts.append(wire)
    else:
        _write_each_pair(parts, value.items(), b"", protocol, short)


_WRITERS: Final[dict[type, Callable[[list[bytes], Any, int, bool], None]]] = {
    bytes: _write_bulk,
    bool: _write_bool,  # must precede its base class int, for the isinstance search in `_write`
    int: _write_integer,
    type(None): _write_null,
    NullArray: _write_null_array,
    float: _write_float,
    list: _write_list,
    dict: _write_dict,
    set: _write_set,
    frozenset: _write_set,
    Simple: _write_simple,
    RespError: _write_error,
    OrderedSet: _write_ordered_set,
    Pairs: _write_pairs,
    PairMap: _write_pair_map,
    Push: _write_push,
    Verbatim: _write_verbatim,
    BigNumber: _write_big_number,
    Decimal: _write_decimal,
    Encoded: _write_encoded,
    ByProtocol: _write_by_protocol,
    LargeBulk: _write_large_bulk,
}
