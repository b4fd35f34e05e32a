"""The framing of a Redis module's data in the RDB format: a module ID, fields, and the opcode 0.

The module ID is a 64-bit length. It holds the name of the module type as nine 6-bit characters, followed by a 10-bit
*encoding version*. A field is an opcode and a value:

| opcode | value                                                         |
| ------ | ------------------------------------------------------------- |
| 1, 2   | a length; Redis writes 2 also for a signed (two's complement) |
| 3, 4   | f32 or f64, little endian                                     |
| 5      | a string                                                      |
"""

from __future__ import annotations

import struct
from typing import Final

from respkv.keyspace.rdb.strings import BadFormat, Reader

CODE: Final = 7
END, SIGNED, UNSIGNED, FLOAT, DOUBLE, STRING = range(6)
VERSION_MASK: Final = 1023

_ALPHABET: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_SHIFTS: Final = range(58, 9, -6)


class BadModuleValue(BadFormat):
    """A value of a supported module type is invalid, exceeds a limit, or has an unknown encoding version. The message
    says which."""


def id_of(type_name: str, version: int) -> int:
    return version + sum(_ALPHABET.index(letter) << shift for letter, shift in zip(type_name, _SHIFTS, strict=True))


def name_of(module_id: int) -> str:
    return "".join(_ALPHABET[module_id >> shift & 63] for shift in _SHIFTS)


def field(source: Reader, opcode: int) -> Reader:
    """Reads an opcode, which must be `opcode`, and returns `source` for reading the value."""
    if source.length() != opcode:
        raise BadFormat
    return source


def values(source: Reader) -> list[int | float | bytes]:
    """Reads the fields that follow a module ID, which `skip` must have accepted."""
    found: list[int | float | bytes] = []
    while (opcode := source.length()) != END:
        if opcode in (FLOAT, DOUBLE):
            found += struct.unpack("<f", source.take(4)) if opcode == FLOAT else struct.unpack("<d", source.take(8))
        else:
            found.append(source.string() if opcode == STRING else source.length())
    return found


def skip(source: Reader) -> str:
    """Skips a module's value or metadata, and returns the name of its module type."""
    module_id = source.length()
    while (opcode := source.length()) != END:
        if opcode in (SIGNED, UNSIGNED):
            source.length()
        elif opcode == STRING:
            source.skip_strings(1)
        elif opcode in (FLOAT, DOUBLE):
            source.skip(4 if opcode == FLOAT else 8)
        else:
            raise BadFormat
    return name_of(module_id)
