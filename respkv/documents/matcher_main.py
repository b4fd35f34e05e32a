"""The program of the matcher. Its argument is the limit on each search, in microseconds of CPU time.

A request is a pickled pair: a piece of the text, and the pattern if that piece is the last. The reply is one byte for
whether the pattern matches or is `_UNSUPPORTED`, and four for the microseconds used since the previous reply.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
from contextlib import suppress
from time import process_time

import regex

_UNSUPPORTED = 2
# Redis rejects such patterns too, and lets them match nothing. After any other error, it might have found a match.
_MALFORMED = (
    "missing )", "unbalanced parenthesis", "unterminated character set", "nothing to repeat", "bad character range",
    "min repeat greater than max repeat", "bad escape (end of pattern)",
)  # fmt: skip


def _search(text: str, pattern: str, limit_s: float) -> int:
    signal.setitimer(signal.ITIMER_PROF, limit_s)
    try:
        return regex.search(pattern, text) is not None
    except (RecursionError, MemoryError):
        signal.raise_signal(signal.SIGPROF)
        raise
    except Exception as error:  # noqa: BLE001 - bad flags and counts raise several built-in exceptions
        # The library also reports an unknown flag as a missing parenthesis.
        has_unknown_flag = regex.search(r"\(\?[a-zA-Z-]*R", pattern)
        return 0 if str(error).startswith(_MALFORMED) and not has_unknown_flag else _UNSUPPORTED
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def _serve(limit_s: float) -> None:
    signal.signal(signal.SIGPROF, signal.SIG_DFL)  # ends the process, even in the middle of a C function
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    text, replied_at, purged_at = "", 0.0, 0.0
    while True:
        piece, pattern = pickle.load(sys.stdin.buffer)  # noqa: S301 - only the parent process can write to it
        text += piece
        found = 0
        if pattern is not None:
            found, text = _search(text, pattern, limit_s), ""
        now = process_time()
        os.write(sys.stdout.fileno(), bytes([found]) + int((now - replied_at) * 1e6).to_bytes(4))
        replied_at = now
        if now - purged_at > limit_s:  # the memory of the cached patterns grows with the time to compile them
            regex.purge()
            purged_at = now


if __name__ == "__main__":
    with suppress(EOFError, OSError, pickle.UnpicklingError):  # the node has ended
        _serve(int(sys.argv[1]) / 1e6)
