"""Snapshot transfer from a leader to a follower, which installs all of it or nothing."""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft.messages import (
    SNAPSHOT_ACK,
    SNAPSHOT_BEGIN,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    SnapshotAck,
    SnapshotBegin,
    SnapshotChunk,
    SnapshotEnd,
)
from respkv.raft.snapshot import (
    CHUNK_BYTES,
    STALLED_S,
    SYNC_BYTES,
    WINDOW,
    SnapshotReceiver,
    SnapshotSender,
    remove_leftovers,
)
from respkv.shard.replica.snapshots import RETRY_MAX_S, RETRY_S, Snapshots, chunk_reader
from respkv.storage.engine import SnapshotFile
from respkv.system import platform
from respkv.system.clock import Clock
from tests.support.clock import ManualTime
from tests.support.fault_disk import FaultDisk


@dataclass
class File:
    name: str
    fd: int
    length: int

    read_for_replica = SnapshotFile.read_for_replica


@dataclass
class FakeSource:
    index: int
    term: int
    files: list[File] = field(default_factory=list)
    closed: int = 0

    def close(self) -> None:
        self.closed += 1
        for file in self.files:
            os.close(file.fd)


class Transfer:
    """A sender and a receiver whose messages the test delivers by hand."""

    def __init__(self, path: Path, contents: dict[str, bytes], index: int = 100, applied: int = 50) -> None:
        path.mkdir(exist_ok=True)
        files = []
        for name, content in contents.items():
            (path / name).write_bytes(content + b"what is written behind the fixed prefix")
            files.append(File(name, os.open(path / name, os.O_RDONLY), len(content)))
        self.source = FakeSource(index, 7, files)
        self.incoming = path / "incoming"
        self.applied = applied
        self.installed: list[tuple[int, int]] = []
        self.to_follower: deque[Any] = deque()
        self.to_leader: deque[Any] = deque()
        self.room = 1 << 40
        self.disk = FaultDisk()
        self.receiver = SnapshotReceiver(3, self.incoming, self.disk, self._answer, self._install, lambda: self.room)
        self.sender = SnapshotSender(
            3, 11, 8, self.source, self._send, 0.0, read_chunk=chunk_reader(None, self.source.files).chunk
        )

    def _send(self, message: Any) -> bool:
        self.to_follower.append(message)
        return True

    def _answer(self, peer: str, message: Any) -> bool:
        assert peer == "leader"
        self.to_leader.append(message)
        return True

    def _install(self, index: int, term: int) -> None:
        self.installed.append((index, term))
        self.contents = {path.name: path.read_bytes() for path in self.incoming.iterdir()}

    def receive(self, peer: str = "leader") -> Any:
        message = self.to_follower.popleft()
        self.receiver.receive(peer, message, self.applied)
        return message

    def acknowledge(self, now: float = 0.0) -> None:
        kind, shard, transfer, chunks = self.to_leader.popleft()
        assert (kind, shard) == (SNAPSHOT_ACK, 3)
        self.sender.acknowledged(transfer, chunks, now)

    def run(self) -> None:
        while self.to_follower or self.to_leader:
            while self.to_follower:
                self.receive()
            while self.to_leader:
                self.acknowledge()


CONTENTS = {"1.data": os.urandom(3 * CHUNK_BYTES + 17), "2.data": b"", "3.data": b"x", "4.data": bytes(CHUNK_BYTES)}


@pytest.fixture
def transfer(tmp_path: Path) -> Iterator[Transfer]:
    made = Transfer(tmp_path, CONTENTS)
    yield made
    made.sender.stop()


def test_all_files_arrive_intact_and_are_installed_once(transfer: Transfer) -> None:
    transfer.run()
    assert transfer.installed == [(100, 7)]
    assert transfer.contents == CONTENTS
    assert transfer.sender.finished
    assert transfer.sender.delivered
    assert transfer.source.closed == 1
    assert not transfer.receiver.busy


def test_a_large_snapshot_is_synced_incrementally(tmp_path: Path) -> None:
    transfer = Transfer(tmp_path / "t", {"a": bytes(3 * SYNC_BYTES + CHUNK_BYTES), "b": bytes(CHUNK_BYTES)})
    calls = transfer.disk.record("write sync")
    transfer.run()
    assert transfer.installed
    unsynced, most = {}, 0
    for call in calls:
        unsynced[call.fd] = unsynced.get(call.fd, 0) + call.size_bytes if call.method == "write" else 0
        most = max(most, sum(unsynced.values()))
    assert 0 < most <= SYNC_BYTES
    assert not any(unsynced.values())


def test_each_chunk_is_written_back_when_it_arrives(transfer: Transfer, monkeypatch: pytest.MonkeyPatch) -> None:
    ranges = []
    monkeypatch.setattr(platform, "start_writeback", lambda _fd, offset, size: ranges.append((offset, size)))
    transfer.run()
    assert ranges[:2] == [(0, CHUNK_BYTES), (CHUNK_BYTES, CHUNK_BYTES)]
    assert sum(size for _, size in ranges) == sum(map(len, CONTENTS.values()))


def test_a_snapshot_without_files_or_with_empty_ones_arrives(tmp_path: Path) -> None:
    for number, contents in enumerate(({}, {"1": b""}, {"1": b"", "2": b"", "3": b"x"})):
        transfer = Transfer(tmp_path / str(number), contents)
        transfer.run()
        assert transfer.installed == [(100, 7)]
        assert transfer.contents == contents
        assert transfer.sender.finished


def test_nothing_is_installed_before_the_last_byte(transfer: Transfer) -> None:
    while not transfer.installed:
        assert transfer.receiver.busy or transfer.to_follower[0][0] == SNAPSHOT_BEGIN
        message = transfer.receive()
        while transfer.to_leader:
            transfer.acknowledge()
    assert message[0] == SNAPSHOT_END


def test_no_more_than_the_window_is_in_flight(tmp_path: Path) -> None:
    transfer = Transfer(tmp_path, {"big": bytes(30 * CHUNK_BYTES)})
    transfer.receive()
    transfer.acknowledge()
    assert len(transfer.to_follower) == WINDOW
    for received in range(1, 20):
        transfer.receive()
        transfer.acknowledge()
        assert len(transfer.to_follower) == WINDOW, received
    transfer.sender.stop()


def test_a_stalled_transfer_is_aborted(transfer: Transfer) -> None:
    transfer.receive()
    transfer.acknowledge(now=1.0)
    transfer.sender.tick(1.0 + STALLED_S)
    assert not transfer.sender.finished
    transfer.sender.tick(1.1 + STALLED_S)
    assert transfer.sender.finished
    assert transfer.source.closed == 1
    transfer.run()
    assert transfer.installed == [] or transfer.contents == CONTENTS


def test_a_file_that_cannot_be_read_ends_the_transfer(tmp_path: Path) -> None:
    transfer = Transfer(tmp_path, CONTENTS)
    os.close(transfer.source.files[0].fd)
    transfer.source.files[0].fd = os.open(tmp_path, os.O_RDONLY)  # reading a directory raises OSError
    transfer.run()
    assert transfer.sender.finished
    assert transfer.source.closed == 1
    assert transfer.installed == []


def test_a_refusal_ends_the_transfer(transfer: Transfer) -> None:
    transfer.sender.acknowledged(99, -1, 0.0)
    assert not transfer.sender.finished, "of another transfer"
    transfer.sender.acknowledged(11, -1, 0.0)
    assert transfer.sender.finished
    transfer.sender.acknowledged(11, 3, 0.0)
    transfer.sender.stop()
    assert transfer.source.closed == 1


@pytest.mark.parametrize("lost", [1, 2, 3])
def test_a_chunk_that_is_missing_ends_the_transfer_and_leaves_nothing(transfer: Transfer, lost: int) -> None:
    transfer.receive()
    transfer.acknowledge()
    for _ in range(lost):
        transfer.receive()
    transfer.to_follower.popleft()
    transfer.run()
    assert transfer.installed == []
    assert transfer.sender.finished
    assert not transfer.incoming.exists()


def test_a_chunk_beyond_the_end_of_its_file_ends_the_transfer(transfer: Transfer) -> None:
    transfer.receive()
    transfer.receiver.receive("leader", SnapshotChunk(SNAPSHOT_CHUNK, 3, 11, 0, 2, 0, b"xy"), 50)
    assert transfer.to_leader[-1][3] == -1
    assert not transfer.incoming.exists()


def test_an_end_with_the_wrong_chunk_count_aborts_the_transfer(transfer: Transfer) -> None:
    transfer.receive()
    transfer.receiver.receive("leader", SnapshotEnd(SNAPSHOT_END, 3, 11, 2), 50)
    assert transfer.to_leader[-1][3] == -1
    assert transfer.installed == []


def test_a_snapshot_that_is_not_ahead_is_refused(tmp_path: Path) -> None:
    for number, applied in enumerate((100, 101)):
        transfer = Transfer(tmp_path / str(number), CONTENTS, applied=applied)
        transfer.run()
        assert transfer.installed == []
        assert transfer.sender.finished
        assert not transfer.incoming.exists()


def test_a_snapshot_that_another_leader_has_overtaken_never_moves_the_replica_back(transfer: Transfer) -> None:
    while transfer.to_follower[0][0] != SNAPSHOT_END:
        transfer.receive()
        while transfer.to_leader:
            transfer.acknowledge()
    transfer.applied = 200
    transfer.run()
    assert transfer.installed == []
    assert transfer.sender.finished
    assert not transfer.incoming.exists()


def test_a_snapshot_from_a_deposed_leader_is_cleaned_up(transfer: Transfer) -> None:
    """The sender has gone silent, and another leader has sent the entries."""
    transfer.receive()
    transfer.acknowledge()
    transfer.receive()
    transfer.receiver.drop_if_obsolete(99)
    assert transfer.receiver.busy
    assert transfer.incoming.exists()
    transfer.receiver.drop_if_obsolete(100)
    assert not transfer.receiver.busy
    assert not transfer.incoming.exists()


def test_a_new_transfer_replaces_the_current_one_whose_chunks_are_then_refused(transfer: Transfer) -> None:
    transfer.receive()
    transfer.acknowledge()
    answers: list[Any] = []
    transfer.receiver._send = lambda peer, message: answers.append((peer, message[3])) is None
    transfer.receiver.receive("other", SnapshotBegin(SNAPSHOT_BEGIN, 3, 12, 9, 300, 9, [["f", 1]]), 50)
    transfer.receiver.receive("leader", transfer.to_follower.popleft(), 50)
    transfer.receiver.receive("other", SnapshotChunk(SNAPSHOT_CHUNK, 3, 12, 0, 0, 0, b"y"), 50)
    transfer.receiver.receive("other", SnapshotEnd(SNAPSHOT_END, 3, 12, 1), 50)
    assert answers == [("other", 0), ("leader", -1), ("other", 1), ("other", 2)]
    assert transfer.installed == [(300, 9)]
    assert transfer.contents == {"f": b"y"}


def test_a_lost_link_aborts_only_its_own_transfer(transfer: Transfer) -> None:
    transfer.receive()
    transfer.receiver.drop("other")
    assert transfer.receiver.busy
    transfer.receiver.drop("leader")
    assert not transfer.receiver.busy
    assert not transfer.incoming.exists()


@pytest.mark.parametrize("name", ["../evil", "/etc/evil", ".hidden", "a/b", "..", "."])
def test_file_names_outside_the_directory_are_refused(tmp_path: Path, name: str) -> None:
    transfer = Transfer(tmp_path, {})
    with pytest.raises(ValueError, match="may not contain"):
        transfer.receiver.receive("leader", SnapshotBegin(SNAPSHOT_BEGIN, 3, 11, 8, 100, 7, [[name, 1]]), 50)
    transfer.receiver.drop()
    assert not (tmp_path / "evil").exists()


# -- full disks


def assert_refused(transfer: Transfer) -> None:
    assert transfer.installed == []
    assert not transfer.receiver.busy
    assert not transfer.incoming.exists()
    assert transfer.sender.finished
    assert not transfer.sender.delivered


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE])
@pytest.mark.parametrize(("kind", "after"), [("create", 0), ("create", 2), ("write", 0), ("write", 3)])
def test_a_follower_with_a_full_disk_refuses_the_snapshot_and_keeps_running(
    transfer: Transfer, kind: str, after: int, code: int
) -> None:
    transfer.disk.fail(kind, code, skip=after)
    transfer.run()
    assert_refused(transfer)
    assert not transfer.disk.descriptors


def test_the_disk_has_room_again_and_the_next_snapshot_arrives(tmp_path: Path) -> None:
    transfer = Transfer(tmp_path, CONTENTS)
    transfer.room = 0
    transfer.run()
    assert_refused(transfer)
    transfer.room = 1 << 40
    transfer.source.files = [
        File(name, os.open(tmp_path / name, os.O_RDONLY), len(content)) for name, content in CONTENTS.items()
    ]
    transfer.sender = SnapshotSender(
        3, 12, 8, transfer.source, transfer._send, 0.0, read_chunk=chunk_reader(None, transfer.source.files).chunk
    )
    transfer.run()
    assert transfer.installed
    assert transfer.contents == CONTENTS


@pytest.mark.parametrize(("kind", "code"), [("create", errno.EIO), ("write", errno.EIO), ("sync", errno.ENOSPC)])
def test_a_failing_disk_is_not_mistaken_for_a_full_one(transfer: Transfer, kind: str, code: int) -> None:
    """After a failed sync the content of the disk is unknown, whatever the error code."""
    transfer.disk.fail(kind, code)
    with pytest.raises(OSError, match=os.strerror(code)):
        transfer.run()


@pytest.mark.parametrize("short_by", [0, 1])
def test_a_snapshot_begins_only_if_there_is_room_for_all_of_it(transfer: Transfer, short_by: int) -> None:
    transfer.room = sum(map(len, CONTENTS.values())) - short_by
    transfer.receive()
    assert transfer.incoming.exists() is not bool(short_by)
    transfer.run()
    if short_by:
        assert_refused(transfer)
    else:
        assert transfer.contents == CONTENTS


def test_a_snapshot_preserves_the_disk_headroom_despite_concurrent_writers(tmp_path: Path) -> None:
    transfer = Transfer(tmp_path, {"a": bytes(3 * SYNC_BYTES)})

    def receive_until_the_next_sync() -> None:
        for _ in range(SYNC_BYTES // CHUNK_BYTES):
            transfer.acknowledge()
            transfer.receive()

    transfer.receive()
    receive_until_the_next_sync()
    assert transfer.receiver.busy
    transfer.room = -1
    receive_until_the_next_sync()
    assert not transfer.incoming.exists()
    transfer.run()
    assert_refused(transfer)


def test_only_the_leftovers_of_transfers_are_removed(tmp_path: Path) -> None:
    for name in ("journal", "shard-0", "shard-0.incoming", "shard-1", "shard-1.damaged-17", "shard-12.incoming"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "000001.0.data").write_bytes(b"x")
    remove_leftovers(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["journal", "shard-0", "shard-1", "shard-1.damaged-17"]


# -- the leader: when a transfer starts, and which entries its receiver needs


class FakeGroup:
    shard, term, leader = 3, 8, True
    tunables = DEFAULT_TUNABLES

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.needs_snapshot = {"n2"}
        self.connected = {"n2", "n3"}
        self.acknowledged = {"n2": 0, "n3": 0}

    def is_connected(self, name: str) -> bool:
        return name in self.connected

    def matched(self, name: str) -> int:
        return self.acknowledged[name]

    def snapshot_delivered(self, name: str, _index: int) -> None:
        self.needs_snapshot.discard(name)


class Leader:
    """A leader's transfers at `time`. `answer` sends a follower's response to the newest message of a transfer."""

    def __init__(self) -> None:
        self.time = ManualTime()
        self.group: Any = FakeGroup(self.time.clock)
        self.transfers: dict[str, int] = {}
        self.snapshots = Snapshots(self.group, send=self._send)

    def _send(self, peer: str, message: Any) -> bool:
        self.transfers[peer] = message[2]
        return True

    def begin(self, index: int = 100) -> set[str]:
        wanted = self.snapshots.supervise()
        cask: Any = SimpleNamespace(snapshot=lambda: FakeSource(index, 7))
        self.snapshots.begin(wanted, cask)
        return wanted

    def answer(self, peer: str, chunks: int) -> None:
        self.snapshots.acknowledged(peer, SnapshotAck(SNAPSHOT_ACK, 3, self.transfers[peer], chunks))

    def deliver(self, peer: str) -> None:
        self.answer(peer, 0)
        self.answer(peer, 1)

    def waits(self) -> float:
        """Returns the delay until the next transfer may start."""
        begun = self.time.now
        while not self.snapshots.supervise():
            self.time.advance(0.5)
        return self.time.now - begun


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_a_snapshot_is_postponed_when_descriptors_run_out(leader: Leader) -> None:
    def refuse() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    leader.snapshots.begin({"n2"}, SimpleNamespace(snapshot=refuse))  # type: ignore[arg-type]
    assert leader.snapshots.senders == {}
    assert leader.begin() == {"n2"}
    assert leader.snapshots.senders.keys() == {"n2"}


def test_the_backoff_grows_with_each_refusal(leader: Leader) -> None:
    waits = []
    for _ in range(8):
        assert leader.begin() == {"n2"}
        leader.answer("n2", -1)
        waits.append(leader.waits())
    assert waits == [min(RETRY_S * 2**n, RETRY_MAX_S) for n in range(8)]


def test_one_followers_backoff_does_not_delay_others(leader: Leader) -> None:
    leader.begin()
    leader.answer("n2", -1)
    leader.group.needs_snapshot.add("n3")
    assert leader.begin() == {"n3"}


@pytest.mark.parametrize("event", ["delivered", "link", "lead"])
def test_the_backoff_is_reset_by_success_a_new_link_or_new_leadership(leader: Leader, event: str) -> None:
    for _ in range(2):
        leader.begin()
        leader.answer("n2", -1)
        leader.waits()
    leader.begin()
    if event == "delivered":
        leader.deliver("n2")
        assert leader.begin() == set()  # the follower has not responded to a heartbeat yet
        leader.group.needs_snapshot.add("n2")
    else:
        leader.answer("n2", -1)
        assert leader.begin() == set()
        leader.snapshots.drop("n2") if event == "link" else leader.snapshots.stop()
    assert leader.begin() == {"n2"}
    leader.answer("n2", -1)
    assert leader.waits() == RETRY_S


def test_a_stalled_transfer_is_followed_by_a_backoff(leader: Leader) -> None:
    leader.begin()
    leader.time.advance(STALLED_S + 1)
    assert leader.snapshots.supervise() == set()
    assert leader.waits() == RETRY_S


def test_nothing_is_sent_to_a_follower_without_a_link(leader: Leader) -> None:
    leader.group.connected.remove("n2")
    assert leader.begin() == set()
    leader.group.connected.add("n2")
    assert leader.begin() == {"n2"}


def test_each_receiver_needs_the_entries_after_its_own_snapshot(leader: Leader) -> None:
    indexes = leader.snapshots.index_for
    leader.begin(300)
    leader.group.needs_snapshot.add("n3")
    leader.begin(400)
    assert (indexes("n2"), indexes("n3")) == (300, 400)
    leader.answer("n2", -1)
    leader.snapshots.supervise()
    assert (indexes("n2"), indexes("n3")) == (0, 400)
    leader.snapshots.stop()
    assert indexes("n3") == 0


def test_a_delivered_snapshot_is_remembered_but_not_for_ever(leader: Leader) -> None:
    leader.begin(300)
    leader.deliver("n2")
    leader.snapshots.supervise()
    assert (leader.snapshots.senders, leader.snapshots.index_for("n2")) == ({}, 300)
    leader.time.advance(DEFAULT_TUNABLES.snapshot_catch_up_s)
    assert leader.snapshots.index_for("n2") == 0
