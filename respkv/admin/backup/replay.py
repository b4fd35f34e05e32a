"""Rebuilds the shards of a cluster as of a time, from a base copy and the log objects after it."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from respkv.admin.backup.catalog import Base, Period
from respkv.admin.backup.destination import Missing
from respkv.admin.backup.listing import Listing, LogObject
from respkv.admin.backup.moments import ShardState
from respkv.admin.backup.objects import Archive, BadObject, Block, LogEntry, LogHeader
from respkv.admin.backup.points import Point
from respkv.admin.transfer.export.verification import open_copy, unpack, verify_files, verify_stream
from respkv.keyspace.slots import load_slot_record
from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET, decision_key
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD, Intent, decode_intent
from respkv.shard.protocol.entry import columns_of
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged

_LENGTH_BYTES = 8


class CorruptBase(BadObject):
    """The objects of a base copy are intact, but the data that a node has supplied for them is not."""


def verify_base(archive: Archive, base: Base, advance: Callable[[int], None]) -> None:
    """Verifies the data in a base copy. Raises `BadObject`, `DestinationError`, StorageError and OSError."""
    for shard, copy in base.contents.shards.items():
        with _blaming(base, shard):
            verify_stream(copy.files, _pieces_of(archive, base, shard, advance), copy.position)


@contextmanager
def _blaming(base: Base, shard: int) -> Iterator[None]:
    try:
        yield
    except Damaged as corruption:
        problem = f"lists a corrupt copy of shard {shard} ({corruption.file.name or 'RocksDB'}: {corruption.reason})"
        raise CorruptBase(base.folder.index_name, problem) from None


def _pieces_of(archive: Archive, base: Base, shard: int, advance: Callable[[int], None]) -> Iterator[bytes]:
    for number, size in enumerate(base.contents.shards[shard].pieces):
        name = base.folder.piece_name(shard, number)
        advance(size)
        try:
            yield archive.read_piece(name)
        except Missing:
            raise BadObject(name, "is missing") from None
    raise BadObject(base.folder.index_name, "lists more data than its pieces hold")


class Replay:
    """Restores the time `time_us` of `period` in the empty `directory`.

    `advance` is called with amounts of work, which add up to about `total`. `states` has that of each shard that has
    been yielded, for a reader of the later log.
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
        self.point = Point(period, time_us)
        self.states: dict[int, ShardState] = {}
        self._directory = directory
        self._advance = advance
        self._base = base = period.base_for(time_us)
        self._shards = set(base.contents.shards)
        self._next_log = 0  # the number of the first log object that has not been fetched
        self._logs = period.logs_for(base, time_us)
        self._previous_log = next((log for log in period.log_objects if log.last + 1 == self._logs[0].first), None)
        self._needed: dict[int, int] = {}  # by shard, the index after which the fetched log begins, if that is known
        self.total = base.contents.stored_bytes + 2 * sum(log.size for log in self._logs)

    def fetch(self, *, is_thorough: bool = True) -> None:
        """Downloads and verifies every object that is needed, and the data in the base copy (see `verify_snapshot`).

        Raises `BadObject`, `DestinationError`, StorageError and OSError.
        """
        for shard in self._base.contents.shards:
            self._fetch_files(shard, is_thorough=is_thorough)
        if (previous := self._previous_log) is not None:
            with suppress(Missing, BadObject):  # the restore does not need that object
                header = self._archive.read_header(previous.name, previous.size, LogHeader)
                self._needed = {shard: cursor.index for shard, cursor in header.cursors.items()}
        for log in self._logs:
            for block in self._blocks_of(log):
                self._shards.add(block.shard)
                with self._log_path(block.shard).open("ab") as file:
                    file.writelines((len(block.data).to_bytes(_LENGTH_BYTES), block.data))
            self._advance(log.size)

    def _fetch_files(self, shard: int, *, is_thorough: bool) -> None:
        path, copy = self._directory / str(shard), self._base.contents.shards[shard]
        path.mkdir()
        unpack(copy.files, _pieces_of(self._archive, self._base, shard, self._advance), path)
        with _blaming(self._base, shard):
            verify_files(copy.files, path, copy.position, is_thorough=is_thorough)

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
        """Works like `open_shards`, but an engine is valid only until the next is requested."""
        for shard, engine in self.open_shards():
            with closing(engine):
                yield shard, engine
                engine.fail()  # skips the final sync
            shutil.rmtree(engine.path)

    def open_shards(self) -> Iterator[tuple[int, Engine]]:
        """After `fetch`, yields each shard's number and data, starting with shard 0. Raises StorageError and OSError.

        The caller closes the engines. Keys in their hidden slots belong to another shard.
        """
        decisions: dict[int, bytes] = {}
        for shard in sorted(self._shards):
            path, copy = self._directory / str(shard), self._base.contents.shards.get(shard)
            with ExitStack() as on_failure:
                engine = on_failure.enter_context(closing(open_copy(path, None if copy is None else copy.position)))
                if copy is not None and engine.applied < (needed := self._needed.get(shard, 0)):
                    raise Damaged(path, 0, f"it ends at index {engine.applied}, but the log begins after {needed}")
                self._apply(engine, shard)
                self._log_path(shard).unlink()
                index, intent = engine.applied, None
                if shard == COORDINATOR_SHARD:
                    records = {each: engine.get(decision_key(each), RECORDS_BUCKET) for each in self._shards}
                    decisions = {each: record.value for each, record in records.items() if record is not None}
                else:
                    intent = self._settle(engine, decisions.get(shard))
                self.states[shard] = ShardState(index, intent, load_slot_record(engine))
                on_failure.pop_all()
            yield shard, engine

    def _apply(self, engine: Engine, shard: int) -> None:
        term = engine.applied_term
        for entry in self._entries_of(shard):
            if entry.time_us >= self.point.time_us:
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
    def _settle(engine: Engine, decision: bytes | None) -> Intent | None:
        """Applies the writes of a remaining intent if its round is `decision`, the last that shard 0 has committed.

        Otherwise returns the intent, if there is one.
        """
        record = engine.get(INTENT_KEY, RECORDS_BUCKET)
        intent = None if record is None else decode_intent(record.value)
        if intent is None or decision != b"%d" % intent.round:
            return intent
        engine.append(engine.applied + 1, engine.applied_term, engine.clock_ms, columns_of([intent.writes]))
        return None
