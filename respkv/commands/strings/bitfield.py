"""BITFIELD and BITFIELD_RO: integers of 1 to 64 bits at any offset in a string, with a choice of overflow handling.

The arithmetic matches Redis 7.0 in its edge cases: how an unsigned field treats a negative number, and to which bound a
number saturates when it is far out of range.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from respkv.commands.core.args import integer, integer_or_error, wrap64
from respkv.commands.core.context import Context
from respkv.commands.core.reads import StringParts
from respkv.commands.core.table import command
from respkv.commands.strings.bits import bit_offset, require_length
from respkv.keyspace.db import Db
from respkv.keyspace.events import STRING
from respkv.keyspace.suspension import checked
from respkv.keyspace.values import VALUE_BYTES_MAX
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError

_BAD_TYPE: Final = "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
_SPAN_BYTES: Final = 9  # the number of bytes that a 64-bit field can span
_ARGUMENTS: Final = {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}

Overflow = Literal[b"WRAP", b"SAT", b"FAIL"]


class _Field(NamedTuple):
    """The bit offset, width and signedness of a field."""

    offset: int
    width: int
    signed: bool

    def read(self, data: bytes | bytearray) -> int:
        """Returns the field's value. Bits beyond the end of `data` are zero."""
        byte = self.offset >> 3
        bits = int.from_bytes(data[byte : byte + _SPAN_BYTES].ljust(_SPAN_BYTES, b"\0"), "big")
        return self.truncate(bits >> (_SPAN_BYTES * 8 - (self.offset & 7) - self.width))

    def truncate(self, value: int) -> int:
        """Truncates `value` to the field's width, with sign extension if the field is signed."""
        value &= (1 << self.width) - 1
        return value - (1 << self.width) if self.signed and value >> (self.width - 1) else value

    def write(self, data: bytearray, value: int) -> None:
        """Sets the field. `data` must be long enough to contain it."""
        first, last = self.offset >> 3, (self.offset + self.width - 1) >> 3
        shift = (last - first + 1) * 8 - (self.offset & 7) - self.width
        mask = (1 << self.width) - 1
        bits = int.from_bytes(data[first : last + 1], "big") & ~(mask << shift) | (value & mask) << shift
        data[first : last + 1] = bits.to_bytes(last - first + 1, "big")

    def overflow(self, value: int, increment: int) -> int:
        """Returns 1 if `value + increment` overflows the field, -1 if it underflows, and 0 if it fits."""
        if not self.signed:
            if value > (1 << self.width) - 1 or 0 < increment > (1 << self.width) - 1 - value:
                return 1
            return -1 if increment < 0 and increment < -value else 0
        maximum = (1 << (self.width - 1)) - 1
        minimum = -maximum - 1
        narrow = self.width != 64
        up, down = wrap64(maximum - value), wrap64(minimum - value)
        if value > maximum or (narrow and increment > up) or (value >= 0 and 0 < increment > up):
            return 1
        if value < minimum or (narrow and increment < down) or (value < 0 and 0 > increment < down):
            return -1
        return 0

    def limit(self, side: int) -> int:
        """Returns the field's maximum value if `side` is positive, otherwise its minimum."""
        if not self.signed:
            return (1 << self.width) - 1 if side > 0 else 0
        return (1 << (self.width - 1)) - 1 if side > 0 else -(1 << (self.width - 1))


class _Operation(NamedTuple):
    name: bytes
    field: _Field
    value: int
    overflow: Overflow


def _parse(args: list[bytes], value_bytes_max: int) -> list[_Operation]:
    """Parses the operations of BITFIELD. Raises RespError."""
    found: list[_Operation] = []
    overflow: Overflow = b"WRAP"
    at = 2
    while at < len(args):
        name = args[at].upper()
        count = _ARGUMENTS.get(name, len(args))
        if at + count >= len(args):
            raise errors.syntax()
        if name == b"OVERFLOW":
            overflow = _overflow(args[at + 1])
        else:
            signed, width = _type(args[at + 1])
            field = _Field(bit_offset(args[at + 2], value_bytes_max, width), width, signed)
            found.append(_Operation(name, field, 0 if name == b"GET" else integer(args[at + 3]), overflow))
        at += 1 + count
    return found


def _byte_offsets(args: list[bytes]) -> list[int]:
    return [operation.field.offset >> 3 for operation in _parse(args, VALUE_BYTES_MAX)]


def _overflow(word: bytes) -> Overflow:
    match word.upper():
        case b"WRAP":
            return b"WRAP"
        case b"SAT":
            return b"SAT"
        case b"FAIL":
            return b"FAIL"
    raise errors.generic("Invalid OVERFLOW type specified")


def _type(text: bytes) -> tuple[bool, int]:
    """Parses a type such as `i16` into its signedness and width in bits. Raises RespError."""
    signed = text.startswith(b"i")
    if not signed and not text.startswith(b"u"):
        raise errors.generic(_BAD_TYPE)
    width = integer_or_error(text[1:].partition(b"\0")[0], _BAD_TYPE)
    if not 1 <= width <= (64 if signed else 63):
        raise errors.generic(_BAD_TYPE)
    return signed, width


def _change(operation: _Operation, data: bytearray) -> int | None:
    """Applies a SET or INCRBY operation to `data`. Returns its reply, or None if OVERFLOW FAIL prevented the change."""
    field, number = operation.field, operation.value
    old = field.read(data)
    if operation.name == b"SET":
        base, increment = (number if field.signed else number & (1 << 64) - 1), 0
    else:
        base, increment = old, number
    side = field.overflow(base, increment)
    if side and operation.overflow == b"FAIL":
        return None
    new = field.limit(side) if side and operation.overflow == b"SAT" else field.truncate(base + increment)
    field.write(data, new)
    return old if operation.name == b"SET" else new


@command(
    "BITFIELD",
    arity=-2,
    flags="write denyoom",
    keys=(1, 1, 1),
    access="RW access update variable_flags",
    key_notes="`GET` only reads, `SET` and `INCRBY` write",
    reads=StringParts(_byte_offsets),
    group="bitmap",
    since="3.2.0",
    summary="Read and change integers of any width within a string",
    complexity="O(1) for each operation",
    syntax="key "
    "[operation: GET (encoding_offset: encoding offset:integer) | "
    "(write: [OVERFLOW (wrap_sat_fail: WRAP | SAT | FAIL)] "
    "(write_operation: SET (encoding_offset_value: encoding offset:integer value:integer) | "
    "INCRBY (encoding_offset_increment: encoding offset:integer increment:integer)))]...",
)
def bitfield(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key, operations = args[1], _parse(args, ctx.value_bytes_max)
    db.string_length(key)  # checks the type
    last_bit = max((each.field.offset for each in operations if each.name != b"GET"), default=0)
    require_length(db, key, last_bit >> 3)
    replies: list[int | None] = []
    is_written = has_changed = False
    for operation in checked(operations, db.suspender.check):  # two fields may be far apart in a large string
        (offset, width, _), is_read = operation.field, operation.name == b"GET"
        start, end = offset >> 3, (offset + width + 7) >> 3
        old = db.string_part(key, start, end)
        field = operation.field._replace(offset=offset & 7)
        data = bytearray(old if is_read else old.ljust(end - start, b"\0"))
        replies.append(field.read(data) if is_read else _change(operation._replace(field=field), data))
        has_changed = has_changed or not (is_read or replies[-1] is None)
        if data != old:  # as in Redis, the string grows even if the operation failed
            db.write_part(key, start, bytes(data))
            is_written = True
    if is_written and has_changed:
        db.notify(STRING, b"setbit", key)
    return replies


@command(
    "BITFIELD_RO",
    arity=-2,
    flags="readonly fast",
    keys=(1, 1, 1),
    access="RO access",
    reads=StringParts(_byte_offsets),
    group="bitmap",
    since="6.0.0",
    complexity="O(1) for each operation",
    summary="Read integers of any width within a string",
    syntax="key [GET (encoding_offset: encoding offset:integer)]...",
)
def bitfield_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    operations = _parse(args, ctx.value_bytes_max)
    if any(operation.name != b"GET" for operation in operations):
        raise RespError("ERR BITFIELD_RO only supports the GET subcommand")
    return bitfield(db, args, ctx)
