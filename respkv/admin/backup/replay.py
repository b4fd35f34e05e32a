"""Rebuilds the shards of a cluster as of a time, from a base copy and the log objects after it."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from respkv.admin.backup.catalog import Period
from respkv.admin.backup.destination import Missing
from respkv.admin.backup.listing import Listing, LogObject
from respkv.admin.backup.objects import Archive, BadObject, Block, LogEntry
from respkv.keyspace.system import INTENT_KEY, LAYOUT, RECORDS_BUCKET, decision_key
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD, decode_intent
from respkv.shard.protocol.entry import columns_of
from respkv.storage.engine import Engine
from respkv.storage.opening import open_engine

_LENGTH_BYTES = 8


class Replay:
    """Restores the time `time_us` of `period` in the empty `directory`.

    `advance` is called with amounts of work, which add up to about `total`.
    """

    def __init__(
        self,
        archive: Archive,
        period: Period,
        time_us: int,
        directory: Path,
        advance: Callable[[int], None] = lambda _amount: None,
    ) -> None:
        assert time_us in period
        self._archive = archive
        self._time_us = time_us
        self._directory = directory
        self._advance = advance
        self._base = base = period.base_for(time_us)
        self._shards = set(base.contents.shards)
        self._next_log = 0  # the number of the first log object that has not been fetched
        self._logs = period.logs_for(base, time_us)
        self.total = base.contents.stored_bytes + 2 * sum(log.size for log in self._logs)

    def fetch(self) -> None:
        """Downloads and verifies every object that is needed. Raises `BadObject`, `DestinationError` and OSError."""
        for shard in self._base.contents.shards:
            self._fetch_files(shard)
        for log in self._logs:
            for block in self._blocks_of(log):
                self._shards.add(block.shard)
                with self._log_path(block.shard).open("ab") as file:
                    file.writelines((len(block.data).to_bytes(_LENGTH_BYTES), block.data))
            self._advance(log.size)

    def _fetch_files(self, shard: int) -> None:
        path, copy = self._directory / str(shard), self._base.contents.shards[shard]
        path.mkdir()
        pieces, rest = self._pieces_of(shard), memoryview(b"")
        for name, size in copy.files:
            with (path / name).open("wb") as file:
                while (missing := size - file.tell()) > 0:
                    rest = rest or memoryview(next(pieces))
                    rest = rest[file.write(rest[:missing]) :]

    def _pieces_of(self, shard: int) -> Iterator[bytes]:
        folder = self._base.folder
        for number, size in enumerate(self._base.contents.shards[shard].pieces):
            name = folder.piece_name(shard, number)
            self._advance(size)
            try:
                yield self._archive.read_piece(name)
            except Missing:
                raise BadObject(name, "is missing") from None
        raise BadObject(folder.index_name, "lists more data than its pieces hold")

    def _blocks_of(self, log: LogObject) -> list[Block]:
        """Reads a log object, or the one into which the archiver has merged it meanwhile, unless that is fetched."""
        if log.last < self._next_log:
            return []
        try:
            blocks = self._archive.read_log(log.name)[1]
        except Missing:
            merged = Listing.of(self._archive).log_with(log.timeline, log.first)
            if merged is None or merged.name == log.name:
                raise BadObject(log.name, "is missing") from None
            return self._blocks_of(merged)
        self._next_log = log.last + 1
        return blocks

    def _log_path(self, shard: int) -> Path:
        return self._directory / f"{shard}.log"

    def shards(self) -> Iterator[tuple[int, Engine]]:
        """After `fetch`, yields each shard's number and data, starting with shard 0. Raises StorageError and OSError.

        An engine is valid until the next is requested. Keys in its hidden slots belong to another shard.
        """
        decisions: dict[int, bytes] = {}
        for shard in sorted(self._shards):
            path = self._directory / str(shard)
            with closing(open_engine(path, **LAYOUT)) as engine:
                self._apply(engine, shard)
                if shard == COORDINATOR_SHARD:
                    records = {each: engine.get(decision_key(each), RECORDS_BUCKET) for each in self._shards}
                    decisions = {each: record.value for each, record in records.items() if record is not None}
                else:
                    self._settle(engine, decisions.get(shard))
                yield shard, engine
                engine.fail()  # skips the final sync
            shutil.rmtree(path)

    def _apply(self, engine: Engine, shard: int) -> None:
        term = engine.applied_term
        for entry in self._entries_of(shard):
            if entry.time_us >= self._time_us:
                break
            if entry.index > engine.applied:  # otherwise it is in the base copy, or was fetched twice
                engine.append(entry.index, term, max(engine.clock_ms, entry.clock_ms), columns_of([entry.writes]))

    def _entries_of(self, shard: int) -> Iterator[LogEntry]:
        """Inflating a block releases the GIL, so a thread reads the next one while the caller applies the entries."""
        path = self._log_path(shard)
        path.touch()
        with path.open("rb") as file, ThreadPoolExecutor(1) as reader:

            def read_block() -> tuple[int, list[LogEntry]]:
                size = int.from_bytes(file.read(_LENGTH_BYTES))
                return size, Block(shard, file.read(size)).entries() if size else []

            size, entries = read_block()
            while size:
                following = reader.submit(read_block)
                yield from entries
                self._advance(size)
                size, entries = following.result()

    @staticmethod
    def _settle(engine: Engine, decision: bytes | None) -> None:
        """Applies the writes of a remaining intent if its round is `decision`, the last that shard 0 has committed."""
        record = engine.get(INTENT_KEY, RECORDS_BUCKET)
        if record is not None and decision == b"%d" % (intent := decode_intent(record.value)).round:
            engine.append(engine.applied + 1, engine.applied_term, engine.clock_ms, columns_of([intent.writes]))
