"""Corruption handling: a sole replica reports an error, and a replica with peers quarantines its files and repairs."""

from __future__ import annotations

import fcntl
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.cluster.topology import Shard
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft.journal import Journal
from respkv.raft.journal_files import JournalInUse
from respkv.raft.journal_reader import ForeignJournal
from respkv.raft.log import VoterStatus
from respkv.raft.segment import JournalCorrupt
from respkv.shard.pipeline.callers import Caller
from respkv.shard.replica.errors import StartError
from respkv.shard.replica.journal_opening import open_journal
from respkv.shard.replica.quarantine import quarantine_directory, quarantines_of
from tests.support.clock import ManualTime, stopped_clock
from tests.support.damaged_replica import lay_out
from tests.support.fault_disk import FaultDisk
from tests.support.lone_replica import lone_replica, small_config
from tests.support.shard import fail

ALONE = Shard(0, (0,), ("n1",))
MEMBER = Shard(0, (0,), ("n1", "n2", "n3"))


def opened(root: Path, shard: Shard, disk: FaultDisk | None = None) -> Journal:
    disk = disk or FaultDisk()
    return open_journal(
        small_config(root), [shard], disk, clock=stopped_clock(), tunables=DEFAULT_TUNABLES, on_failure=fail
    )


def test_an_empty_directory_starts_as_a_voter_only_if_it_is_the_sole_replica(tmp_path: Path) -> None:
    for name, shard, voter_status in (("a", ALONE, VoterStatus.VOTER), ("b", MEMBER, VoterStatus.NEW)):
        for _ in range(2):
            journal = opened(tmp_path / name, shard)
            assert journal.logs[0].voter_status is voter_status
            journal.close()


def test_a_sole_replica_rejects_a_corrupt_or_missing_journal_with_file_and_offset(tmp_path: Path) -> None:
    lay_out(tmp_path / "corrupt", "journal")
    file = next((tmp_path / "corrupt" / "journal").glob("*.journal"))
    before = file.read_bytes()
    with pytest.raises(JournalCorrupt, match=f"{file}: offset 0"):
        opened(tmp_path / "corrupt", ALONE)
    assert file.read_bytes() == before
    lay_out(tmp_path / "missing", "segments")
    with pytest.raises(StartError, match=f"{tmp_path}/missing/journal/0+1.journal: offset 0: the segments are missing"):
        opened(tmp_path / "missing", ALONE)


def test_a_journal_of_another_node_is_rejected_and_not_quarantined(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path / "journal", [5])
    journal.logs[5].add(b"\0", 2, 1)
    journal.close()
    with pytest.raises(ForeignJournal):
        opened(tmp_path, MEMBER)
    assert {path.name for path in tmp_path.iterdir()} == {"journal", "shards"}


def test_a_partial_snapshot_is_removed_before_allocating_unless_the_journal_is_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = tmp_path / "shard-0.incoming"
    seen: list[bool] = []
    disk = FaultDisk()
    disk.before("allocate", lambda _call: seen.append(left.exists()))
    left.mkdir()
    opened(tmp_path, MEMBER, disk).close()
    assert seen == [False]
    left.mkdir()
    monkeypatch.setattr(fcntl, "lockf", MagicMock(side_effect=BlockingIOError))
    with pytest.raises(JournalInUse):
        opened(tmp_path, MEMBER, disk)
    assert left.exists()


def test_a_replica_without_data_files_still_votes_if_its_log_is_complete(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path / "journal", [0], segment_bytes=1 << 16)
    for index in range(2, 20):
        journal.logs[0].add(b"\x01", index, 1)
    journal.close()
    replica = lone_replica(small_config(tmp_path), opened(tmp_path, MEMBER))
    assert replica.group.votes
    assert replica.group.log.last_index == 19


def test_a_quarantine_deletes_nothing_and_sorts_last_even_if_the_clock_was_set_back(tmp_path: Path) -> None:
    time, path = ManualTime(), tmp_path / "shard-0"
    for content, step_s in (("first", 10), ("second", 0), ("third", -5)):
        time.unix_s += step_s
        path.mkdir()
        (path / "file").write_text(content)
        quarantine_directory(path, FaultDisk(free=0), time.clock)
    assert [(kept / "file").read_text() for kept in quarantines_of(path)] == ["first", "second", "third"]
    assert not path.exists()


class _Waiter(Caller):
    def __init__(self) -> None:
        super().__init__()
        self.answers: list[Any] = []

    def put(self, token: int, value: Any) -> None:
        self.answers.append(value)

    def done(self) -> None: ...


@pytest.mark.parametrize("replicas", [("n1",), ("n1", "n2", "n3")])
def test_reading_a_corrupt_value_fails_on_a_sole_replica_and_otherwise_starts_a_repair(
    tmp_path: Path, replicas: tuple[str, ...]
) -> None:
    journal = opened(tmp_path, Shard(0, (0,), replicas))
    replica = lone_replica(small_config(tmp_path, read_cache_bytes=0), journal, replicas)
    replica.engine.put(b"key", b"value")
    file = replica.engine.files[-1].path
    content = file.read_bytes()
    with file.open("r+b") as writable:
        writable.seek(content.index(b"value"))
        writable.write(b"wrong")
    replica.group.lease_until = float("inf")
    waiter = _Waiter()
    replica.handle.read(waiter, 0, [b"GET", b"key"])
    if len(replicas) == 1:
        assert [str(file) in answer.text for answer in waiter.answers] == [True]
        assert replica.repairs == 0
    else:
        assert waiter.answers == []
        assert (replica.repairs, waiter.pending) == (1, 1)
    assert list(replica.repair.keys.unreadable) == [b"key"]
    assert replica.handle.state.get_plain(0, b"key") is False
