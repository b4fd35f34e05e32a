"""Adding shards to a journal and dropping them, and opening a journal after a membership change."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from respkv.cli import check
from respkv.cluster import map_store
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Shard, Topology
from respkv.config import Config, load
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft.configuration import Configuration, Indexed
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.journal_reader import ForeignJournal, read_logs
from respkv.raft.log import Tombstone, VoterStatus
from respkv.raft.segment import list_segments
from respkv.shard.replica.journal_opening import open_journal
from tests.support.clock import stopped_clock
from tests.support.fault_disk import FaultDisk
from tests.support.shard import fail
from tests.unit.raft.journals import fill, opened, states, sync

MEMBER = Shard(0, (), ("n1", "n2", "n3"))


def adopted(path: Path, disk: FaultDisk | None = None) -> Journal:
    """Opens the journal with whichever shards it contains."""
    return opened(path, None, disk)


def test_a_first_replica_starts_as_new_and_survives_a_restart(tmp_path: Path) -> None:
    journal = adopted(tmp_path)
    assert not journal.logs
    assert journal.add(2) > journal.synced
    journal.close()
    journal = adopted(tmp_path)
    assert {shard: each.voter_status for shard, each in journal.logs.items()} == {2: VoterStatus.NEW}
    journal.close()
    with pytest.raises(ForeignJournal):
        opened(tmp_path, (0,))


@pytest.mark.parametrize("restarts", [0, 2])
@pytest.mark.parametrize("before", list(VoterStatus))
def test_a_rejoining_replica_keeps_term_and_vote_but_cannot_vote(
    tmp_path: Path, before: VoterStatus, restarts: int
) -> None:
    journal, after = opened(tmp_path, (0, 1)), max(before, VoterStatus.LEARNER)
    journal.logs[1].setCurrentTerm(7, "n2")
    journal.logs[1].set_voter_status(before)
    journal.logs[1].add(b"\0old", 2, 7)
    journal.drop(1, removed_at=40)
    for _ in range(restarts):
        journal.close()
        journal = adopted(tmp_path)
    assert (list(journal.logs), journal.tombstones) == ([0], {1: Tombstone(40, 7, "n2", after)})
    journal.add(1)
    journal.close()
    journal = adopted(tmp_path)
    shard_log = journal.logs[1]
    assert (shard_log.term, shard_log.voted_for, shard_log.voter_status, shard_log.last_index) == (7, "n2", after, 1)
    assert not journal.tombstones
    journal.close()


def test_segments_are_freed_once_the_last_replica_is_durably_dropped(tmp_path: Path) -> None:
    journal = opened(tmp_path)
    fill(journal, segments=4)
    journal.drop(0, removed_at=9)
    journal.release()
    assert len(list_segments(tmp_path)) >= 4
    assert journal.pinned() == {}
    sync(journal)
    journal.release()
    assert len(list_segments(tmp_path)) == 1
    journal.close()
    journal = adopted(tmp_path)
    assert (journal.logs, list(journal.tombstones)) == ({}, [0])
    journal.close()


def test_a_tombstone_outlives_the_segment_in_which_it_was_written(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 1))
    journal.drop(1, removed_at=9)
    fill(journal, segments=3)
    journal.logs[0].trim(journal.logs[0].last_index)
    sync(journal)
    journal.release()
    assert list_segments(tmp_path)[0][0] > 1
    journal.close()
    journal = adopted(tmp_path)
    assert journal.tombstones[1].removed_at == 9
    journal.close()


def test_dropping_and_adding_is_replayed_correctly_wherever_a_rollover_falls(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 1))
    for round_ in range(1, 120):
        journal.logs[1].setCurrentTerm(round_, "n1")
        journal.logs[1].add(b"\0" + bytes(round_ * 7 % 200), 2, round_)
        journal.drop(1, removed_at=round_)
        assert list(read_logs(tmp_path)[0]) == [0]
        journal.add(1)
        assert {shard: (each.term, each.last_index) for shard, each in read_logs(tmp_path)[0].items()} == {
            0: (0, 1),
            1: (round_, 1),
        }
        sync(journal)
        journal.release()
    assert list_segments(tmp_path)[0][0] > 3
    journal.close()


def test_a_dropped_shard_pins_no_segment_after_a_start_on_a_full_disk(tmp_path: Path) -> None:
    full = FaultDisk()
    full.fail("allocate", errno.ENOSPC)
    journal = opened(tmp_path, (0, 1))
    fill(journal, shard=1, segments=3)
    journal.drop(1, removed_at=9)
    before = states(journal)
    journal.close()
    journal = adopted(tmp_path, full)
    journal.release()
    assert (states(journal), len(list_segments(tmp_path))) == (before, 1)
    journal.close()


def test_check_accepts_a_crash_while_replicas_are_created_and_deleted(tmp_path: Path) -> None:
    journal = opened(tmp_path / "journal")
    journal.drop(0, removed_at=9)
    journal.add(1)
    journal.close()
    (tmp_path / "shard-0").mkdir()
    (tmp_path / "shard-0" / "000007.0.data").write_bytes(b"the earlier files are already deleted")
    assert check.run(tmp_path) == 0


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """Returns the configuration of a node that has a journal with shard 0, an incarnation and a stored map."""
    config = load(environ={}, flags={"dir": str(tmp_path), "journal-segment-bytes": "1mb"})
    open_journal(
        config, [MEMBER], FaultDisk(), clock=stopped_clock(), tunables=DEFAULT_TUNABLES, on_failure=fail
    ).close()
    map_store.write(tmp_path, map_store.StoredMap(map=ClusterMap.initial(Topology.from_config(config))), FaultDisk())
    Identity(tmp_path / "journal")
    return config


@pytest.mark.parametrize("loss", ["missing", "corrupt"])
def test_a_lost_journal_holds_no_replica_and_gets_a_new_incarnation_after_a_change(config: Config, loss: str) -> None:
    directory, stored = config.dir / "journal", map_store.read(config.dir)
    incarnation = Identity(directory).incarnation
    for _, segment in list_segments(directory):
        segment.unlink() if loss == "missing" else segment.write_bytes(bytes(100))
    journal = open_journal(
        config,
        [MEMBER],
        FaultDisk(),
        clock=stopped_clock(),
        tunables=DEFAULT_TUNABLES,
        on_failure=fail,
        has_changed=True,
    )
    assert not journal.logs
    journal.close()
    assert Identity(directory).incarnation != incarnation
    assert map_store.read(config.dir) == stored


def test_a_configuration_entry_that_only_raises_the_epoch_does_not_rewrite_the_identity(tmp_path: Path) -> None:
    disk = FaultDisk()
    identity = Identity(tmp_path, disk)

    def stored_after(at: int, epoch: int, voters: str) -> int:
        committed = Indexed(at, Configuration(voters=dict.fromkeys(voters, ""), epoch=epoch))
        identity.keep_configuration(0, committed)
        assert identity.configuration(0) == committed
        return Identity(tmp_path).configuration(0).at

    assert stored_after(0, 1, "abc") == 0
    assert stored_after(5, 2, "abc") == 5  # the first entry replaces the founding members
    assert stored_after(7, 3, "abc") == 5
    assert stored_after(9, 4, "ab") == 9
    with disk.fail("write", errno.ENOSPC), pytest.raises(OSError, match="space"):
        stored_after(11, 5, "abd")
    assert stored_after(13, 6, "abd") == 13  # it makes up for the failed write


def test_the_journal_and_not_the_topology_decides_after_a_change(config: Config) -> None:
    journal = open_journal(
        config,
        [Shard(1, (), MEMBER.replicas)],
        FaultDisk(),
        clock=stopped_clock(),
        tunables=DEFAULT_TUNABLES,
        on_failure=fail,
        has_changed=True,
    )
    assert list(journal.logs) == [0]
    journal.close()
