"""The *matcher*: a child process that searches for regular expressions. The kernel ends it if a search takes too long.

It starts on first use, and ends when its socket is closed, so it never outlives the node. The node blocks during a
request, so commands can share one matcher. A text that takes several requests to send gets a matcher of its own.
"""

from __future__ import annotations

import atexit
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from respkv.documents.pattern_syntax import unsupported
from respkv.replies import errors

SEARCH_US_MAX: Final = 100_000
"""The limit on the CPU time to compile a pattern and search one text."""
_SILENCE_S_MAX: Final = 10.0  # reached only if the process is stopped or gets no CPU
_PIECE_LENGTH: Final = 1 << 20
_REPLY_BYTES: Final = 5
_UNSUPPORTED: Final = 2  # as in `matcher_main`


def search(text: str, pattern: str, spend: Callable[[int], None]) -> bool | None:
    """Whether `pattern` matches in `text`, or None after `SEARCH_US_MAX`. Calls `spend` with the CPU time in µs."""
    if len(text) <= _PIECE_LENGTH:
        return _SHARED.search(text, pattern, spend)
    with closing(Matcher()) as matcher:
        return matcher.search(text, pattern, spend)


class Matcher:
    """The node's end of a matcher. The embedded servers of one process may use it from their own threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._child: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def search(self, text: str, pattern: str, spend: Callable[[int], None]) -> bool | None:
        with self._lock:
            if self._child is not None and self._child[0].poll() is not None:
                self.close()
        if self._child is None:  # starting takes about as long as a slow search, so it is a step of its own
            spend(self._ask("", None)[1])
        last = max(0, len(text) - _PIECE_LENGTH)
        for start in range(0, last, _PIECE_LENGTH):
            spend(self._ask(text[start : min(start + _PIECE_LENGTH, last)], None)[1])
        found, used_us = self._ask(text[last:], pattern)
        spend(used_us)
        if found == _UNSUPPORTED:
            raise unsupported("check its escapes, flags, group names and repetitions")
        return None if found is None else bool(found)

    def _ask(self, piece: str, pattern: str | None) -> tuple[int | None, int]:
        with self._lock:
            try:
                process, channel = self._running()
                channel.sendall(pickle.dumps((piece, pattern)))
                if reply := channel.recv(_REPLY_BYTES):
                    return reply[0], int.from_bytes(reply[1:])
                if process.wait() == -signal.SIGPROF:
                    self.close()
                    return None, SEARCH_US_MAX
                cause = f"exit status {process.returncode}"
            except OSError as error:
                cause = error.strerror or "no response"
            except BaseException:  # a late reply must not answer the next request
                self.close()
                raise
            self.close()
        raise errors.try_again(f"the process that matches regular expressions has failed ({cause})")

    def _running(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        if self._child is None:
            channel, theirs = socket.socketpair()
            channel.settimeout(_SILENCE_S_MAX)
            # As a script, it need not import the package. -P keeps this directory out of its module search path.
            command = [sys.executable, "-P", str(Path(__file__).with_name("matcher_main.py")), str(SEARCH_US_MAX)]
            environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
            with theirs:
                end = theirs.fileno()
                process = subprocess.Popen(command, stdin=end, stdout=end, env=environment, process_group=0)
            self._child = process, channel
        return self._child

    def close(self) -> None:
        if self._child is not None:
            (process, channel), self._child = self._child, None
            channel.close()
            process.kill()
            process.wait()


_SHARED: Final = Matcher()
atexit.register(_SHARED.close)
