"""The substring commands GETRANGE, SUBSTR and SETRANGE, and LCS."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from respkv.commands.core.args import integer
from respkv.commands.core.context import Context
from respkv.commands.core.reads import STRING_LENGTH, StringParts
from respkv.commands.core.table import command
from respkv.commands.strings.bits import require_length
from respkv.commands.strings.lcs import Match, length, matches
from respkv.keyspace.db import Db
from respkv.keyspace.events import STRING
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError

_CELL_BYTES = 4  # the cell size of Redis's LCS table, which limits the length of the strings

_range_read = partial(
    command,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    reads=StringParts(lambda args: [integer(args[2])]),
    group="string",
    complexity="O(N) for N bytes returned",
    syntax="key start:integer end:integer",
)


@_range_read("GETRANGE", arity=4, since="2.4.0", summary="Read part of a string")
@_range_read("SUBSTR", arity=4, since="1.0.0", summary="Read part of a string", deprecated="2.0.0 `GETRANGE`")
def getrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    start, end = integer(args[2]), integer(args[3])
    if start < 0 or end < 0:
        length = db.string_length(args[1]) or 0
        if start < 0 and end < 0 and start > end:
            return b""
        start = max(start + length if start < 0 else start, 0)
        end = max(end + length if end < 0 else end, 0)
    return db.string_part(args[1], start, end + 1)


@command(
    "SETRANGE",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    access="RW update",
    reads=STRING_LENGTH,
    group="string",
    since="2.2.0",
    summary="Overwrite bytes of a string at an offset",
    complexity="O(1) for a short value, otherwise O(M) for its M bytes",
    syntax="key offset:integer value",
)
def setrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key, offset, part = args[1], integer(args[2]), args[3]
    if offset < 0:
        raise errors.offset_out_of_range()
    if not part:
        return db.string_length(key) or 0
    if offset + len(part) > ctx.value_bytes_max:
        db.string_length(key)  # WRONGTYPE takes precedence
        raise errors.string_too_long()
    require_length(db, key, offset + len(part))
    length = db.write_part(key, offset, part)
    db.notify(STRING, b"setrange", key)
    return length


class _Options(NamedTuple):
    """The options of LCS."""

    length: bool = False
    indexes: bool = False
    with_match_length: bool = False
    match_length_min: int = 0


def _lcs_options(args: list[bytes]) -> _Options:
    """Parses the options of LCS. Raises RespError."""
    options = _Options()
    words = iter(args[3:])
    for word in words:
        match word.upper():
            case b"IDX":
                options = options._replace(indexes=True)
            case b"LEN":
                options = options._replace(length=True)
            case b"WITHMATCHLEN":
                options = options._replace(with_match_length=True)
            case b"MINMATCHLEN":
                number = next(words, None)
                if number is None:
                    raise errors.syntax()
                options = options._replace(match_length_min=integer(number))
            case _:
                raise errors.syntax()
    if options.length and options.indexes:
        raise errors.generic("If you want both the length and indexes, please just use IDX.")
    return options


def _lcs_string(db: Db, key: bytes) -> bytes:
    try:
        return db.string(key) or b""
    except RespError:
        raise errors.generic("The specified keys must contain string values") from None


@command(
    "LCS",
    arity=-3,
    flags="readonly",
    keys=(1, 2, 1),
    access="RO access",
    group="string",
    since="7.0.0",
    summary="Find the longest common subsequence of two strings",
    complexity="O(N*M) for strings of N and M bytes",
    syntax="key1:key key2:key [LEN] [IDX] [MINMATCHLEN len:integer] [WITHMATCHLEN]",
)
def lcs(db: Db, args: list[bytes], ctx: Context) -> Reply:
    first, second = _lcs_string(db, args[1]), _lcs_string(db, args[2])
    options = _lcs_options(args)
    if (len(first) + 1) * (len(second) + 1) * _CELL_BYTES > ctx.value_bytes_max:
        raise errors.generic("Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
    if options.length:
        return length(first, second)
    found = matches(first, second)
    if not options.indexes:
        return b"".join(first[match.first : match.first + match.length] for match in reversed(found))
    rows = [_row(match, options) for match in found if match.length >= options.match_length_min]
    return {b"matches": rows, b"len": sum(match.length for match in found)}


def _row(match: Match, options: _Options) -> Reply:
    ranges: list[Reply] = [[start, start + match.length - 1] for start in (match.first, match.second)]
    return [*ranges, match.length] if options.with_match_length else ranges
