"""Corrupts the files of RocksDB in seeded runs. The faults and the account are those of `faults.corrupt_replicas`.

A corrupt block hides all rows in its range, also those of newer files, and replicas have different blocks. The unit of
the account is therefore a fixed group of buckets, also on a node that runs Bitcask. What a byte costs is measured on a
copy of the store. It is the whole replica unless the byte is in a block that holds only clients' keys and values.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from hashlib import shake_128
from pathlib import Path
from typing import TYPE_CHECKING

from respkv.keyspace.system import RECORDS_BUCKET, bucket_of
from respkv.raft.snapshot import INCOMING
from respkv.storage.bitcask.datafile import DATA_SUFFIX
from respkv.storage.errors import Damaged
from respkv.storage.rocksdb import files, rows
from respkv.storage.rocksdb.database import Cursor, Database
from tests.sim.faults.corrupt_bytes import EVERYTHING, Span, Unit
from tests.sim.faults.corrupt_replicas import Corruption
from tests.sim.faults.lost_copies import LostCopies
from tests.support.damage import FLIPPED_BIT

if TYPE_CHECKING:
    from tests.sim.node import SimNode

GROUP_BUCKETS = 256
TABLE_SUFFIX = ".sst"
FILLERS = {
    b"s%d" % number: shake_128(b"%d" % number).hexdigest(2500 if number % 40 == 0 else 150).encode()
    for number in range(300, 500)
}
"""Values that fill many blocks."""
KEPT = {b"s%d" % number: shake_128(b"%d" % number).digest(5000 if number % 2 else 200) for number in range(200, 216)}
"""The kept keys (`tests.sim.faults.lost_copies`). RocksDB cannot compress their values."""


class BlockCorruption(Corruption):
    """Keeps each group of buckets intact on a majority."""

    suffixes = (DATA_SUFFIX, TABLE_SUFFIX)

    def _corrupt_data(self, node: SimNode) -> bool:
        if not node.has_rocksdb:
            return super()._corrupt_data(node)
        rng, shard = self._rng, self._rng.choice(self._world.shards)
        incoming = _files_in(node.disk.root / f"shard-{shard}{INCOMING}")
        found = incoming or _files_in(node.disk.root / f"shard-{shard}")
        tables = [path for path in found if path.suffix == TABLE_SUFFIX]
        if not tables:
            return False
        by_size = rng.choices(tables, [path.stat().st_size for path in tables])[0]
        path = by_size if rng.random() < 0.93 else rng.choice(found)
        at = rng.randrange(path.stat().st_size)
        groups = None if incoming or path not in tables else self._groups_behind(node, shard, path, at)
        units = frozenset((shard, unit) for unit in groups or [EVERYTHING])
        kind = "block" if groups else "table file" if path in tables else "manifest or state"
        return self._flip_if_permitted(node, shard, path, Span(kind, at, at + 1, units, self._stored[node.name, shard]))

    def _groups_behind(self, node: SimNode, shard: int, path: Path, at: int) -> set[str] | None:
        """Returns the groups that a corrupt byte at `at` would make unreadable, or None if it may cost more."""
        with _copy_of(path.parent) as copy:
            for table in path.parent.glob(f"*{TABLE_SUFFIX}"):
                (copy / table.name).write_bytes(self._restored(node, shard, table))
            try:
                with _cursor_in(copy) as cursor:
                    intact = dict(cursor.rows(b""))
                content = bytearray((copy / path.name).read_bytes())
                content[at] ^= FLIPPED_BIT
                (copy / path.name).write_bytes(content)
                with _cursor_in(copy) as cursor:
                    return _groups_between(intact, *_corrupt_range(cursor, list(intact)))
            except Damaged:
                return None

    def _flip_if_permitted(self, node: SimNode, shard: int | None, path: Path, span: Span) -> bool:
        units = frozenset((number, _grouped(unit)) for number, unit in span.units)
        return super()._flip_if_permitted(node, shard, path, replace(span, units=units))

    def _unit_of(self, key: bytes) -> Unit:
        return _grouped(key)

    def _losses(self, shard: int) -> Iterator[tuple[str, Unit]]:
        return ((name, _grouped(unit)) for name, unit in super()._losses(shard))

    def _is_corrupt(self, node: SimNode, shard: int, path: Path) -> bool:
        if path.suffix != TABLE_SUFFIX:
            return super()._is_corrupt(node, shard, path)
        with _copy_of(path.parent) as copy:
            try:
                with closing(Database(copy, read_only=True)) as database, database.cursor(rows.END) as cursor:
                    database.get_all([row_key for row_key, _ in cursor.rows(b"")])
            except Damaged:
                return True
        return False


class LostBlocks(BlockCorruption, LostCopies):
    """Corrupts blocks on a majority. That may hit the name of a key, or a block without which no replica opens."""

    kept = KEPT

    def corrupt_copies(self) -> None:
        """Corrupts a byte in or near the value of one kept key on all replicas of its shard, or on all but one."""
        rng, shard = self._rng, self._rng.choice(self._world.shards)
        value = rng.choice(list(KEPT.values()))
        for node in self._victims(shard):
            for path in _files_in(node.disk.root / f"shard-{shard}"):
                if (start := path.read_bytes().find(value)) >= 0:
                    self._world.event_log.counts["corrupt copies"] += 1
                    self.may_stop = True
                    self.flip(node, shard, path, Span("block", max(0, start - 50), start + len(value)))
            if node.up:
                self.reveal(node)

    def corrupt_headers(self) -> None:
        """Corrupts the end of a file, where a table has its footer, on all replicas of a shard, or on all but one."""
        shard = self._rng.choice(self._world.shards)
        for node in self._victims(shard):
            if found := _files_in(node.disk.root / f"shard-{shard}"):
                path, self.may_stop = self._rng.choice(found), True
                size_bytes = path.stat().st_size
                self.flip(node, shard, path, Span("end of a file", max(0, size_bytes - 50), size_bytes))
                if node.up:
                    self.reveal(node)

    def has_hit(self, name: str, shard: int, key: bytes | None) -> bool:
        """The cost of the two faults above is not measured, so they may have hit any key of the replica."""
        is_unmeasured = any(not flip.units for flip in self._flips_of(self._world.nodes[name], shard))
        return is_unmeasured or super().has_hit(name, shard, key)

    def _durable_contents(self) -> list[bytes]:
        return [path.read_bytes() for _, path in self._all_data_files() if not _is_unfinished(path)]

    def _keys_in(self, contents: list[bytes]) -> set[bytes]:
        return {key for key, value in KEPT.items() if any(value in content for content in contents)}


def _is_unfinished(table: Path) -> bool:
    return table.parent.parent.name == "converting"


def _files_in(directory: Path) -> list[Path]:
    """Returns the files that RocksDB needs in a data directory, or in a snapshot that is being received."""
    stores = [directory, *directory.glob("rocksdb-*")]
    found = [path for store in stores for path in (*files.database_files(store), *store.glob(files.STATE_NAME))]
    return sorted(path for path in found if path.stat().st_size)


@contextmanager
def _copy_of(store: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="respkv-sim-") as copy:
        for file in files.database_files(store):
            shutil.copy(file, copy)
        yield Path(copy)


@contextmanager
def _cursor_in(store: Path) -> Iterator[Cursor]:
    with closing(Database(store, read_only=True)) as database, database.cursor(rows.END) as cursor:
        yield cursor


def _corrupt_range(cursor: Cursor, row_keys: list[bytes]) -> tuple[bytes, bytes]:
    """Returns the readable row keys around a corrupt block, or the ends of the database if the cursor finds none."""
    first = b""
    try:
        for row_key, _ in cursor.rows(b""):
            first = row_key
    except Damaged:
        for row_key in filter(first.__lt__, row_keys):
            try:
                cursor.keys(row_key, 1)
            except Damaged:
                continue
            return first, row_key
    return b"", rows.END


def _groups_between(intact: dict[bytes, bytes], first: bytes, last: bytes) -> set[str] | None:
    """Returns the groups with heads or values between two row keys, or None if other rows may lie between them."""
    if first[:1] == last[:1] == rows.HEADS:
        buckets = set(range(rows.bucket_in(first), rows.bucket_in(last) + 1))
    elif first[:1] == last[:1] == rows.VALUES:
        buckets = {
            rows.bucket_in(row_key)
            for row_key, value in intact.items()
            if row_key.startswith(rows.HEADS) and (chain := rows.decode_head(value).chain)
            for identifier in (chain.base_id, chain.deltas_id)
            if first[:-4] <= rows.value_row(identifier)[:-4] <= last[:-4]
        }
    else:
        return None
    return None if RECORDS_BUCKET in buckets else set(map(_group_of, buckets))


def _group_of(bucket: int) -> str:
    return f"buckets from {bucket - bucket % GROUP_BUCKETS}"


def _grouped(unit: Unit) -> Unit:
    return _group_of(bucket_of(unit)) if isinstance(unit, bytes) else unit
