"""The type code that is stored with each key. `respkv.keyspace.collections.data_types` describes the types.

The storage engine reserves 0 and 255.
"""

from __future__ import annotations

from typing import Final, NoReturn, TypeVar

from respkv.storage.fetching import Fetch

STRING: Final = 1
LIST: Final = 2
SET: Final = 3
SORTED_SET: Final = 4
HASH: Final = 5
STREAM: Final = 6
JSON: Final = 7
BLOOM: Final = 8
TREE_FLAG: Final = 32
"""A flag in the type of a large collection, which is stored as a B+ tree under several internal keys."""
KEY_BYTES_MAX: Final = 65_536
"""The longest key that a client may use."""
VALUE_BYTES_MAX: Final = 512 << 20
"""The longest string, or element of a collection."""

T = TypeVar("T")


class UnknownType(ValueError):
    """A value has a type code that this version does not know. Unlike a StorageError, it fails only one command."""

    def __init__(self, code: int) -> None:
        super().__init__(f"a value has the unknown data type {code}; use the version of respkv that wrote it")


class TypeTable(dict[int, T]):
    """A table by type code. Indexing it with any other code raises `UnknownType`."""

    __slots__ = ()

    def __missing__(self, code: int) -> NoReturn:
        raise UnknownType(code)


class ReadNeedsLog(Exception):
    """A read cannot be served from the applied state, and has to go through the Raft log.

    One cause is a key or field whose expiry has passed but is later than the timestamp of the last applied entry: it
    could reappear under a new leader whose clock is behind. Another is a read that must write, for example to remove
    expired hash fields or to store PFCOUNT's estimate. Subclasses name further causes.
    """


class ChangeInFlight(ReadNeedsLog):
    """The cached copy of a collection contains the changes of a Raft entry that is not applied yet.

    Instead of going through the log, the read may be repeated once that entry is applied.
    """


class ColdRead(ReadNeedsLog):
    """A read needs data from the disk. Instead of going through the log, it may be repeated once `fetch` is done."""

    def __init__(self, fetch: Fetch) -> None:
        self.fetch = fetch


def raise_cold_read(fetch: Fetch) -> NoReturn:
    raise ColdRead(fetch)
