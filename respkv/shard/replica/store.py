"""The data directory of one replica: opening it, reconciling it with the journal, and replacing its contents."""

from __future__ import annotations

from collections.abc import Callable

import structlog

from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.keyspace.system import LAYOUT
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.snapshot import INCOMING
from respkv.shard.replica.repair import StartError, quarantine_directory
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.opening import install_snapshot, open_engine, refuse_newer

log = structlog.get_logger()


class ReplicaStore:
    """Manages the directory `shard-<id>` and opens storage engines on it.

    The caller owns each engine that it receives, and must close it before it asks for the next one. `on_open` is called
    with every engine as soon as it is open.

    Attributes:
        path: the data directory.
        incoming_path: the directory in which a snapshot is received.
        repairs: how often corruption was found that the other replicas have to repair.
    """

    def __init__(
        self, shard: Shard, config: Config, journal: Journal, disk: Disk, on_open: Callable[[Engine], None]
    ) -> None:
        self.path = config.dir / f"shard-{shard.id}"
        self.incoming_path = self.path.with_name(self.path.name + INCOMING)
        self.is_only_replica = len(shard.replicas) == 1
        self.repairs = 0
        self._shard_id = shard.id
        self._config = config
        self._journal = journal
        self._disk = disk
        self._on_open = on_open

    def open(self) -> Engine:
        """Opens the data at startup. If it is corrupt, missing or older than the journal, the replica starts empty as a
        learner, and the leader refills it.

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
                raise StartError(str(corruption))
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

    def quarantine(self) -> Engine:
        """Moves the data directory out of the way and opens an empty one."""
        quarantine_directory(self.path, self._config.disk_headroom_bytes, self._disk)
        return self._open_engine()

    def check_incoming(self) -> None:
        """Raises `NewerFormat` if a newer version of respkv wrote the received snapshot."""
        refuse_newer(self.incoming_path)

    def install(self, index: int, term: int) -> Engine:
        """Replaces the data with the received snapshot and opens it.

        Raises:
            Damaged: the snapshot is corrupt, or does not end at entry `index` of `term`.
        """
        install_snapshot(self.path, self.incoming_path, self._disk)
        engine = self._open_engine()
        if (engine.applied, engine.applied_term) != (index, term):
            engine.close()
            raise Damaged(self.path, 0, f"a snapshot up to {index} reaches {engine.applied}")
        return engine

    def available_bytes(self) -> int:
        """The disk space that an incoming snapshot may use."""
        try:
            free = self._disk.free_bytes(self._config.dir)
        except OSError as error:
            log.warning("disk_usage_unknown", reason=str(error))
            return 0
        return free - self._config.disk_headroom_bytes

    def report_corruption(self, error: Damaged) -> None:
        """Logs corruption, and counts a repair if there are other replicas to repair from."""
        log.error(
            "replica_damaged", shard=self._shard_id, file=str(error.file), offset=error.offset, reason=error.reason
        )
        if not self.is_only_replica:
            self.repairs += 1
            log.warning("replica_repairing", shard=self._shard_id)

    def _open_engine(self) -> Engine:
        engine = open_engine(
            self.path,
            **LAYOUT,
            segment_bytes=self._config.segment_bytes,
            disk=self._disk,
            merge_dead_ratio=self._config.merge_dead_ratio,
            cache_bytes=self._config.read_cache_bytes // max(1, len(self._journal.logs)),
        )
        self._on_open(engine)
        return engine

    def _reconcile(self, engine: Engine) -> str | None:
        """Resets the shard's Raft log if the data is ahead of it. Describes the gap if the log starts after the data
        ends, and otherwise returns None."""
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
