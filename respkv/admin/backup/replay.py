"""Rebuilds the shards of a cluster as of a time, from a base copy and the log objects after it."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from respkv.admin.backup.catalog import Base, Period
from respkv.admin.backup.destination import Missing
from respkv.admin.backup.listing import Listing, LogObject
from respkv.admin.backup.lost_keys import LostKeys
from respkv.admin.backup.moments import ShardState
from respkv.admin.backup.objects import Archive, BadObject, Block, LogEntry, LogHeader, inflate
from respkv.admin.backup.points import Point
from respkv.admin.transfer.dumping import ahead_ms_at
from respkv.admin.transfer.export.verification import open_copy, unpack, verify_files, verify_stream
from respkv.keyspace.slots import load_slot_record
from respkv.keyspace.system import CLUSTER_MAP, INTENT_KEY, RECORDS_BUCKET, SLOT_RECORD_KEY, decision_key, system_key
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD, Intent, decode_intent
from respkv.shard.protocol.entry import columns_of
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.record import MARKER_VALUE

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
    been yielded. A reader of the later log continues with it and with `lost_keys`.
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
        self.lost_keys = LostKeys()
        self._decisions: dict[int, bytes] = {}  # by shard, as far as shard 0 has been replayed
        self._directory = directory
        self._advance = advance
        self._base = base = period.base_for(time_us)
        self._shards = set(base.contents.shards)
        self._next_log = 0  # the number of the first log object that has not been fetched
        self._logs = period.logs_for(base, time_us)
        self._previous_log = next((log for log in period.log_objects if log.last + 1 == self._logs[0].first), None)
        self._needed: dict[int, int] = {}  # by shard, the index after which the fetched log begins, if that is known
        self._reported_ahead_ms: dict[int, int] = {}  # by shard, from the last log object that was fetched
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

    def ahead_ms(self, shard: int, engine: Engine) -> int:
        """Returns how far the time of a yielded shard was ahead at the point. Its expiries are later by that much."""
        return ahead_ms_at(self.point.time_us // 1000, engine.clock_ms, self._reported_ahead_ms.get(shard, 0))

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
            header, blocks = self._archive.read_log(log.name)
        except Missing:
            merged = Listing.of(self._archive).log_with(log.timeline, log.first)
            if merged is None or merged.name == log.name:
                raise BadObject(log.name, "is missing") from None
            return self._blocks_of(merged)
        self._next_log = log.last + 1
        self._reported_ahead_ms |= {shard: cursor.ahead_ms for shard, cursor in header.cursors.items()}
        return blocks

    def _log_path(self, shard: int) -> Path:
        return self._directory / f"{shard}.log"

    def _fetched_blocks(self, shard: int) -> Generator[Block]:
        path = self._log_path(shard)
        path.touch()
        with path.open("rb") as file:
            while size := int.from_bytes(file.read(_LENGTH_BYTES)):
                yield Block(shard, file.read(size))

    def _log_contains(self, shard: int, data: bytes) -> bool:
        return any(data in inflate(block.data) for block in self._fetched_blocks(shard))

    def _may_hand_over_markers(self) -> bool:
        """Each handover writes the cluster map, so usually only the log of shard 0 has to be searched."""
        return (
            len(self._shards) > 1
            and self._log_contains(COORDINATOR_SHARD, system_key(CLUSTER_MAP))
            and any(self._log_contains(shard, MARKER_VALUE) for shard in self._shards)
        )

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
        shards = sorted(self._shards)
        # One shard at a time needs the least memory, but a lost key's value comes from another shard.
        for group in [shards] if self._may_hand_over_markers() else [[shard] for shard in shards]:
            engines: dict[int, Engine] = {}
            try:
                for shard in group:
                    copy = self._base.contents.shards.get(shard)
                    engines[shard] = open_copy(self._directory / str(shard), None if copy is None else copy.position)
                self._replay_together(engines)
                for shard in group:
                    yield shard, engines.pop(shard)
            finally:
                for engine in engines.values():
                    engine.close()

    def _replay_together(self, engines: dict[int, Engine]) -> None:
        """Replays the shards so that the two of each handover pause directly after it, in the order of slot epochs."""
        with ExitStack() as cleanup:
            runs = {shard: cleanup.enter_context(closing(self._replay(each, shard))) for shard, each in engines.items()}
            paused: dict[int, int] = {}
            while True:
                for shard, run in runs.items():
                    if shard not in paused and (epoch := next(run, None)) is not None:
                        paused[shard] = epoch
                if not paused:
                    return
                first = min(paused.values())
                self.lost_keys.hand_over({shard: engines[shard] for shard in paused if paused[shard] == first})
                paused = {shard: epoch for shard, epoch in paused.items() if epoch != first}

    def _replay(self, engine: Engine, shard: int) -> Generator[int | None]:
        """Replays a shard. Yields its slot epoch after a handover, and None while it waits for shard 0's decision."""
        if shard in self._base.contents.shards and engine.applied < (needed := self._needed.get(shard, 0)):
            raise Damaged(engine.path, 0, f"it ends at index {engine.applied}, but the log begins after {needed}")
        for epoch in self._apply(engine, shard):
            self._note_decisions(engine, shard)
            yield epoch
        self._note_decisions(engine, shard)
        self._log_path(shard).unlink()
        index, intent, epoch = engine.applied, None, load_slot_record(engine).epoch
        while shard != COORDINATOR_SHARD:
            intent = self._settle(engine, self._decisions.get(shard))
            if intent is None or COORDINATOR_SHARD in self.states:
                break
            yield None
        state = self.states[shard] = ShardState(index, intent, load_slot_record(engine))
        if state.slots.epoch != epoch:
            yield state.slots.epoch

    def _note_decisions(self, engine: Engine, shard: int) -> None:
        if shard == COORDINATOR_SHARD:
            records = {each: engine.get(decision_key(each), RECORDS_BUCKET) for each in self._shards}
            self._decisions = {each: record.value for each, record in records.items() if record is not None}

    def _apply(self, engine: Engine, shard: int) -> Iterator[int]:
        """Applies a shard's entries, and yields the slot epoch after each handover."""
        term, epoch = engine.applied_term, load_slot_record(engine).epoch
        for entry in self._entries_of(shard):
            if entry.time_us >= self.point.time_us:
                break
            if entry.index <= engine.applied:  # it is in the base copy, or was fetched twice
                continue
            columns = columns_of([entry.writes])
            engine.append(entry.index, term, max(engine.clock_ms, entry.clock_ms), columns)
            if columns.fields:  # otherwise it has only plain strings
                self.lost_keys.note(shard, columns)
                if SLOT_RECORD_KEY in columns.keys and (current := load_slot_record(engine).epoch) != epoch:
                    yield (epoch := current)

    def _entries_of(self, shard: int) -> Iterator[LogEntry]:
        """Inflating a block releases the GIL, so a thread reads the next one while the caller applies the entries."""
        with closing(self._fetched_blocks(shard)) as blocks, ThreadPoolExecutor(1) as reader:

            def read_block() -> tuple[int, list[LogEntry]]:
                block = next(blocks, None)
                return (0, []) if block is None else (len(block.data), block.entries())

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
