"""The scans, random members and intersections that hashes, sets and sorted sets share.

The members of a hash are its fields.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from respkv.commands.core.args import INT_MAX, integer, integer_between, scan_cursor
from respkv.commands.core.context import Context
from respkv.commands.core.glob import key_filter
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.values import Mapping
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import CHUNK_ITEMS
from respkv.replies import errors
from respkv.replies.reply import Pairs, Reply
from respkv.replies.reply_limit import Meter

REPEATED_MAX: Final = 1 << 20
"""The maximum number of members that SRANDMEMBER, HRANDFIELD or ZRANDMEMBER returns for a negative count."""
_COUNT: Final = 10
_STEP_MIN: Final = 16  # smaller steps would slow down an intersection with few matches
_WITHOUT: Final = {HashValue: b"NOVALUES", SortedSetValue: b"NOSCORES"}


@dataclass(slots=True)
class ScanOptions:
    """The options that follow the cursor of a scan command."""

    count: int = _COUNT
    pattern: bytes | None = None
    type_name: str | None = None
    with_values: bool = True


def scan_options(args: list[bytes], start: int, *, of_keys: bool = False, without: bytes = b"") -> ScanOptions:
    """Parses COUNT, MATCH and, with `of_keys` (for SCAN), TYPE from `args[start:]`. Raises RespError.

    `without` is the option that omits the values, such as NOVALUES.
    """
    options = ScanOptions()
    words = iter(args[start:])
    for word in words:
        option = word.upper()
        if without and option == without:
            options.with_values = False
            continue
        value = next(words, None)
        if value is None:
            raise errors.syntax()
        if option == b"COUNT":
            options.count = integer(value)
            if options.count < 1:
                raise errors.syntax()
        elif option == b"MATCH":
            options.pattern = value
        elif option == b"TYPE" and of_keys:
            options.type_name = value.decode("latin-1").lower()
        else:
            raise errors.syntax()
    return options


def scan_members(db: Db, kind: type[Mapping], args: list[bytes]) -> tuple[bytes, list[bytes], list[Any]]:
    """Implements HSCAN, SSCAN and ZSCAN. Returns the next cursor, the members, and their values or scores.

    The last list is empty for a set, and if the options omit it.
    """
    cursor = scan_cursor(args[2])
    value = db.collection(kind, args[1])
    if value is None:
        return b"0", [], []
    options = scan_options(args, 3, without=_WITHOUT.get(kind, b""))
    select = iter if options.pattern is None else key_filter(options.pattern)
    with_values = options.with_values and kind in _WITHOUT
    next_cursor, members, values = value.listed_scan(cursor, options.count, select, with_values=with_values)
    return b"%d" % next_cursor, members, values


def random_members(db: Db, kind: type[Mapping], args: list[bytes], ctx: Context, option: bytes = b"") -> Reply:
    """Implements HRANDFIELD, SRANDMEMBER and ZRANDMEMBER. `option` is the keyword that adds values or scores."""
    if len(args) == 2:
        value = db.collection(kind, args[1])
        return None if value is None else value.pick(ctx.rng)
    count = integer_between(args[2], -INT_MAX, INT_MAX)
    with_values = len(args) == 4 and args[3].upper() == option
    if len(args) > 3 and not with_values:
        raise errors.syntax()
    if with_values and abs(count) > INT_MAX // 2:
        raise errors.out_of_range()
    value = db.collection(kind, args[1])
    if value is None or count == 0:
        return []
    if count < -REPEATED_MAX:
        raise errors.out_of_range()
    found = value.pick_several(count, ctx.rng) if count > 0 else value.pick_repeatedly(-count, ctx.rng)
    if not with_values:
        return found
    values = map(value.get, found)
    return Pairs.of_columns(found, Meter(db.tunables).collect(values) if kind is HashValue else list(values))


def common_members(values: Sequence[Mapping | None], step: int = CHUNK_ITEMS) -> Iterable[list[bytes]]:
    """The members that all `values` have, in lists; the first has at most `step`. None stands for a missing key."""
    found = [value for value in values if value is not None]
    if len(found) < len(values):
        return ()
    smallest, *others = sorted({value.key: value for value in found}.values(), key=len)
    return smallest.intersection(others, step)


def count_common(values: Sequence[Mapping | None], limit: int) -> int:
    """Implements SINTERCARD and ZINTERCARD. A `limit` of 0 means no limit."""
    count = 0
    for members in common_members(values, max(limit, _STEP_MIN) if 0 < limit < CHUNK_ITEMS else CHUNK_ITEMS):
        count += len(members)
        if 0 < limit <= count:
            return limit
    return count
