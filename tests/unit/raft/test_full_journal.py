"""A journal on a full disk buffers its records, and writes them when there is space."""

from __future__ import annotations

import errno
from pathlib import Path
from random import Random

import pytest

from respkv.raft.segment import list_segments
from tests.support.fault_disk import Call, FaultDisk, PowerLossDisk
from tests.unit.raft.journals import SEGMENT_BYTES, fill, opened, states, sync


@pytest.mark.parametrize("method", ["create", "allocate", "write"])
def test_a_rollover_that_finds_the_disk_full_is_undone_and_repeated(tmp_path: Path, method: str) -> None:
    disk = FaultDisk()
    journal = opened(tmp_path, disk=disk)
    shard_log, descriptors = journal.logs[0], len(disk.descriptors)
    with disk.fail(method, errno.ENOSPC, torn=True):
        shard_log.add(bytes(SEGMENT_BYTES), 2, 1)
        shard_log.setCurrentTerm(3, "b")
        sync(journal)
        assert not journal.retry()
        assert (journal.is_full, shard_log.durable, shard_log.state_durable) == (True, 1, False)
        assert (len(list_segments(tmp_path)), len(disk.descriptors)) == (1, descriptors)
        with pytest.raises(OSError, match="No space"):
            journal.flush_and_wait()
    assert journal.retry()
    sync(journal)
    assert (journal.is_full, shard_log.durable, shard_log.state_durable) == (False, 2, True)
    before = states(journal)
    journal.close()
    journal = opened(tmp_path)
    assert states(journal) == before
    journal.close()


@pytest.mark.parametrize("later_bytes", [0, 10, SEGMENT_BYTES], ids=["nothing", "same segment", "next segment"])
def test_a_failed_write_that_has_left_a_valid_frame_loses_no_later_one(tmp_path: Path, later_bytes: int) -> None:
    def store_and_fail(call: Call) -> None:
        disk._store(call.fd, call.data, call.offset)
        raise OSError(errno.ENOSPC, "the padding did not fit")

    disk = PowerLossDisk(tmp_path, Random(0))
    journal = opened(tmp_path, disk=disk)
    shard_log = journal.logs[0]
    shard_log.add(b"\0first", 2, 1)
    with disk.before("write", store_and_fail):
        assert not journal.flush()
    if later_bytes:
        shard_log.add(bytes(later_bytes), 3, 1)
    assert journal.retry()
    sync(journal)
    assert shard_log.durable == shard_log.last_index
    journal.release()
    before = states(journal)
    journal.close()
    disk.lose_power()
    journal = opened(tmp_path, disk=disk)
    assert states(journal) == before
    journal.close()


def test_a_dropped_shard_keeps_its_segments_until_its_tombstone_is_synced(tmp_path: Path) -> None:
    disk = FaultDisk()
    journal = opened(tmp_path, (0, 1), disk=disk)
    fill(journal, shard=1)
    with disk.fail("write", errno.ENOSPC):
        sequence = journal.drop(1, removed_at=9)
        journal.release()
        assert (journal.has_synced(sequence), journal.may_drop(), len(list_segments(tmp_path))) == (False, False, 2)
    assert journal.retry()
    assert not journal.has_synced(sequence)
    sync(journal)
    journal.release()
    assert (journal.has_synced(sequence), len(list_segments(tmp_path))) == (True, 1)
    journal.close()


@pytest.mark.parametrize("method", ["create", "allocate"])
def test_a_journal_with_a_torn_tail_opens_on_a_full_disk(tmp_path: Path, method: str) -> None:
    disk = FaultDisk()
    journal = opened(tmp_path, disk=disk)
    journal.logs[0].add(b"\0kept", 2, 1)
    sync(journal)
    before = states(journal)
    journal.logs[0].add(b"\1" * 500, 3, 1)
    with disk.fail("write", errno.ENOSPC, torn=True):
        journal.flush()
        journal.close()
    with disk.fail(method, errno.ENOSPC):
        journal = opened(tmp_path, disk=disk)
        assert states(journal) == before
        journal.logs[0].add(b"\0next", 3, 1)
        assert not journal.flush()
    assert journal.retry()
    before = states(journal)
    journal.close()
    journal = opened(tmp_path)
    assert states(journal) == before
    journal.close()
