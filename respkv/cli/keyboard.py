"""Reads single key presses from the terminal."""

from __future__ import annotations

import os
import select
import termios
import time
import tty
from contextlib import suppress
from typing import Any, Final, Self

_STDIN: Final = 0


class Keyboard:
    """A context in which standard input is unbuffered and not echoed. Without a terminal, no key is ever pressed."""

    def __init__(self) -> None:
        self._settings: list[Any] | None = None

    def __enter__(self) -> Self:
        with suppress(OSError, termios.error):
            if os.tcgetpgrp(_STDIN) == os.getpgrp():  # a background job would be stopped for using the terminal
                self._settings = termios.tcgetattr(_STDIN)
                tty.setcbreak(_STDIN, termios.TCSANOW)
        return self

    def __exit__(self, *_error: object) -> None:
        if self._settings is not None:
            with suppress(termios.error):  # the terminal is closed
                termios.tcsetattr(_STDIN, termios.TCSAFLUSH, self._settings)

    def wait_for(self, keys: bytes, timeout_s: float) -> bool:
        """Returns true as soon as one of `keys` is pressed or the terminal closes, and false after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        inputs = [] if self._settings is None else [_STDIN]
        while select.select(inputs, [], [], max(0.0, deadline - time.monotonic()))[0]:
            try:
                pressed = os.read(_STDIN, 1024)
            except OSError:
                return True
            if not pressed or not set(pressed).isdisjoint(keys):
                return True
        return False
