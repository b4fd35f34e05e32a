"""A replica's lifecycle: reconciling journal and data at startup, and receiving snapshots."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from respkv.config import Config
from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.keyspace.system import LAYOUT
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.messages import (
    APPEND,
    SNAPSHOT_ACK,
    SNAPSHOT_BEGIN,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    Append,
    SnapshotAck,
    SnapshotBegin,
    SnapshotChunk,
    SnapshotEnd,
)
from respkv.shard.replica.errors import StartError
from respkv.shard.replica.replica import Replica
from respkv.storage.batch import Columns
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.errors import Damaged, NewerFormat
from respkv.storage.record import encode_puts
from tests.support.fault_disk import FaultDisk
from tests.support.lone_replica import THREE, lone_replica, small_config
from tests.unit.node.support import files, set_version


def _ignore(*_: Any) -> bool:
    return True


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return small_config(tmp_path)


@pytest.fixture
def make_replica(config: Config) -> Iterator[Callable[..., Replica]]:
    """Creates replicas, and closes their engines and journals after the test."""
    opened = ExitStack()

    def make(replicas: tuple[str, ...] = THREE, **arguments: Any) -> Replica:
        journal = Journal.open(config.dir / "journal", [0], segment_bytes=1 << 16, disk=FaultDisk())
        opened.callback(journal.close)
        replica = lone_replica(config, journal, replicas, **arguments)
        opened.callback(lambda: replica.engine.close())  # noqa: PLW0108 - a repair or a snapshot replaces the engine
        return replica

    with opened:
        yield make


def _journal(config: Config, entries: list[tuple[int, int]], base: int = 1) -> None:
    """Writes a journal with these (index, term) entries, trimmed to `base`."""
    journal = Journal.open(config.dir / "journal", [0], segment_bytes=1 << 16)
    for index, term in entries:
        journal.logs[0].add(b"\x01", index, term)
    journal.logs[0].trim(base)
    journal.close()


def _data(config: Config, applied: int, term: int) -> None:
    with Bitcask(config.dir / "shard-0", buckets=SLOTS, bucket_of=slot_of) as cask:
        cask.append(applied, term, 1, Columns([], [], [], b""))


def test_a_journal_that_lost_applied_entries_resumes_at_the_applied_index(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    _journal(config, [(index, 1) for index in range(2, 10)])
    _data(config, 20, 3)
    with_data = make_replica()
    assert with_data.group.log[-1][1:] == (20, 3)
    assert with_data.group.applied == 20


def test_entries_that_a_snapshot_has_replaced_do_not_survive_a_restart(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    _journal(config, [(index, 1) for index in range(2, 200)])
    _data(config, 150, 4)
    replica = make_replica()
    assert replica.group.log[-1][1:] == (150, 4)
    replica.group.receive("n2", Append(APPEND, 0, 5, 150, 150, 4, 0.0, [(b"\x01", 151, 5)]))
    assert replica.group.log[-1][1:] == (151, 5)


def test_a_log_that_matches_the_data_is_kept(config: Config, make_replica: Callable[..., Replica]) -> None:
    _journal(config, [(index, 2) for index in range(2, 200)], base=40)
    _data(config, 150, 2)
    replica = make_replica()
    assert (replica.group.log.base_index, replica.group.log.last_index, replica.group.applied) == (40, 199, 150)


def test_a_sole_replica_rejects_data_older_than_its_journal(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    _journal(config, [(index, 2) for index in range(2, 200)], base=160)
    _data(config, 150, 2)
    with pytest.raises(StartError, match="older than the journal"):
        make_replica(("n1",))


def test_a_repair_keeps_settings_and_counters(make_replica: Callable[..., Replica]) -> None:
    replica = make_replica()
    corrupted = replica.machine
    corrupted.settings.slow_s, corrupted.lookups.hits, corrupted.lookups.misses = 0.5, 3, 2
    replica._start_over()
    machine = replica.machine
    assert machine is not corrupted
    assert (machine.settings.slow_s, machine.lookups.hits, machine.lookups.misses) == (0.5, 3, 2)


def test_a_partial_snapshot_is_removed_at_startup(config: Config, make_replica: Callable[..., Replica]) -> None:
    left = config.dir / "shard-0.incoming"
    left.mkdir(parents=True)
    (left / "000001.0.data").write_bytes(bytes(1000))
    make_replica()
    assert not left.exists()


@pytest.mark.parametrize("free_mib", [0, 299, 300, None])
def test_a_snapshot_is_rejected_unless_it_fits_above_the_disk_headroom(
    config: Config, make_replica: Callable[..., Replica], free_mib: int | None
) -> None:
    disk = FaultDisk(free=(free_mib or 0) << 20)
    if free_mib is None:
        disk.fail("free_bytes")
    replica: Any = make_replica(disk=disk)
    answers: list[Any] = []
    replica.installer.receiver._send = lambda peer, message: answers.append((peer, message))
    assert config.disk_headroom_bytes < 300 << 20
    size = (300 << 20) - config.disk_headroom_bytes
    replica.receive("n2", SnapshotBegin(SNAPSHOT_BEGIN, 0, 5, 1, 10, 1, [["000001.0.data", size]]))
    fits = free_mib == 300
    assert answers == [("n2", SnapshotAck(SNAPSHOT_ACK, 0, 5, 0 if fits else -1))]
    assert replica.store.incoming_path.exists() is fits
    replica.receive("n2", SnapshotChunk(SNAPSHOT_CHUNK, 0, 5, 0, 0, 0, b"x"))
    assert answers[-1] == ("n2", SnapshotAck(SNAPSHOT_ACK, 0, 5, 1 if fits else -1))


class Receiver:
    """A follower that has applied entry 150 and has received a snapshot of the keys `first` and `last` at entry 200.

    The jobs of its background thread run when the test calls `run_jobs`.
    """

    def __init__(self, config: Config, make_replica: Callable[..., Replica], change: Callable[[Path], object]) -> None:
        with Bitcask(config.dir / "leader", **LAYOUT) as cask:
            for index, key in enumerate((b"first", b"last"), 199):
                cask.append(index, 2, 1, Columns([slot_of(key)], [key], *encode_puts([key], [b"value"])))
            with cask.snapshot() as snapshot:
                (file,) = snapshot.files
                sent = config.dir / file.name
                sent.write_bytes(os.pread(file.fd, file.length, 0))
        change(sent)
        _journal(config, [(index, 2) for index in range(2, 151)])
        _data(config, 150, 2)
        self.replica: Any = make_replica()
        self.acks: list[int] = []
        self._jobs: list[tuple[Callable[[], None], Callable[[BaseException | None], None]]] = []
        self.replica._worker.submit_slow = lambda *job: self._jobs.append(job)
        self.replica.installer.receiver._send = lambda _peer, message: self.acks.append(message.chunks)
        self.replica.receive("n2", SnapshotBegin(SNAPSHOT_BEGIN, 0, 5, 2, 200, 2, [[file.name, file.length]]))
        self.replica.receive("n2", SnapshotChunk(SNAPSHOT_CHUNK, 0, 5, 0, 0, 0, sent.read_bytes()))
        self.replica.receive("n2", SnapshotEnd(SNAPSHOT_END, 0, 5, 1))

    def run_jobs(self) -> None:
        while self._jobs:
            job, done = self._jobs.pop(0)
            try:
                job()
            except Exception as error:  # noqa: BLE001 - passed to `done`, as the real worker does
                done(error)
            else:
                done(None)

    def append_up_to(self, last: int) -> None:
        """Delivers and commits the entries from 151 to `last`."""
        entries = [(b"\x01", index, 2) for index in range(151, last + 1)]
        self.replica.receive("n3", Append(APPEND, 0, 3, last, 150, 2, 0.0, entries))
        while self.replica.group.applied < last:
            self.replica.group.apply_committed()

    def assert_refused(self, applied: int) -> None:
        replica = self.replica
        assert (self.acks[-1], replica.store.incoming_path.exists(), replica.installer.receiver.busy) == (
            -1,
            False,
            False,
        )
        assert (replica.engine.applied, replica.engine.closed, replica.repairs) == (applied, False, 0)
        assert replica.group.log.voter_status is VoterStatus.VOTER


def test_a_voter_loads_a_snapshot_in_the_background_and_follows_raft_meanwhile(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    receiver = Receiver(config, make_replica, _ignore)
    replica = receiver.replica
    receiver.append_up_to(160)
    replica.tick()
    assert (replica.engine.applied, replica.group.leader_id, receiver.acks) == (160, "n3", [0, 1, 1])
    receiver.run_jobs()
    assert (replica.group.applied, replica.engine.find(b"last"), receiver.acks[-1]) == (200, b"value", 2)
    assert (replica.engine.path, replica.store.incoming_path.exists()) == (replica.store.path, False)


def test_a_lost_link_or_another_transfer_does_not_disturb_the_load_of_a_snapshot(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    receiver = Receiver(config, make_replica, _ignore)
    receiver.replica.link_down("n2")
    receiver.replica.receive("n3", SnapshotBegin(SNAPSHOT_BEGIN, 0, 6, 3, 300, 3, [["000001.0.data", 10]]))
    assert receiver.acks[-1] == -1
    receiver.run_jobs()
    assert receiver.replica.group.applied == 200


def test_a_snapshot_is_discarded_if_the_replica_passes_it_during_the_load(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    receiver = Receiver(config, make_replica, _ignore)
    receiver.append_up_to(201)
    receiver.run_jobs()
    receiver.assert_refused(applied=201)


def test_a_repair_cancels_the_load_of_a_snapshot(config: Config, make_replica: Callable[..., Replica]) -> None:
    receiver = Receiver(config, make_replica, _ignore)
    receiver.replica._start_over()
    receiver.run_jobs()
    assert (receiver.replica.engine.applied, receiver.acks[-1], receiver.replica.installer.receiver.busy) == (
        0,
        -1,
        False,
    )


@pytest.mark.parametrize("corrupted", [b"first", b"last"])
def test_a_corrupt_snapshot_is_refused_and_the_replica_keeps_its_data(
    config: Config, make_replica: Callable[..., Replica], corrupted: bytes
) -> None:
    """Corruption in the last frame looks like a torn write, so only the applied index reveals it."""
    receiver = Receiver(
        config, make_replica, lambda file: file.write_bytes(file.read_bytes().replace(corrupted, corrupted.upper()))
    )
    receiver.run_jobs()
    receiver.assert_refused(applied=150)


def test_corruption_that_is_found_while_a_snapshot_is_checked_is_not_the_replicas(
    config: Config, make_replica: Callable[..., Replica], monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_configuration(engine: Any) -> None:
        engine.on_damage(corruption := Damaged(engine.path, 0, "a bad checksum"))
        raise corruption

    receiver = Receiver(config, make_replica, _ignore)
    monkeypatch.setattr("respkv.shard.replica.store.read_configuration", read_configuration)
    receiver.run_jobs()
    receiver.assert_refused(applied=150)


def test_a_snapshot_in_a_newer_format_stops_the_node_and_keeps_its_data(
    config: Config, make_replica: Callable[..., Replica]
) -> None:
    receiver = Receiver(config, make_replica, lambda file: set_version(file, b"2", 60))
    replica = receiver.replica
    before = files(replica.store.path)
    with pytest.raises(NewerFormat, match="run the newer version"):
        receiver.run_jobs()
    assert (replica.engine.applied, replica.repairs) == (150, 0)
    assert files(replica.store.path) == before


def test_maintenance_drops_an_obsolete_incoming_snapshot(
    make_replica: Callable[..., Replica], monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = make_replica()
    asked: list[int] = []
    monkeypatch.setattr(replica.installer.receiver, "drop_if_obsolete", asked.append)
    monkeypatch.setattr(replica.cleanup, "start", lambda: None)
    monkeypatch.setattr(replica.maintenance, "start", lambda: None)
    replica.start_maintenance()
    assert asked == [replica.group.applied]


@pytest.mark.parametrize("ends", ["close", "_start_over"])
def test_the_engine_is_closed_only_after_a_large_write_in_flight_finishes(
    make_replica: Callable[..., Replica], monkeypatch: pytest.MonkeyPatch, ends: str
) -> None:
    replica = make_replica()
    order: list[str] = []
    cask, close = replica.engine, replica.engine.close
    monkeypatch.setattr(cask, "close", lambda: (order.append("closed"), close()))

    def slices() -> Any:
        yield lambda: order.append("written")

    applier = replica.handle.attachment.applier._chunked_applier
    monkeypatch.setattr(applier, "_offload", lambda job, _done: job)  # the job ends only when it is waited for
    assert not applier.advance(slices)
    getattr(replica, ends)()
    assert order == ["written", "closed"]
    if ends != "close":
        replica.close()
