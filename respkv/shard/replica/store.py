"""The data directory of one replica: opening it, reconciling it with the journal, and replacing its contents."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import structlog

from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.keyspace.system import INTENT_KEY, LAYOUT, RECORDS_BUCKET, TYPE, SystemRecord, pack, system_key, unpack
from respkv.raft.configuration import UNKNOWN, Configuration, Indexed
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.snapshot import INCOMING
from respkv.shard.replica.repair import CANNOT_REPAIR, StartError, quarantine_directory
from respkv.storage.batch import Batch, Columns
from respkv.storage.conversion import open_snapshot
from respkv.storage.engine import Engine, EngineOptions, Reader, Statistics
from respkv.storage.errors import Damaged, OnDamage
from respkv.storage.opening import open_engine, refuse_newer
from respkv.system.clock import Clock
from respkv.tunables import Tunables

log = structlog.get_logger()


_CONFIGURATION_KEY = system_key(b"raft-configuration")  # the record's version is the index of its entry


def configuration_record(engine: Reader, index: int, command: bytes) -> Columns:
    """Returns the encoded write that stores the Raft configuration entry `command` under an internal key.

    `index` is the entry's log index. The configuration is stored with the data so that snapshots carry it.
    """
    batch = Batch(engine)
    batch.put(_CONFIGURATION_KEY, pack(SystemRecord(index, command)), TYPE)
    return batch.columns()


def read_configuration(engine: Reader) -> Indexed:
    """Returns the last configuration entry that was applied to `engine`, or `UNKNOWN` if there is none.

    Raises Damaged if its record is corrupt.
    """
    record = engine.get(_CONFIGURATION_KEY)
    if record is None:
        return UNKNOWN
    index, command = unpack(record.value)
    return Indexed(index, Configuration.from_entry(command))


class ReplicaStore:
    """Manages the directory `shard-<id>` and opens storage engines on it.

    The caller owns each engine that it receives, and must close it before the directory is reopened or replaced.
    `on_damage` is called with any corruption that an engine finds after it was returned.

    Attributes:
        config: the node's configuration. The caller replaces it after CONFIG SET.
        path: the data directory.
        incoming_path: the directory in which a snapshot is received.
        repairs: how often corruption was found that the other replicas have to repair.
        is_only_replica: whether no other voter could refill this replica. The caller keeps it up to date.
        configuration: the Raft configuration in the data, at the time when the engine was opened.
    """

    def __init__(
        self,
        shard: int,
        config: Config,
        journal: Journal,
        disk: Disk,
        on_damage: OnDamage,
        *,
        clock: Clock,
        tunables: Tunables,
        is_only_replica: bool,
    ) -> None:
        self.path = config.dir / f"shard-{shard}"
        self.incoming_path = self.path.with_name(self.path.name + INCOMING)
        self.is_only_replica = is_only_replica
        self.configuration = UNKNOWN
        self._incoming_configuration = UNKNOWN
        self.repairs = 0
        self._shard_id = shard
        self.config = config
        self._journal = journal
        self._disk = disk
        self._clock = clock
        self._tunables = tunables
        self._on_damage = on_damage

    def open(self) -> Engine:
        """Opens the data at startup. If it is corrupt, missing or older than the journal, the replica starts empty and
        may not vote, and the leader refills it.

        Raises:
            Damaged, StartError: the data is unusable, and the shard has no other replica.
        """
        existed = self.path.exists()
        try:
            engine = self._open_engine()
            gap = self._reconcile(engine)
            if gap is None:
                return engine
            engine.close()
            corruption = Damaged(self.path, 0, gap if existed else "it is missing")
            if self.is_only_replica:
                raise StartError(f"{corruption}. {CANNOT_REPAIR}")
        except Damaged as error:
            if self.is_only_replica:
                raise
            corruption = error
        self.report_corruption(corruption)
        shard_log = self._journal.logs[self._shard_id]
        shard_log.lose()
        if shard_log.voter_status is VoterStatus.VOTER:
            shard_log.set_voter_status(VoterStatus.LEARNER)
        self._journal.flush_and_wait()  # until this is durable, the corrupt files are the only evidence of the loss
        return self.quarantine() if existed else self._open_engine()

    def reopen(self) -> Engine:
        """Opens the data again after its engine was closed. Raises Damaged or OSError."""
        return self._open_engine()

    def quarantine(self) -> Engine:
        """Moves the data directory out of the way and opens an empty one."""
        quarantine_directory(self.path, self.config.disk_headroom_bytes, self._disk, self._clock)
        return self._open_engine()

    def open_incoming(self, index: int, term: int, pause: Callable[[], None] = lambda: None) -> Engine:
        """Opens the received snapshot in `incoming_path`, and leaves the replica's current data untouched.

        A snapshot of another engine is converted first. This may run in another thread, and calls `pause` between
        slices of the work.

        Raises:
            EngineUnavailable: the snapshot's engine is not installed.
            OSError: the disk has no space for the conversion, or has failed.
            Damaged: the snapshot is corrupt, or does not end at entry `index` of `term`.
            NewerFormat: a newer version of respkv wrote the snapshot.
        """
        refuse_newer(self.incoming_path)
        opener = partial(open_snapshot, self.incoming_path, self.config.engine, self.config.disk_headroom_bytes)
        engine, self._incoming_configuration = self._open(opener, pause)
        if (engine.applied, engine.applied_term) != (index, term):
            engine.close()
            raise Damaged(self.incoming_path, 0, f"a snapshot up to {index} reaches {engine.applied}")
        return engine

    def install(self, engine: Engine) -> None:
        """Replaces the data with the snapshot that `open_incoming` has opened as `engine`."""
        engine.move_to(self.path)
        engine.merge_dead_ratio = self.config.merge_dead_ratio  # CONFIG SET may have changed it during the load
        self.configuration = self._incoming_configuration

    def available_bytes(self) -> int:
        """The disk space that an incoming snapshot may use."""
        try:
            free = self._disk.free_bytes(self.config.dir)
        except OSError as error:
            log.warning("disk_usage_unknown", reason=str(error))
            return 0
        return free - self.config.disk_headroom_bytes

    def report_corruption(self, error: Damaged) -> None:
        """Logs corruption, and counts a repair if there are other replicas to repair from."""
        log.error(
            "replica_damaged", shard=self._shard_id, file=str(error.file), offset=error.offset, reason=error.reason
        )
        if not self.is_only_replica:
            self.repairs += 1
            log.warning("replica_repairing", shard=self._shard_id)

    def _open_engine(self) -> Engine:
        engine, self.configuration = self._open(partial(open_engine, self.path, self.config.engine))
        return engine

    def _open(self, opener: Callable[..., Engine], pause: Callable[[], None] = lambda: None) -> tuple[Engine, Indexed]:
        """Opens an engine with `opener`, and returns it with the Raft configuration that is stored in it.

        Corruption that is found here is only raised: a corrupt snapshot says nothing about the replica's own data.
        """
        is_open = False
        options = EngineOptions(
            **LAYOUT,
            segment_bytes=self.config.segment_bytes,
            disk=self._disk,
            merge_dead_ratio=self.config.merge_dead_ratio,
            cache_bytes=self.config.read_cache_bytes // max(1, len(self._journal.logs)),
            pause=pause,
            repairs_files=False,
            tunables=self._tunables,
        )
        engine = opener(on_damage=lambda corruption: self._on_damage(corruption) if is_open else None, **options)
        try:
            configuration = read_configuration(engine)
            engine.has(INTENT_KEY, RECORDS_BUCKET)  # the state machine cannot be created if this lookup fails
        except Damaged:
            engine.close()
            raise
        is_open = True
        return engine, configuration

    def _reconcile(self, engine: Statistics) -> str | None:
        """Compares the data's applied index with the shard's Raft log, and resets the log if the data is ahead of it.

        Returns an error description if entries are missing between the data and the start of the log, else None.
        """
        shard_log, applied = self._journal.logs[self._shard_id], engine.applied
        term = shard_log.term_at(applied)
        if applied > shard_log.last_index or (term is not None and applied > 1 and term != engine.applied_term):
            # Applied entries are committed. The journal lost them in a power failure, or they came in a snapshot.
            log.warning("journal_behind_data", shard=self._shard_id, journal=shard_log.last_index, data=applied)
            shard_log.reset(applied, engine.applied_term)
        elif max(1, applied) < shard_log.base_index:
            return (
                f"it holds entries up to {applied}, but the journal starts after {shard_log.base_index}: "
                "the data are older than the journal"
            )
        return None
