"""The bitmap commands SETBIT, GETBIT, BITCOUNT, BITPOS and BITOP. Bit 0 is the highest bit of the first byte.

Large strings are processed in chunks of `_CHUNK_BYTES`, as big integers or with `bytes` methods. BITCOUNT of 100 MB
takes about 0.2 s and BITOP of two such strings 0.4 s, whereas a loop over bytes would block the node for many seconds.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from functools import partial, reduce
from typing import Final

from respkv.commands.core.args import integer, integer_or_error, wrap64
from respkv.commands.core.context import Context
from respkv.commands.core.reads import STRING_LENGTH, StringParts
from respkv.commands.core.table import KeySpec, command
from respkv.fileio.checksum import adler32
from respkv.keyspace.changes import require_room, room_bytes
from respkv.keyspace.db import Db
from respkv.keyspace.events import GENERIC, STRING
from respkv.keyspace.suspension import Check
from respkv.keyspace.values import VALUE_BYTES_MAX
from respkv.replies import errors
from respkv.replies.reply import Reply

_CHUNK_BYTES: Final = 1 << 18
_READ_BYTES: Final = 4 << 20
_SUMMED_BYTES: Final = 8000  # they have fewer bits than 65,521, the modulus of Adler-32
_BIT_COUNTS: Final = bytes(byte.bit_count() for byte in range(256))
_NOT: Final = bytes(255 - byte for byte in range(256))
_BIT_OPERATIONS: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"AND": operator.and_,
    b"OR": operator.or_,
    b"XOR": operator.xor,
}
# Operations between the first string and the OR of all others.
_AGAINST_OTHERS: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"DIFF": lambda first, others: first & ~others,
    b"DIFF1": lambda first, others: ~first & others,
    b"ANDOR": operator.and_,
}
_BAD_OFFSET: Final = "bit offset is not an integer or out of range"
_BAD_BIT: Final = "bit is not an integer or out of range"
_ONE_BIT: Final = StringParts(lambda args: [bit_offset(args[2], VALUE_BYTES_MAX) >> 3])

_bitmap_read = partial(command, flags="readonly", keys=(1, 1, 1), access="RO access", group="bitmap")


def require_length(db: Db, key: bytes, length: int) -> None:
    """Raises RespError if the entry has no room to pad the string `key` to `length` bytes."""
    if length > room_bytes(db.batch, db.tunables):
        require_room(length - (db.string_length(key) or 0), db.batch, db.tunables)


def bit_offset(text: bytes, value_bytes_max: int, width: int = 0) -> int:
    """Parses a bit offset, which must lie within the maximum string size. Raises RespError.

    If the `width` of a BITFIELD field is given, `#n` means n times `width`.
    """
    counts_fields = width > 0 and text.startswith(b"#")
    offset = integer_or_error(text[1:] if counts_fields else text, _BAD_OFFSET)
    if counts_fields:
        offset = wrap64(offset * width)
    if offset < 0 or offset >> 3 >= value_bytes_max:
        raise errors.generic(_BAD_OFFSET)
    return offset


def _bit(db: Db, key: bytes, offset: int) -> int:
    byte = db.string_part(key, offset >> 3, (offset >> 3) + 1)
    return byte[0] >> (7 - (offset & 7)) & 1 if byte else 0


@command(
    "SETBIT",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    access="RW access update",
    reads=_ONE_BIT,
    group="bitmap",
    since="2.2.0",
    summary="Set one bit of a string",
    syntax="key offset:integer value:integer",
)
def setbit(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    offset = bit_offset(args[2], ctx.value_bytes_max)
    target_bit = integer_or_error(args[3], _BAD_BIT)
    if target_bit not in (0, 1):
        raise errors.generic(_BAD_BIT)
    require_length(db, key, (offset >> 3) + 1)
    previous = db.set_bit(key, offset, target_bit)
    if previous != target_bit:
        db.notify(STRING, b"setbit", key)
    return previous or 0


@_bitmap_read(
    "GETBIT",
    arity=3,
    flags="readonly fast",
    reads=_ONE_BIT,
    since="2.2.0",
    summary="Read one bit of a string",
    syntax="key offset:integer",
)
def getbit(db: Db, args: list[bytes], ctx: Context) -> Reply:
    offset = bit_offset(args[2], ctx.value_bytes_max)
    return _bit(db, args[1], offset)


# --- counting and finding ---


def popcount(data: bytes, check: Check = lambda: None) -> int:
    """Returns the number of set bits in `data`."""
    if len(data) <= _SUMMED_BYTES:
        return int.from_bytes(data, "little").bit_count()
    count = 0
    for start in range(0, len(data), _CHUNK_BYTES):
        counts = memoryview(data[start : start + _CHUNK_BYTES].translate(_BIT_COUNTS))
        # The low half of an Adler-32 is the sum of the bytes. This is twice as fast as a big integer.
        count += sum(
            adler32(counts[at : at + _SUMMED_BYTES], 0) & 0xFFFF for at in range(0, len(counts), _SUMMED_BYTES)
        )
        check()
    return count


def _is_bits(unit: bytes) -> bool:
    """Parses BIT or BYTE, and returns whether it is BIT. Raises RespError."""
    if unit.upper() not in (b"BIT", b"BYTE"):
        raise errors.syntax()
    return unit.upper() == b"BIT"


def _clamp(start: int, end: int, total: int) -> tuple[int, int]:
    """Clamps an inclusive range to `total` items as Redis does. Negative indexes count from the end."""
    start = max(start + total if start < 0 else start, 0)
    end = max(end + total if end < 0 else end, 0)
    return start, min(end, total - 1)


@_bitmap_read(
    "BITCOUNT",
    arity=-2,
    reads=STRING_LENGTH,
    since="2.6.0",
    summary="Count the set bits of a string",
    complexity="O(N) for N bytes",
    syntax="key [index: start:integer end:integer [index_unit: BYTE | BIT]@7.0.0]",
    history=("7.0.0 Accepts `BYTE` and `BIT`",),
)
def bitcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    length = db.string_length(key)
    if length is None:
        return 0
    if len(args) not in (2, 4, 5):
        raise errors.syntax()
    start, end = (integer(args[2]), integer(args[3])) if len(args) > 2 else (0, -1)
    if start < 0 and end < 0 and start > end:
        return 0
    in_bits = len(args) == 5 and _is_bits(args[4])
    start, end = _clamp(start, end, length * 8 if in_bits else length)
    if start > end:
        return 0
    first, stop = (start >> 3, (end >> 3) + 1) if in_bits else (start, end + 1)
    count, part, at = 0, b"", first
    while at < stop:
        # Small reads stay in the CPU cache and cause no page faults, but large ones need fewer fetches.
        size = _READ_BYTES if db.fetcher.is_cold else _CHUNK_BYTES - at % _CHUNK_BYTES
        part = db.string_part(key, at, min(at + size, stop))
        count += popcount(part, db.suspender.check)
        if in_bits and at == first:
            count -= (part[0] >> (8 - (start & 7))).bit_count()
        at += size
    return count - (part[-1] & (0x7F >> (end & 7))).bit_count() if in_bits else count


@_bitmap_read(
    "BITPOS",
    arity=-3,
    reads=STRING_LENGTH,
    since="2.8.7",
    summary="Find the first set or clear bit of a string",
    complexity="O(N) for N bytes",
    syntax="key bit:integer [index: start:integer [end_index: end:integer [index_unit: BYTE | BIT]@7.0.0]]",
    history=("7.0.0 Accepts `BYTE` and `BIT`",),
)
def bitpos(db: Db, args: list[bytes], ctx: Context) -> Reply:
    target_bit = integer(args[2])
    if target_bit not in (0, 1):
        raise errors.generic("The bit argument must be 1 or 0.")
    length = db.string_length(args[1])
    if length is None:
        return -1 if target_bit else 0
    start, end = _bit_range(args, length)
    if start > end:
        return -1
    found = _find_bit(partial(db.string_part, args[1]), target_bit, start, end, db.suspender.check)
    if found < 0 and not target_bit and len(args) <= 4:
        return end + 1  # without an explicit end, the string is treated as padded with zeros
    return found


def _bit_range(args: list[bytes], size: int) -> tuple[int, int]:
    """Parses BITPOS's range into inclusive bit offsets.

    `size` is the string's length in bytes. The range is empty if start exceeds end. Raises RespError.
    """
    if len(args) == 3:
        return 0, size * 8 - 1
    if len(args) > 6:
        raise errors.syntax()
    start = integer(args[3])
    in_bits = len(args) == 6 and _is_bits(args[5])
    end = integer(args[4]) if len(args) >= 5 else size - 1
    start, end = _clamp(start, end, size * 8 if in_bits else size)
    return (start, end) if in_bits or start > end else (start * 8, end * 8 + 7)


def _find_bit(read: Callable[[int, int], bytes], target_bit: int, start: int, end: int, check: Check) -> int:
    """Returns the offset of the first bit from `start` to `end` that equals `target_bit`, or -1.

    Both bounds are inclusive bit offsets. `read(a, b)` returns bytes `a:b` of the string.
    """
    skipped = b"\0" if target_bit else b"\xff"
    first, last = start >> 3, end >> 3
    head = read(first, first + 1)[0] ^ skipped[0]  # matching bits are now 1
    head &= 0xFF >> (start & 7)
    if head:
        found = first * 8 + 8 - head.bit_length()
        return found if found <= end else -1
    for at in range(first + 1, last + 1, _CHUNK_BYTES):
        rest = read(at, min(at + _CHUNK_BYTES, last + 1))
        if (offset := _skip(rest, skipped)) < len(rest):
            found = (at + offset) * 8 + 8 - (rest[offset] ^ skipped[0]).bit_length()
            return found if found <= end else -1
        check()
    return -1


def _skip(data: bytes, byte: bytes) -> int:
    """Returns the number of leading bytes of `data` that equal `byte`. It compares blocks, because `lstrip` is slow."""
    at = 0
    for size in (4096, 64, 1):
        block = byte * size
        while data.startswith(block, at):
            at += size
    return at


# --- combining ---


@command(
    "BITOP",
    arity=-4,
    flags="write denyoom",
    keys=(2, -1, 1),
    group="bitmap",
    since="2.6.0",
    key_specs=(KeySpec(2, 0, 1, ("OW", "update")), KeySpec(3, -1, 1, ("RO", "access"))),
    summary="Combine strings bit by bit",
    complexity="O(N) for N bytes",
    syntax="(operation: AND | OR | XOR | NOT | DIFF@8.2.0 | DIFF1@8.2.0 | ANDOR@8.2.0 | ONE@8.2.0) "
    "destkey:key key#1...",
    history=("8.2.0 Accepts `DIFF`, `DIFF1`, `ANDOR` and `ONE`",),
)
def bitop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    name, target, sources = args[1].upper(), args[2], args[3:]
    combine = _combiner(name, len(sources))
    strings = {key: db.string(key) or b"" for key in dict.fromkeys(sources)}
    values = [strings[key] for key in sources]
    size = max(map(len, values))
    if not size:
        if db.delete(target):
            db.notify(GENERIC, b"del", target)
        return 0
    result = values[0].translate(_NOT) if combine is None else _combine(combine, values, size, db.suspender.check)
    db.set_string(target, result, raw=True)
    db.notify(STRING, b"set", target)
    return size


def _combiner(name: bytes, sources: int) -> Callable[[Iterable[int]], int] | None:
    """Returns the function that combines the operands of a BITOP operation, or None for NOT. Raises RespError."""
    if name == b"NOT":
        if sources != 1:
            raise errors.generic("BITOP NOT must be called with a single source key.")
        return None
    if name in _BIT_OPERATIONS:
        return partial(reduce, _BIT_OPERATIONS[name])
    if name == b"ONE":
        return _exactly_one
    if name not in _AGAINST_OTHERS:
        raise errors.syntax()
    if sources < 2:
        raise errors.generic(f"BITOP {name.decode()} must be called with at least two source keys.")
    return partial(_against_others, _AGAINST_OTHERS[name])


def _against_others(operation: Callable[[int, int], int], numbers: Iterable[int]) -> int:
    rest = iter(numbers)
    return operation(next(rest), reduce(operator.or_, rest))


def _exactly_one(numbers: Iterable[int]) -> int:
    """Returns the bits that are set in exactly one of `numbers`."""
    once = more = 0
    for number in numbers:
        more |= once & number
        once |= number
    return once & ~more


def _combine(combine: Callable[[Iterable[int]], int], values: list[bytes], size: int, check: Check) -> bytes:
    """Applies the BITOP operation `combine` to `values`, each padded with zeros to `size` bytes."""
    parts = []
    for start in range(0, size, _CHUNK_BYTES):
        end = min(start + _CHUNK_BYTES, size)
        parts.append(combine(_numbers(values, start, end, check)).to_bytes(end - start, "little"))
    return b"".join(parts)


def _numbers(values: list[bytes], start: int, end: int, check: Check) -> Iterable[int]:
    """Yields bytes `start:end` of each string as a little-endian integer. `check` may yield to the event loop."""
    for value in values:
        check()
        yield int.from_bytes(value[start:end], "little")
