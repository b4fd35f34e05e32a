"""Reads the arguments of the FT commands from left to right."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.text.printable import printable

_NO_ARGUMENT: Final = "Expected an argument, but none provided"


def unsupported(feature: bytes | str) -> RespError:
    """The error for a part of Redis's search that respkv does not have."""
    return errors.generic(f"{printable(feature)} is not supported by respkv")


class Words:
    """A position in a command's arguments. Every method raises a RespError that names `option` if its value is bad."""

    def __init__(self, args: Sequence[bytes], start: int = 0) -> None:
        self._args = args
        self._at = start

    def __bool__(self) -> bool:
        """Whether arguments are left."""
        return self._at < len(self._args)

    def peek(self, skipped: int = 0) -> bytes:
        """The next argument after `skipped` others, in upper case and without consuming any; empty at the end."""
        at = self._at + skipped
        return self._args[at].upper() if at < len(self._args) else b""

    def accept(self, keyword: bytes) -> bool:
        """Consumes the next argument if it is `keyword`, in any case."""
        if self.peek() != keyword:
            return False
        self._at += 1
        return True

    def take(self, option: str) -> bytes:
        if not self:
            raise errors.generic(f"Bad arguments for {option}: {_NO_ARGUMENT}")
        self._at += 1
        return self._args[self._at - 1]

    def integer(self, option: str, minimum: int = 0, maximum: int = (1 << 63) - 1) -> int:
        text = self.take(option)
        if not (len(text) <= 20 and text.removeprefix(b"-").isdigit() and minimum <= int(text) <= maximum):
            raise errors.generic(f"Bad arguments for {option}: expected an integer from {minimum} to {maximum}")
        return int(text)

    def number(self, option: str) -> float:
        """Consumes a finite number."""
        text = self.take(option)
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not math.isfinite(value):
            raise errors.generic(f"Bad arguments for {option}: Could not convert argument to expected type")
        return value

    def counted(self, option: str) -> list[bytes]:
        """Consumes a count and that many arguments, and returns those."""
        if self and not self.peek().isdigit():
            raise errors.generic(f"Bad arguments for {option}: expected the number of its arguments first")
        count = self.integer(option)
        if count > len(self._args) - self._at:
            raise errors.generic(f"Bad arguments for {option}: {_NO_ARGUMENT} (expected {count} arguments)")
        self._at += count
        return list(self._args[self._at - count : self._at])
