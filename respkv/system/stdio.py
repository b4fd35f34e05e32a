"""Standard input, output and error of a process of this package: whatever it was started with, they are there.

A shell can start a program without them (`<&-`), and so do some supervisors. The next file that is opened would be
taken for the missing one then: a log file for standard output, the event loop's own descriptors for standard error.
"""

from __future__ import annotations

import os
import sys
from typing import Final

_STREAMS: Final = (("stdin", "r"), ("stdout", "w"), ("stderr", "w"))


def open_missing() -> None:
    """Opens /dev/null in the place of each that is closed, for this process and those that it starts.

    To be called before anything else is opened. Raises OSError.
    """
    for number, (name, mode) in enumerate(_STREAMS):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # it gets the lowest free number: this one
            os.set_inheritable(number, True)
            setattr(sys, name, open(number, mode, encoding="utf-8", closefd=False))  # noqa: SIM115 - for good
