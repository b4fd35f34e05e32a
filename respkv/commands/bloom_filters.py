"""The BF commands. Their replies, including the errors that lack a code, are those of Redis 8."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from respkv.commands.core.args import double, integer, integer_or_error
from respkv.commands.core.context import Context
from respkv.commands.core.reads import NAMED_MEMBERS, ONE_MEMBER, Members
from respkv.commands.core.table import command
from respkv.keyspace.bloom import HEADER_CURSOR, FilterError, Header, MalformedFilter
from respkv.keyspace.collections.bloom_filters import BloomValue
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import read_together
from respkv.replies import errors
from respkv.replies.reply import OK, ByProtocol, Reply, RespError, Simple

_ERROR_RATE, _CAPACITY, _EXPANSION = 0.01, 100, 2  # the defaults
_CAPACITY_MAX: Final = 1 << 30
_EXPANSION_MAX: Final = 32768
_RESERVE_ARGS_MAX: Final = 7
_CHUNK_BYTES: Final = 1 << 20
_FILTER_BYTES, _LAYER_BYTES = 32, 64  # what Redis adds to the bitmap's size in BF.INFO
_INSERT_OPTIONS: Final[dict[bytes, tuple[Callable[[bytes], float], Callable[[float], bool], str]]] = {
    b"ERROR": (double, lambda rate: 0 < rate < 1, "Bad error rate"),
    b"CAPACITY": (integer, lambda capacity: 1 <= capacity <= _CAPACITY_MAX, "Bad capacity"),
    b"EXPANSION": (integer, lambda expansion: 0 <= expansion <= _EXPANSION_MAX, "Bad expansion"),
}

_bloom = partial(command, keys=(1, 1, 1), group="bloom", since="1.0.0")
_read = partial(_bloom, flags="readonly module fast", access="RO access")
_write = partial(_bloom, flags="write denyoom module", access="RW insert")
_PER_ITEM: Final = "O(K) for each item, for K hashes in all layers"


def _existing(db: Db, key: bytes) -> BloomValue:
    value = db.collection(BloomValue, key)
    if value is None:
        raise errors.generic("not found")
    return value


def _create(
    db: Db,
    key: bytes,
    error_rate: float = _ERROR_RATE,
    capacity: int = _CAPACITY,
    expansion: int = _EXPANSION,
    *,
    scales: bool = True,
) -> BloomValue:
    try:
        db.set_collection(BloomValue, key, (Header.new(error_rate, capacity, expansion, scales=scales), b""))
    except FilterError as error:
        raise errors.generic(str(error)) from None
    return _existing(db, key)


def _add(db: Db, value: BloomValue, items: Sequence[bytes]) -> list[bool | RespError]:
    """The replies end with an error at the first item that does not fit."""
    if db.fetcher.is_cold:
        read_together(db.wait_for_engine(), value.uncached_for_items(items))
    replies: list[bool | RespError] = []
    try:
        for item in items:
            if replies:
                db.suspender.check()
            replies.append(value.add(item))
    except FilterError as error:
        replies.append(errors.generic(str(error)))
    return replies


def _look_up(db: Db, key: bytes, items: Sequence[bytes]) -> list[bool]:
    try:
        value = db.collection(BloomValue, key)
    except RespError as error:
        if error.code != "WRONGTYPE":
            raise
        value = None
    if value is None:
        return [False] * len(items)
    if db.fetcher.is_cold:
        read_together(db.wait_for_engine(), value.uncached_for_items(items))
    return [item in value for item in items]


@_write(
    "BF.RESERVE",
    arity=-4,
    flags="write denyoom module fast",
    summary="Create an empty Bloom filter",
    syntax="key error_rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]",
)
def bf_reserve(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > _RESERVE_ARGS_MAX:
        raise errors.arity("bf.reserve")
    try:
        error_rate = double(args[2])
    except RespError:
        raise errors.generic("bad error rate") from None
    if not 0 < error_rate < 1:
        raise errors.generic("error rate must be in the range (0.000000, 1.000000)")
    capacity = integer_or_error(args[3], "bad capacity")
    if not 1 <= capacity <= _CAPACITY_MAX:
        raise errors.generic(f"capacity must be in the range [1, {_CAPACITY_MAX}]")
    options = [word.upper() for word in args[4:]]  # Redis ignores unknown ones
    expansion, scales = _EXPANSION, b"NONSCALING" not in options
    if b"EXPANSION" in options:
        if (at := options.index(b"EXPANSION") + 1) == len(options):
            raise errors.generic("no expansion")
        expansion = integer_or_error(options[at], "bad expansion")
        if expansion and not scales:
            raise RespError("Nonscaling filters cannot expand")
        if not 0 <= expansion <= _EXPANSION_MAX:
            raise errors.generic(f"expansion must be in the range [0, {_EXPANSION_MAX}]")
    if db.collection(BloomValue, args[1]) is not None:
        raise errors.generic("item exists")
    _create(db, args[1], error_rate, capacity, expansion, scales=scales)
    return OK


@_write(
    "BF.ADD",
    arity=3,
    reads=ONE_MEMBER,
    summary="Add an item to a Bloom filter",
    complexity=_PER_ITEM,
    syntax="key item",
)
def bf_add(db: Db, args: list[bytes], ctx: Context) -> Reply:
    (reply,) = bf_madd(db, args, ctx)
    if isinstance(reply, RespError):
        raise reply
    return reply


@_write(
    "BF.MADD",
    arity=-3,
    reads=NAMED_MEMBERS,
    summary="Add items to a Bloom filter",
    complexity=_PER_ITEM,
    syntax="key item...",
)
def bf_madd(db: Db, args: list[bytes], ctx: Context) -> list[bool | RespError]:
    value = db.collection(BloomValue, args[1])
    return _add(db, _create(db, args[1]) if value is None else value, args[2:])


def _insert_options(args: list[bytes]) -> tuple[dict[bytes, Any], int]:
    """Returns the options of BF.INSERT by keyword, and the index of its first item."""
    options: dict[bytes, Any] = {b"ERROR": _ERROR_RATE, b"CAPACITY": _CAPACITY, b"EXPANSION": _EXPANSION}
    words = enumerate(args[2:], 2)
    for at, word in words:
        name = word.upper()
        if name in (b"NOCREATE", b"NONSCALING"):
            options[name] = True
        elif name != b"ITEMS" and name not in _INSERT_OPTIONS:
            raise RespError("Unknown argument received")
        elif at + 1 < len(args):
            if name == b"ITEMS":
                return options, at + 1
            options[name] = _option_value(name, next(words)[1])
    raise errors.arity("bf.insert")


def _option_value(name: bytes, text: bytes) -> float:
    parse, is_valid, error_text = _INSERT_OPTIONS[name]
    with suppress(RespError):
        if is_valid(number := parse(text)):
            return number
    raise RespError(error_text)


@_write(
    "BF.INSERT",
    arity=-4,
    reads=Members(slice(3, None)),  # an option costs a needless prefetch
    summary="Add items to a Bloom filter, and create it with the given parameters",
    complexity=_PER_ITEM,
    syntax="key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION expansion:integer] [NOCREATE] [NONSCALING] "
    "ITEMS item...",
)
def bf_insert(db: Db, args: list[bytes], ctx: Context) -> Reply:
    options, first = _insert_options(args)
    value = _existing(db, args[1]) if b"NOCREATE" in options else db.collection(BloomValue, args[1])
    if value is None:
        parameters = options[b"ERROR"], options[b"CAPACITY"], options[b"EXPANSION"]
        value = _create(db, args[1], *parameters, scales=b"NONSCALING" not in options)
    return _add(db, value, args[first:])


@_read(
    "BF.EXISTS",
    arity=3,
    reads=ONE_MEMBER,
    summary="Test whether an item may be in a Bloom filter",
    complexity=_PER_ITEM,
    syntax="key item",
)
def bf_exists(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _look_up(db, args[1], args[2:])[0]


@_read(
    "BF.MEXISTS",
    arity=-3,
    reads=NAMED_MEMBERS,
    summary="Test whether each item may be in a Bloom filter",
    complexity=_PER_ITEM,
    syntax="key item...",
)
def bf_mexists(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _look_up(db, args[1], args[2:])


@_read("BF.CARD", arity=2, since="2.4.4", summary="Count the items that were new to a Bloom filter", syntax="key")
def bf_card(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.collection(BloomValue, args[1])
    return 0 if value is None else value.header.items


@_read(
    "BF.INFO",
    arity=-2,
    summary="Describe a Bloom filter",
    syntax="key [(single_value: CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION)]",
)
def bf_info(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 3:
        raise errors.arity("bf.info")
    header = _existing(db, args[1]).header
    fields = {
        b"CAPACITY": (Simple(b"Capacity"), sum(layer.capacity for layer in header.layers)),
        b"SIZE": (Simple(b"Size"), _FILTER_BYTES + _LAYER_BYTES * len(header.layers) + header.bitmap_bytes),
        b"FILTERS": (Simple(b"Number of filters"), len(header.layers)),
        b"ITEMS": (Simple(b"Number of items inserted"), header.items),
        b"EXPANSION": (Simple(b"Expansion rate"), header.expansion if header.scales else None),
    }
    if len(args) == 2:
        return dict(fields.values())
    if args[2].upper() not in fields:
        raise RespError("Invalid information value")
    name, number = fields[args[2].upper()]
    return ByProtocol([number], {name: number})


@_read("BF.DEBUG", arity=2, summary="Describe each layer of a Bloom filter", syntax="key")
def bf_debug(db: Db, args: list[bytes], ctx: Context) -> Reply:
    header = _existing(db, args[1]).header
    lines = [b"size:%d" % header.items]
    for layer in header.layers:
        size = layer.stop - layer.start
        numbers = size, 8 * size, layer.hash_count, layer.capacity, layer.items, layer.error_rate
        lines.append(b"bytes:%d bits:%d hashes:%d hashwidth:64 capacity:%d size:%d ratio:%g" % numbers)
    return lines


@_read(
    "BF.SCANDUMP",
    arity=3,
    summary="Return the next chunk of a Bloom filter, for BF.LOADCHUNK",
    complexity="O(N) for N bytes",
    syntax="key iterator:integer",
)
def bf_scandump(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = _existing(db, args[1])
    try:
        cursor = integer(args[2])
    except RespError:
        raise RespError("Second argument must be numeric") from None
    if cursor > 0:
        read_together(db.wait_for_engine(), value.uncached_for_bytes(cursor - 1, cursor - 1 + _CHUNK_BYTES))
    return list(value.chunk_after(cursor, _CHUNK_BYTES))


@_write(
    "BF.LOADCHUNK",
    arity=4,
    access="RW update",
    summary="Write a chunk of BF.SCANDUMP to a Bloom filter",
    complexity="O(N) for N bytes",
    syntax="key iterator:integer data",
)
def bf_loadchunk(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key, cursor, chunk = args[1], integer_or_error(args[2], "Second argument must be numeric"), args[3]
    if cursor == HEADER_CURSOR and not db.exists(key):
        try:
            db.set_collection(BloomValue, key, (Header.from_chunk(chunk), b""))
        except FilterError as error:
            raise errors.generic("received bad data" if isinstance(error, MalformedFilter) else str(error)) from None
        return OK
    value, start, stop = _existing(db, key), cursor - 1 - len(chunk), cursor - 1
    if cursor < max(1, len(chunk)):
        raise errors.generic("received bad data")
    if (layer := value.header.layer_at(start)) is None:
        raise errors.generic("invalid offset - no link found")
    if stop > layer.stop:
        raise errors.generic("invalid chunk - Too big for current filter")
    read_together(db.wait_for_engine(), value.uncached_for_bytes(start, stop))
    value.write(start, chunk)
    return OK
