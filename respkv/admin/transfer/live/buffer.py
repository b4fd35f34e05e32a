"""Buffers a replication stream in a temporary file, between the thread that receives it and the one that replays it."""

from __future__ import annotations

import os
import tempfile
import threading
from typing import IO, Final

from respkv.admin.client import READ_BYTES

_TRUNCATE_BYTES: Final = 64 << 20  # consumed bytes after which the file is truncated
_KEPT_BYTES: Final = 16 << 20  # those of them that stay, because a failover may discard their writes


class StreamBuffer:
    """The stream after the replication offset `start`. Methods may raise OSError.

    Attributes:
        discarded: the taken bytes that `cut` has removed. `take` returns nothing while there are any.
    """

    def __init__(self, start: int) -> None:
        self.discarded = b""
        self._file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - outlives this call
        self._lock = threading.Lock()
        self._start = start  # the offset before the file's first byte
        self._received = self._taken = 0  # positions in the file

    @property
    def end(self) -> int:
        """The replication offset up to which the stream has been received."""
        with self._lock:
            return self._start + self._received

    def append(self, data: bytes) -> None:
        with self._lock:
            self._file.write(data)
            self._file.flush()
            self._received += len(data)

    def take(self) -> bytes:
        """Returns the next bytes, if there are any."""
        with self._lock:
            if self.discarded:
                return b""
            if self._taken == self._received >= _TRUNCATE_BYTES:
                kept = self._read(self._received - _KEPT_BYTES, _KEPT_BYTES)
                self._start += self._received - len(kept)
                self._truncate(0)
                self._file.write(kept)
                self._file.flush()
                self._received = self._taken = len(kept)
            data = self._read(self._taken, min(READ_BYTES, self._received - self._taken))
            self._taken += len(data)
        return data

    def cut(self, offset: int) -> bool:
        """Removes the bytes after `offset`. Returns False and changes nothing if the buffer starts later."""
        with self._lock:
            if (size := offset - self._start) < 0:
                return False
            if size < self._taken:
                self.discarded = self._read(size, self._taken - size) + self.discarded
                self._taken = size
            if size < self._received:
                self._truncate(size)
        return True

    def take_discarded(self) -> tuple[bytes, int]:
        """Clears `discarded`, and returns it with the offset at which `take` continues."""
        with self._lock:
            discarded, self.discarded = self.discarded, b""
            return discarded, self._start + self._taken

    def close(self) -> None:
        self._file.close()

    def _read(self, position: int, size: int) -> bytes:
        return os.pread(self._file.fileno(), size, position)

    def _truncate(self, size: int) -> None:
        self._file.seek(size)
        self._file.truncate()
        self._received = size
