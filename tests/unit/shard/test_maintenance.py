"""Replica maintenance: when a round syncs the data files, how far it trims the journal, and verification."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.journal import Journal
from respkv.raft.log import ENTRY_OVERHEAD_BYTES
from respkv.shard.replica import maintenance
from respkv.shard.replica.replica import Replica
from respkv.storage.errors import Damaged
from respkv.storage.record import Columns, encode_puts
from tests.support.clock import ManualTime
from tests.support.fault_disk import FaultDisk
from tests.support.lone_replica import lone_replica, small_config

FRAME_RECORDS = 10
FRAME_BYTES = FRAME_RECORDS * 125
SYNC_BYTES = 5 * FRAME_BYTES
ENTRY_BYTES = 1000
KEEP_ENTRIES = 20
KEEP_BYTES = KEEP_ENTRIES * ENTRY_BYTES
TUNABLES = Tunables(data_sync_every_bytes=SYNC_BYTES, maintenance_slice_records=FRAME_RECORDS)
CONNECTED_S = TUNABLES.members_connected_s


class InlineWorker:
    """A stub worker that runs jobs inline and calls `on_pause` at every pause."""

    submit = compute = None  # these tests write no large values and no vectors

    def __init__(self) -> None:
        self.on_pause: Callable[[], None] = lambda: None

    async def run(self, job: Callable[[], None]) -> None:
        job()

    async def pause(self) -> None:
        self.on_pause()


@pytest.fixture
def time() -> ManualTime:
    return ManualTime(now=0.0)


@pytest.fixture
def replica(tmp_path: Path, time: ManualTime) -> Iterator[Replica]:
    """A sole replica."""
    config = small_config(tmp_path, journal_keep_bytes=KEEP_BYTES)
    journal = Journal.open(tmp_path / "journal", [0], segment_bytes=64 << 10, disk=FaultDisk())
    made = lone_replica(config, journal, ("n1",), worker=InlineWorker(), clock=time.clock, tunables=TUNABLES)
    yield made
    made.close()
    journal.close()


def write(replica: Replica, frames: int) -> None:
    """Appends `frames` frames, each with new keys."""
    for _ in range(frames):
        keys = [b"%d:%04d" % (n, replica.engine.applied) for n in range(FRAME_RECORDS)]
        sizes, records = encode_puts(keys, [bytes(100)] * FRAME_RECORDS)
        replica.engine.append(replica.engine.applied + 1, 1, 0, Columns([0] * FRAME_RECORDS, keys, sizes, records))


def run_round(replica: Replica) -> None:
    asyncio.run(replica.maintenance._run_pass())


def test_a_round_syncs_once_the_byte_threshold_is_reached(replica: Replica) -> None:
    cask = replica.engine
    for _ in range(3):
        before = cask.synced
        write(replica, 3)
        run_round(replica)
        assert cask.synced == before
        write(replica, 3)
        run_round(replica)
        assert cask.synced == cask.applied


def test_writes_are_synced_during_slow_background_work(replica: Replica) -> None:
    cask = replica.engine
    unsynced: list[int] = []

    def on_pause() -> None:
        if len(unsynced) < 40:
            unsynced.append(cask.applied - cask.synced)
            write(replica, 1)

    write(replica, 2 * ((64 << 10) // FRAME_BYTES + 2))  # fills files, which must then be sealed and hinted
    replica.maintenance._worker.on_pause = on_pause  # type: ignore[attr-defined]
    run_round(replica)
    assert len(unsynced) == 40
    assert max(unsynced) <= SYNC_BYTES // FRAME_BYTES


@pytest.mark.slow
def test_disk_usage_stays_bounded_when_the_same_keys_are_overwritten(replica: Replica) -> None:
    cask, keys = replica.engine, [b"%d" % n for n in range(FRAME_RECORDS)]
    sizes, records = encode_puts(keys, [bytes(1000)] * FRAME_RECORDS)
    most = 0
    for _ in range(80):  # rounds
        for _ in range(4):
            cask.append(cask.applied + 1, 1, 0, Columns([0] * FRAME_RECORDS, keys, sizes, records))
        run_round(replica)
        most = max(most, cask.file_bytes)
    assert cask.is_busy
    assert most <= 4 * cask.segment_bytes < cask.written_bytes / 10


def test_a_hint_is_deferred_only_while_the_active_file_fills_quickly(replica: Replica) -> None:
    write(replica, (64 << 10) // FRAME_BYTES + 2)
    run_round(replica)
    file = replica.engine.files[0]
    assert (file.sealed, file.hinted) == (True, False)
    run_round(replica)
    assert file.hinted


# -- the journal's tail


def write_entry(replica: Replica) -> None:
    """Writes a frame and its Raft entry. The first call writes an extra frame for the base of the empty log."""
    write(replica, 1 if replica.engine.applied else 2)
    applied = replica.engine.applied
    replica.group.log.add(bytes(ENTRY_BYTES - ENTRY_OVERHEAD_BYTES), applied, 1)
    replica.group.core.jump_to(applied)


def trimmed_to(replica: Replica, entries: int) -> int:
    """Writes, syncs and trims `entries` entries one at a time, and returns the log's base index."""
    for _ in range(entries):
        write_entry(replica)
        replica._journal.flush_and_wait()
        replica.engine.flush()
        replica.maintenance._trim()
        replica._journal.flush_and_wait()
        replica._journal.release()
    return replica.group.log.base_index


def test_the_log_keeps_a_tail_of_the_configured_size(replica: Replica) -> None:
    assert trimmed_to(replica, 2 * KEEP_ENTRIES) == replica.engine.applied - KEEP_ENTRIES


def test_segments_pinned_for_an_archiver_are_released_when_other_shards_fill_the_journal(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shard's own log is within its limit; only the shared journal is too large."""
    held_from = trimmed_to(replica, 2 * KEEP_ENTRIES) + 5
    monkeypatch.setattr(replica.maintenance, "_needed_by_archivers", lambda _base: held_from)
    config, applied = replica._config, replica.engine.applied
    size = 0
    monkeypatch.setattr(Journal, "file_bytes", property(lambda _: size))
    monkeypatch.setattr(replica._journal, "pinned", lambda: {0: applied})
    size = 2 * config.journal_segment_bytes + maintenance.ARCHIVE_TIMES_MAX * config.journal_keep_bytes
    replica.maintenance._trim()
    assert replica.group.log.base_index <= held_from
    size += 1
    replica.maintenance._trim()
    assert replica.group.log.base_index == applied


def test_many_entries_that_were_kept_for_an_archiver_are_trimmed_in_steps(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    shard_log, last = replica.group.log, 2 * maintenance.RELEASE_ENTRIES
    shard_log.extend((b"", index, 1) for index in range(2, last + 1))
    replica.group.core.jump_to(last)
    monkeypatch.setattr(maintenance.ReplicaMaintenance, "_keep_bytes", shard_log.memory_bytes)
    monkeypatch.setattr(replica.maintenance, "engine", SimpleNamespace(synced=last))
    monkeypatch.setattr(replica.maintenance, "_stored_by_all", last)
    monkeypatch.setattr(replica._journal, "pinned", lambda: {0: last})
    replica._journal.is_idle = True
    for needed, base in ((5, 5), (None, 5 + maintenance.RELEASE_ENTRIES), (None, last)):
        monkeypatch.setattr(replica.maintenance, "_needed_by_archivers", lambda _base, needed=needed: needed)
        replica.maintenance._trim()
        assert shard_log.base_index == base


def idle_rounds(replica: Replica, time: ManualTime, *times_s: float) -> int:
    """Runs a round at each of the given times while the journal is idle and pinned. Returns the log's base index."""
    replica._journal.is_idle = True
    replica._journal.pinned = lambda: {0: replica.engine.applied}  # type: ignore[method-assign]
    for time_s in times_s:
        time.now = time_s
        run_round(replica)
    return replica.group.log.base_index


def add_peer(replica: Replica, monkeypatch: pytest.MonkeyPatch, *, leads: bool, matched: int) -> set[str]:
    """Gives the replica's group the member n2, and returns the set of connected members."""
    group, connected = replica.group, {"n2"}
    view = SimpleNamespace(shard=0, log=group.log, applied=group.applied, nodes={"n2": None}, leader=leads)
    view.follower, view.is_halted = group.follower, False
    view.is_connected, view.matched = connected.__contains__, lambda name: matched
    monkeypatch.setattr(replica.maintenance, "group", view)
    return connected


def test_an_idle_leader_keeps_only_what_a_follower_lacks(
    replica: Replica, time: ManualTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = trimmed_to(replica, KEEP_ENTRIES)
    add_peer(replica, monkeypatch, leads=True, matched=base + 5)
    assert idle_rounds(replica, time, 0, CONNECTED_S - 1) == base
    assert idle_rounds(replica, time, CONNECTED_S, 100, 200) == base + 5


@pytest.mark.parametrize("leads", [True, False])
def test_an_idle_replica_keeps_its_tail_until_an_absent_member_has_been_back_for_a_while(
    replica: Replica, time: ManualTime, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    base = trimmed_to(replica, KEEP_ENTRIES)
    connected = add_peer(replica, monkeypatch, leads=leads, matched=replica.engine.applied)
    assert idle_rounds(replica, time, 0) == base
    connected.clear()
    assert idle_rounds(replica, time, 1, 100) == base
    connected.add("n2")
    assert idle_rounds(replica, time, 101, 102) == base
    assert idle_rounds(replica, time, 101 + CONNECTED_S) == replica.engine.applied


# -- verification


def test_writes_are_synced_and_the_log_is_trimmed_during_a_verification(replica: Replica) -> None:
    cask, shard_log = replica.engine, replica.group.log
    unsynced, entries = [0], [0]

    def on_pause() -> None:
        if len(unsynced) < 60:
            unsynced.append(cask.applied - cask.synced)
            entries.append(len(shard_log))
            write_entry(replica)

    for _ in range(2 * (64 << 10) // FRAME_BYTES):
        write_entry(replica)
    run_round(replica)  # seals the full files
    replica.maintenance._worker.on_pause = on_pause  # type: ignore[attr-defined]
    replica.maintenance.verify_requested = True
    asyncio.run(replica.maintenance._verify(cask))
    assert len(unsynced) > 20
    assert max(unsynced[2:]) <= SYNC_BYTES // FRAME_BYTES
    assert max(entries[2:]) <= KEEP_ENTRIES + SYNC_BYTES // FRAME_BYTES + 1


def test_a_running_verification_satisfies_repeated_requests(replica: Replica) -> None:
    started = 0
    verify = replica.engine.verify

    def counted() -> Any:
        nonlocal started
        started += 1
        return verify()

    def request_verify() -> None:
        if not replica.maintenance.recently_verified:
            replica.maintenance.verify_requested = True

    write(replica, 2 * (64 << 10) // FRAME_BYTES)
    run_round(replica)
    replica.engine.verify = counted  # type: ignore[method-assign]
    replica.maintenance._worker.on_pause = request_verify  # type: ignore[attr-defined]
    request_verify()
    for _ in range(3):
        run_round(replica)
    assert started == 1
    assert replica.maintenance.recently_verified


def test_a_verification_that_finds_corruption_clears_the_request_but_does_not_count_as_verified(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    def verify() -> Any:
        yield None
        raise Damaged(replica.store.path, 0, "bad")

    found: list[Damaged] = []
    monkeypatch.setattr(replica.engine, "verify", verify)
    monkeypatch.setattr(replica.engine, "on_damage", found.append)
    replica.maintenance.verify_requested = True
    run_round(replica)
    assert found
    assert not replica.maintenance.verify_requested
    assert not replica.maintenance.recently_verified


def test_a_synced_tail_of_the_log_does_not_make_rocksdb_flush(replica: Replica) -> None:
    replica.engine.has_keys_in_memory = False
    for _ in range(KEEP_ENTRIES):
        write_entry(replica)
    run_round(replica)
    write_entry(replica)
    run_round(replica)
    assert replica.engine.synced == replica.engine.applied - 1


def test_the_log_is_trimmed_during_a_long_pass(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "OVERSHOOT_BYTES_MIN", 0)
    monkeypatch.setattr(replica.maintenance, "_tunables", Tunables())  # no sync is due for the data's sake
    for _ in range(2 * KEEP_ENTRIES):
        write_entry(replica)
    asyncio.run(replica.maintenance._step(replica.engine, None))
    assert replica.group.log.memory_bytes == KEEP_BYTES
