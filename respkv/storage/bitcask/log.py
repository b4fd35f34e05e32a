"""`Log`: the part of `Bitcask`'s interface that the modules for syncs, snapshots, merges and maintenance use.

`Bitcask` imports those modules, so they depend on this protocol to avoid an import cycle.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from respkv.constants.tunables import Tunables
from respkv.fileio.disk import Disk
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.table import Table
from respkv.storage.engine import PendingSync
from respkv.storage.errors import OnDamage


class Log(Protocol):
    """The data files and the keydir of an open `Bitcask`, with the operations that sync, add and replace files."""

    path: Path
    disk: Disk
    tunables: Tunables
    files: list[DataFile]
    numbered: list[DataFile | None]
    buckets: list[Table]
    bucket_of: Callable[[bytes], int]
    applied: int
    applied_term: int
    clock_ms: int
    synced: int
    failed: bool
    is_appending: bool
    is_busy: bool
    repairs_files: bool
    on_damage: OnDamage
    segment_bytes: int
    written_bytes: int

    @property
    def merge_dead_ratio(self) -> float: ...
    @property
    def file_bytes(self) -> int: ...
    @property
    def spare_bytes(self) -> float: ...
    def require_room(self, size_bytes: int) -> None: ...
    def sync_point(self) -> PendingSync: ...
    def synced_to(self, point: PendingSync) -> None: ...
    def take_number(self) -> int: ...
    def end_file(self) -> None: ...
    def replace_files(self, merged: list[DataFile], into: DataFile) -> None: ...
    def relocate(self, key: bytes, old: int, new: int) -> None: ...
    def retire_file(self, file: DataFile) -> None: ...
    def discard(self) -> bool: ...
    def pack_keydir(self) -> Iterator[None]: ...
