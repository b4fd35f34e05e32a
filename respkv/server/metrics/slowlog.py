"""The slow log: the latest commands that blocked the event loop for longer than `slowlog-log-slower-than`.

As in Redis, an entry has at most 32 arguments of at most 128 bytes each, with secrets redacted.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from respkv.commands.core.table import Spec
from respkv.server.events.monitor import redacted
from respkv.system.clock import Clock
from respkv.text.printable import WORD_BYTES_MAX

ARGUMENTS_MAX: Final = 32
_COMPLETED_MAX: Final = 128  # how many of the newest entries `complete` searches


class Entry(NamedTuple):
    id: int
    at_s: int
    micros: int
    args: list[bytes]
    address: bytes
    name: bytes
    is_partial: bool = False  # it has only the time that the command took to forward


class Slowlog:
    """Keeps the latest `length_max` entries. Entry ids are unique while the node runs."""

    def __init__(self, length_max: int, clock: Clock) -> None:
        self._unix_s = clock.unix_s
        self._entries: deque[Entry] = deque(maxlen=length_max)
        self._next = 0

    def __len__(self) -> int:
        return len(self._entries)

    def resize(self, length_max: int) -> None:
        """Changes the maximum length, and drops the oldest entries beyond it."""
        self._entries = deque(self._entries, maxlen=length_max)

    def add(self, args: list[bytes], seconds: float, address: str, name: bytes, *, is_partial: bool = False) -> None:
        """`args` must be `trimmed`."""
        at_s, micros = int(self._unix_s()), int(seconds * 1e6)
        self._entries.append(Entry(self._next, at_s, micros, args, os.fsencode(address), name, is_partial))
        self._next += 1

    def complete(self, args: list[bytes], seconds: float, address: str) -> bool:
        """Adds a command's execution time to its partial entry. Returns False if it has none."""
        for age, entry in enumerate(self.newest(_COMPLETED_MAX), 1):
            if entry.is_partial and (entry.args, entry.address) == (args, os.fsencode(address)):
                self._entries[-age] = entry._replace(micros=entry.micros + int(seconds * 1e6), is_partial=False)
                return True
        return False

    def newest(self, count: int) -> list[Entry]:
        """Returns up to `count` entries, newest first, or all entries if `count` is -1."""
        return list(islice(reversed(self._entries), count if count >= 0 else None))

    def clear(self) -> None:
        self._entries.clear()


def with_original_name(spec: Spec, args: Sequence[bytes]) -> Sequence[bytes]:
    """Returns a call of `spec` under its name before `rename-command`.

    Redaction recognizes a command by that name, and the new name is itself a secret.
    """
    name = spec.name.partition("|")[0].encode()
    return args if args[0].lower() == name else [name, *args[1:]]


def trimmed(args: Sequence[bytes]) -> list[bytes]:
    """Returns a command's arguments redacted and truncated for a slow log entry."""
    args = redacted(args)
    shown = [_trimmed(arg) for arg in args[:ARGUMENTS_MAX]]
    if len(args) > ARGUMENTS_MAX:
        shown[-1] = b"... (%d more arguments)" % (len(args) - ARGUMENTS_MAX + 1)
    return shown


def _trimmed(arg: bytes) -> bytes:
    more = len(arg) - WORD_BYTES_MAX
    return arg if more <= 0 else b"%b... (%d more bytes)" % (arg[:WORD_BYTES_MAX], more)
