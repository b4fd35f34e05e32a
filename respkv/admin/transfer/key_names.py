"""A set of key names whose memory is bounded. All but the latest are in a temporary SQLite database on disk."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from respkv.admin.transfer.files import FileError

_RECENT_NAMES_MAX: Final = 250_000  # about 25 MB
_QUERY_NAMES: Final = 500


@contextmanager
def as_file_error() -> Iterator[None]:
    """Raises the failure of a temporary SQLite database as FileError."""
    try:
        yield
    except sqlite3.Error as error:
        raise FileError(f"cannot write to the temporary directory: {error}") from None


class KeyNames:
    """Every method may raise FileError.

    Added names are sorted into the index only when it is read, as one sort is much faster than random insertions.
    """

    def __init__(self) -> None:
        self._recent: set[bytes] = set()
        self._has_unsorted = self._is_on_disk = False
        with as_file_error():
            self._db = sqlite3.connect("")
            self._db.executescript(
                "PRAGMA journal_mode = OFF; CREATE TABLE unsorted (name);"
                "CREATE TABLE names (name PRIMARY KEY) WITHOUT ROWID"
            )

    def add(self, name: bytes) -> None:
        self._recent.add(name)
        if len(self._recent) >= _RECENT_NAMES_MAX:
            self._spill()

    def remove(self, names: Iterable[bytes]) -> None:
        self._recent.difference_update(names := list(names))
        if self._is_on_disk:
            with as_file_error():
                self._sort()
                self._db.executemany("DELETE FROM names WHERE name = ?", zip(names))

    def missing(self, names: Iterable[bytes]) -> set[bytes]:
        """Returns those of `names` that the set lacks."""
        missing = set(names) - self._recent
        if self._is_on_disk:
            with as_file_error():
                self._sort()
                for batch in _batches(list(missing), _QUERY_NAMES):
                    query = f"SELECT name FROM names WHERE name IN ({','.join('?' * len(batch))})"  # noqa: S608
                    missing.difference_update(name for (name,) in self._db.execute(query, batch))
        return missing

    def batches(self, size: int) -> Iterator[list[bytes]]:
        """Yields all names. The set must not change meanwhile."""
        self._spill()
        with as_file_error():
            self._sort()
            rows = self._db.execute("SELECT name FROM names")
            while batch := rows.fetchmany(size):
                yield [name for (name,) in batch]

    def close(self) -> None:
        self._db.close()

    def _spill(self) -> None:
        with as_file_error():
            for batch in _batches(list(self._recent), _QUERY_NAMES):
                self._db.execute(f"INSERT INTO unsorted VALUES {','.join(['(?)'] * len(batch))}", batch)  # noqa: S608
        self._recent.clear()
        self._has_unsorted = self._is_on_disk = True

    def _sort(self) -> None:
        if self._has_unsorted:
            self._db.execute("INSERT OR IGNORE INTO names SELECT name FROM unsorted ORDER BY name")
            self._db.execute("DELETE FROM unsorted")
            self._has_unsorted = False


def _batches(names: list[bytes], size: int) -> Iterator[list[bytes]]:
    return (names[at : at + size] for at in range(0, len(names), size))
