"""The storage engine's own errors. I/O errors are raised as `OSError`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path


class StorageError(Exception):
    """Base of the storage engine's own errors."""


class Damaged(StorageError):
    """Data that was durable is corrupt. The engine has not modified or truncated anything.

    `file` is the corrupt file, and `offset` is the start of its first bad record or frame. `key` is the key that is
    unreadable as a result, if overwriting or deleting that key undoes the damage; otherwise None.
    """

    def __init__(self, file: Path, offset: int, reason: str, key: bytes | None = None) -> None:
        super().__init__(f"{file} is corrupt at byte {offset}: {reason}")
        self.file = file
        self.offset = offset
        self.reason = reason
        self.key = key


class NewerFormat(StorageError):
    """A file was written in a format that this version does not know. It is not corrupt, and nothing was changed."""

    def __init__(self, file: Path, found: str, supported: str) -> None:
        super().__init__(
            f"{file} was written by a newer version of respkv (format {found}; this version reads up to {supported})."
            " Nothing was changed: run the newer version"
        )
        self.file = file


class Locked(StorageError):
    """Another engine, in this or another process, has the directory open."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path} is in use by another process")
        self.path = path


class WrongEngine(StorageError):
    """The directory holds the data of the engine `found`, not of the requested one. Nothing was changed."""

    def __init__(self, path: Path, found: str, requested: str) -> None:
        super().__init__(
            f"{path} holds data of the {found} engine, not of {requested}. Nothing was changed:"
            f" start with `--engine {found}`, or convert the stopped node with `respkv convert`"
        )
        self.path = path
        self.found = found


class EngineUnavailable(StorageError):
    """The library that an optional engine needs is not installed."""

    def __init__(self, engine: str, library: str) -> None:
        super().__init__(f"the {engine} engine needs the package {library}: run `pip install 'respkv[{engine}]'`")


class Failed(StorageError):
    """The engine is closed, or a write or sync failed and the content of the newest data file is unknown. Reopen the
    directory."""


class UnknownGroup(StorageError):
    """A data file records the deletion of a whole group of keys, such as one database, but that group is not among the
    `groups` that the engine was opened with."""


OnDamage = Callable[[Damaged], None]
"""Called with each corruption that an open engine detects, before the error is raised."""


def ignore_damage(_corruption: Damaged) -> None:
    """The default `OnDamage` callback."""
