"""Finds out from a compiled Lua 5.1 chunk whether it can call a function with many arguments.

A call into Python copies every string argument, so a long argument list can exhaust memory. A Lua debug hook checks the
size of the arguments, but slows down every call. While the Lua heap is small, only chunks that can build long lists
need it. The hook is installed by the prelude.

An argument list is a fixed prefix, optionally followed by an *open list*: `...` or all results of a call. A script can
make an open list longer in three ways: by passing it to a vararg function, by returning it after other values, or by
passing it through a built-in function that returns its arguments. This module detects the first two, and long prefixes.
The prelude checks the built-in functions at run time.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

FEW_ARGUMENTS: Final = 32
"""While the Lua heap is small, this many arguments cannot be too large to copy to Python, so they need no check."""

_CALL, _TAILCALL, _RETURN, _VARARG = 28, 29, 30, 37  # opcodes
_BOOLEAN, _NUMBER, _STRING = 1, 3, 4  # types of constants
_HEADER_BYTES: Final = 12
_PROTOTYPE_HEADER_BYTES: Final = 12  # two line numbers and four one-byte counts


class _Dump:
    """Reads the bytecode that Lua's `string.dump` returns, which uses the native byte order and type sizes."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = _HEADER_BYTES

    def functions(self) -> Iterator[tuple[int, ...]]:
        """Yields the instructions of the next function, and of the functions nested in it."""
        self._skip_string()  # the source name
        self._skip(_PROTOTYPE_HEADER_BYTES)
        yield self._read(f"{self._count()}I")
        for _ in range(self._count()):
            (kind,) = self._read("B")
            if kind == _STRING:
                self._skip_string()
            else:
                self._skip({_BOOLEAN: 1, _NUMBER: 8}.get(kind, 0))
        for _ in range(self._count()):
            yield from self.functions()
        self._skip(4 * self._count())  # line numbers
        for _ in range(self._count()):  # local variables, each with a range of instructions
            self._skip_string()
            self._skip(8)
        for _ in range(self._count()):  # upvalue names
            self._skip_string()

    def _read(self, layout: str) -> tuple[int, ...]:
        size = struct.calcsize(layout)
        self._offset += size
        return struct.unpack(layout, self._data[self._offset - size : self._offset])

    def _count(self) -> int:
        return self._read("i")[0]

    def _skip(self, size: int) -> None:
        self._offset += size

    def _skip_string(self) -> None:
        self._skip(self._read("N")[0])


def _register(instruction: int) -> int:
    """Returns operand A of a Lua VM instruction: the register of the called function, or of the first value."""
    return instruction >> 6 & 0xFF


def _builds_long_list(previous: int, instruction: int) -> bool:
    """Whether `instruction` can create a list of more than `FEW_ARGUMENTS` arguments or results.

    `previous` is the instruction before it, which produces its open list, if it has one.
    """
    opcode, operand = instruction & 0x3F, instruction >> 23  # operand B: the number of values plus 1, or 0 if open
    if opcode == _VARARG:
        return operand == 0
    if opcode not in (_CALL, _TAILCALL, _RETURN):
        return False
    if operand:
        return operand - 1 > FEW_ARGUMENTS
    prefix = _register(previous) - _register(instruction)
    return prefix > (0 if opcode == _RETURN else FEW_ARGUMENTS)


def can_pass_many_arguments(dump: bytes) -> bool:
    """Whether a chunk can build a list of more than `FEW_ARGUMENTS` values without the help of built-in functions.

    `dump` is the chunk's bytecode, as `string.dump` returns it.
    """
    return any(_builds_long_list(*pair) for code in _Dump(dump).functions() for pair in pairwise((0, *code)))
