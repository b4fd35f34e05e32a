"""Ensures that standard input, output and error are open.

A shell (`<&-`) or a supervisor can start a program without them. The next file to be opened would then take the missing
descriptor: a log file could become standard output, or an event loop descriptor standard error.
"""

from __future__ import annotations

import os
import sys
from typing import Final

_STREAMS: Final = (("stdin", "r"), ("stdout", "w"), ("stderr", "w"))


def open_missing() -> None:
    """Opens /dev/null in place of each closed standard stream, for this process and its children.

    Call it before opening any other file. Raises OSError.
    """
    for number, (name, mode) in enumerate(_STREAMS):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free descriptor, which is `number`
            os.set_inheritable(number, True)
            setattr(sys, name, open(number, mode, encoding="utf-8", closefd=False))  # noqa: SIM115 - kept open
