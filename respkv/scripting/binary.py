"""The Lua libraries `struct` and `bit`, and the number codec of `cmsgpack`, written in Python.

Lua 5.1 lacks the bitwise operators that they need. The functions take Lua values as lupa converts them (a string is
`bytes`), and raise `LuaError` with the messages of Redis's libraries. A `name` parameter is the name of the Lua
function, for those messages.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterator
from functools import partial
from operator import and_, or_, xor
from typing import Any, Final

from respkv.scripting.memory import OutOfMemory
from respkv.scripting.values import LuaError, integer_of, number_of, text_of

_INT_MAX: Final = (1 << 31) - 1
_WORD: Final = (1 << 32) - 1
_LONG: Final = (1 << 64) - 1
_INTEGER_BYTES_MAX: Final = 32
_ALIGN_MAX: Final = 8
_FORMAT_BYTES_MAX: Final = 64 << 10  # a format is interpreted without interruption
_ROUNDING_BIAS: Final = float(2**52 + 2**51)

# --- bit: 32-bit operations with signed results


def _bits(name: str, args: tuple[Any, ...], at: int) -> int:
    """Converts `args[at]` to an unsigned 32-bit integer as LuaBitOp, Redis's `bit` library, does.

    The result is the low 32 bits of the double after adding `_ROUNDING_BIAS`. Below 2**51 that is the rounded number
    modulo 2**32. Larger numbers lose low bits, and scripts rely on getting the same result as in Redis.
    """
    return int.from_bytes(struct.pack("<d", number_of(name, args, at) + _ROUNDING_BIAS)[:4], "little")


def _signed(bits: int) -> int:
    bits &= _WORD
    return bits - (1 << 32) if bits >> 31 else bits


def _fold(name: str, operator: Callable[[int, int], int]) -> Callable[..., int]:
    def function(*args: Any) -> int:
        bits = _bits(name, args, 0)
        for at in range(1, len(args)):
            bits = operator(bits, _bits(name, args, at))
        return _signed(bits)

    return function


def _shift(name: str, operator: Callable[[int, int], int]) -> Callable[..., int]:
    return lambda *args: _signed(operator(_bits(name, args, 0), _bits(name, args, 1) & 31))


def _tohex(*args: Any) -> bytes:
    digits = _signed(_bits("tohex", args, 1)) if len(args) > 1 else 8
    text = b"%08x" % _bits("tohex", args, 0)
    return (text.upper() if digits < 0 else text)[8 - min(abs(digits), 8) :]


BIT: Final[dict[bytes, Callable[..., Any]]] = {
    b"tobit": lambda *args: _signed(_bits("tobit", args, 0)),
    b"bnot": lambda *args: _signed(~_bits("bnot", args, 0)),
    b"band": _fold("band", and_),
    b"bor": _fold("bor", or_),
    b"bxor": _fold("bxor", xor),
    b"lshift": _shift("lshift", lambda bits, by: bits << by),
    b"rshift": _shift("rshift", lambda bits, by: bits >> by),
    b"arshift": _shift("arshift", lambda bits, by: _signed(bits) >> by),
    b"rol": _shift("rol", lambda bits, by: bits << by | bits >> (32 - by)),
    b"ror": _shift("ror", lambda bits, by: bits << (32 - by) | bits >> by),
    b"bswap": lambda *args: _signed(int.from_bytes(_bits("bswap", args, 0).to_bytes(4, "little"))),
    b"tohex": _tohex,
}

# --- struct

_OPTION: Final = re.compile(rb"([ciI!])(\d*)|(.)", re.DOTALL)
_SIZES: Final = {b"b": 1, b"B": 1, b"h": 2, b"H": 2, b"l": 8, b"L": 8, b"T": 8, b"f": 4, b"d": 8, b"x": 1, b"s": 0}
_INTEGERS: Final = frozenset((b"b", b"B", b"h", b"H", b"l", b"L", b"T", b"i", b"I"))


def _fields(name: str, layout: bytes) -> Iterator[tuple[bytes, int, int, str]]:
    """Parses the struct format `layout`. Yields each field's format letter, size, maximum alignment and byte order."""
    if len(layout) > _FORMAT_BYTES_MAX:
        raise LuaError(f"bad argument #1 to '{name}' (format is longer than {_FORMAT_BYTES_MAX} bytes)")
    align, order = 1, "<"
    for match in _OPTION.finditer(layout):
        option = match[1] or match[3]
        number = int(match[2]) if match[2] else -1
        if number > _INT_MAX:
            raise LuaError("integral size overflow")
        if option in _SIZES:
            yield option, _SIZES[option], align, order
        elif option == b"c":
            yield option, 1 if number < 0 else number, align, order
        elif option in (b"i", b"I"):
            if number > _INTEGER_BYTES_MAX:
                raise LuaError(f"integral size {number} is larger than limit of {_INTEGER_BYTES_MAX}")
            yield option, 4 if number < 0 else number, align, order
        elif option == b"!":
            align = _ALIGN_MAX if number < 0 else number
            if align <= 0 or align & (align - 1):
                raise LuaError(f"alignment {align} is not a power of 2")
        elif option in (b"<", b">"):
            order = option.decode()
        elif option != b" ":
            label = option.decode("utf-8", "surrogateescape")
            raise LuaError(f"bad argument #1 to '{name}' (invalid format option '{label}')")


def _padding(at: int, option: bytes, size: int, align: int) -> int:
    if size == 0 or option == b"c":
        return 0
    size = min(size, align)
    return (size - (at & (size - 1))) & (size - 1)


def _pack(bytes_max: int, *args: Any) -> bytes:
    packed, at = bytearray(), 0
    for option, size, align, order in _fields("pack", text_of("pack", args, 0)):
        packed += bytes(_padding(len(packed), option, size, align))
        if option == b"x":
            packed += b"\0"
            continue
        at += 1
        if option in _INTEGERS:
            digits = (integer_of(number_of("pack", args, at)) & _LONG).to_bytes(_INTEGER_BYTES_MAX, "little")[:size]
            packed += digits if order == "<" else digits[::-1]
        elif option in (b"f", b"d"):
            packed += _real(order + option.decode(), number_of("pack", args, at))
        else:
            text = text_of("pack", args, at)
            if len(text) < size:
                raise LuaError(f"bad argument #{at + 2} to 'pack' (string too short)")
            if len(packed) + (size or len(text)) > bytes_max:
                raise OutOfMemory
            packed += text[:size] if size else text
            if option == b"s":
                packed += b"\0"
    return bytes(packed)


def _real(layout: str, number: float) -> bytes:
    try:
        return struct.pack(layout, number)
    except OverflowError:  # too large for single precision
        return struct.pack(layout, float("inf") if number > 0 else float("-inf"))


def _unpack(*args: Any) -> tuple[Any, ...]:
    layout, data = text_of("unpack", args, 0), text_of("unpack", args, 1)
    at = integer_of(number_of("unpack", args, 2)) - 1 if len(args) > 2 and args[2] is not None else 0
    if at < 0:
        raise LuaError("bad argument #3 to 'unpack' (offset must be 1 or greater)")
    found: list[Any] = []
    for option, width, align, order in _fields("unpack", layout):
        size = width
        at += _padding(at, option, size, align)
        if option == b"c" and size == 0:
            if not found or type(found[-1]) is bytes:
                raise LuaError("format 'c0' needs a previous size")
            size = integer_of(found.pop())
        if size < 0 or at + size > len(data):
            raise LuaError("bad argument #2 to 'unpack' (data string too short)")
        piece = data[at : at + size]
        if option in _INTEGERS:
            found.append(_integer(piece if order == ">" else piece[::-1], signed=option.islower()))
        elif option in (b"f", b"d"):
            found.append(struct.unpack(order + option.decode(), piece)[0])
        elif option == b"c":
            found.append(piece)
        elif option == b"s":
            end = data.find(b"\0", at)
            if end < 0:
                raise LuaError("unfinished string in data")
            found.append(data[at:end])
            size = end - at + 1
        at += size
    return (*found, at + 1)


def _integer(digits: bytes, *, signed: bool) -> float:
    """Decodes a big-endian integer from the last eight bytes of `digits`."""
    return float(int.from_bytes(digits[-8:], "big", signed=signed))


def _size(*args: Any) -> int:
    size = 0
    for option, width, align, _order in _fields("size", text_of("size", args, 0)):
        if width == 0 and option in (b"s", b"c"):
            label = "s" if option == b"s" else "c0"
            raise LuaError(f"bad argument #1 to 'size' (option '{label}' has no fixed size)")
        size += _padding(size, option, width, align) + width
    return size


def struct_library(bytes_max: int) -> dict[bytes, Callable[..., Any]]:
    """The functions of `struct`, which packs at most `bytes_max`."""
    return {b"pack": partial(_pack, bytes_max), b"unpack": _unpack, b"size": _size}


# --- cmsgpack numbers, by type byte

_FORMATS: Final = {
    0xCA: ">f", 0xCB: ">d", 0xCC: ">B", 0xCD: ">H", 0xCE: ">I", 0xCF: ">Q", 0xD0: ">b", 0xD1: ">h", 0xD2: ">i",
    0xD3: ">q",
}  # fmt: skip


def pack_number(number: float) -> bytes:
    """Encodes a number in its shortest MessagePack form that starts with a type byte.

    The caller, `msgpack.lua`, encodes the one-byte integers (fixint) itself.
    """
    if number == integer_of(number):
        whole = integer_of(number)
        for first in range(0xCC, 0xD0) if whole >= 0 else range(0xD0, 0xD4):
            size = struct.calcsize(_FORMATS[first])
            if -(1 << (8 * size - 1)) <= whole < 1 << 8 * size:
                return bytes((first,)) + struct.pack(_FORMATS[first], whole)
    short = _real(">f", number)
    if struct.unpack(">f", short)[0] == number:
        return b"\xca" + short
    return b"\xcb" + struct.pack(">d", number)


def unpack_number(first: int, digits: bytes) -> float:
    return float(struct.unpack(_FORMATS[first], digits)[0])
