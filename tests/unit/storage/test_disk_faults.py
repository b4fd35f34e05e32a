"""When any disk call fails, once or permanently, no synced data is lost and no wrong data is read.

The n-th disk call of a fixed scenario fails, for every n, with EIO or ENOSPC; a failing write is half done. Written
data survives, as in a process crash. Power failures are tested in `tests/property`.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.raft import receipt, segment
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.journal_files import SMALL_SEGMENT_BYTES
from respkv.raft.journal_reader import check as check_journal
from respkv.raft.log import VoterStatus
from respkv.raft.messages import SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, SNAPSHOT_END, SnapshotBegin, SnapshotChunk, SnapshotEnd
from respkv.raft.segment import JournalCorrupt
from respkv.raft.snapshot import SnapshotReceiver
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from respkv.storage.errors import Damaged, Failed
from tests.support.casks import abandon
from tests.support.damaged_replica import lay_out, make_replica
from tests.support.fault_disk import CHANGES, FaultDisk, Hook, PowerLossDisk, ProcessDied
from tests.support.write_scenario import WriteScenario, contents, open_cask
from tests.unit.raft.journals import opened, states

CALLS = f"{CHANGES} open"
FAULTS = [(errno.EIO, 1), (errno.ENOSPC, 1), (errno.EIO, None)]  # the error, and how many calls fail


def each_call(tmp_path: Path, scenario: Callable[[Path, Disk], Any]) -> Iterator[tuple[Path, FaultDisk, Hook]]:
    """Yields a fresh directory, a disk and its fault for each disk call of `scenario`, cycling through the kinds of
    fault."""
    whole = tmp_path / "whole"
    whole.mkdir()
    disk = FaultDisk()
    calls = disk.record(CALLS)
    scenario(whole, disk)
    shutil.rmtree(whole)
    assert len(calls) > 3
    for at in range(1, len(calls) + 1):
        code, times = FAULTS[at % len(FAULTS)]
        root, disk = tmp_path / f"at-{at}", FaultDisk()
        root.mkdir()
        yield root, disk, disk.fail(CALLS, code, skip=at - 1, times=times, torn=True)
        shutil.rmtree(root)


# --- data files ---


@pytest.mark.slow
def test_a_failed_call_loses_no_synced_bitcask_data(tmp_path: Path) -> None:
    """The scenario covers opening, rollover, sealing, hints, merges, a clear, a snapshot installation and closing."""
    refused = 0
    for root, disk, fault in each_call(tmp_path, lambda root, disk: WriteScenario(root, disk).run()):
        scenario = WriteScenario(root, disk)
        try:
            scenario.run()
        except (OSError, Failed):
            refused += 1
        assert fault.hits
        if scenario.cask is not None and not scenario.cask.closed:
            assert contents(scenario.cask) == scenario.states[scenario.cask.applied]  # reads stay correct
        abandon(scenario.cask)
        scenario.states.setdefault(0, {})
        cask = open_cask(root / "log", FaultDisk())
        assert cask.applied >= scenario.synced
        assert contents(cask) == scenario.states[cask.applied]
        cask.put(b"more", b"1")
        cask.merge()
        cask.close()
        assert [one for one in check(root / "log") if one.kind != "leftover"] == []
    assert refused > 100


def test_a_failed_sync_is_not_retried(tmp_path: Path) -> None:
    disk = FaultDisk()
    cask = open_cask(tmp_path / "log", disk)
    cask.put(b"key", b"value")
    disk.fail("sync", times=1)
    with pytest.raises(OSError, match="Input/output error"):
        cask.flush()
    with pytest.raises(Failed):
        cask.flush()
    with pytest.raises(Failed):
        cask.put(b"key", b"other")
    assert cask.synced == 0
    assert cask.get(b"key") is not None
    cask.close()


LONG = b"long" * 5000


def unreadable_cask(path: Path) -> tuple[Bitcask, Hook, list[Damaged]]:
    """Returns a Bitcask whose first of two files is unreadable, that fault, and the errors passed to `on_damage`."""
    disk = FaultDisk()
    cask = Bitcask(path, segment_bytes=1 << 16, disk=disk)
    cask.put(b"bad", b"value")
    cask.put(b"bad-long", LONG)
    cask.put(b"bad-base", LONG)
    while len(cask.files) < 2:
        cask.put(b"filler", b"x" * 2000)
    reported: list[Damaged] = []
    cask.put(b"good", b"value")
    batch = cask.batch()
    batch.patch(b"bad-base").write(0, b"changed")
    cask.commit(batch, cask.applied + 1, 1, 1)
    cask._measured.clear()
    cask.on_damage = reported.append
    return cask, disk.fail("read", when=lambda call: call.path.name == "000001.0.data"), reported


@pytest.mark.parametrize(
    "read",
    [
        lambda cask: cask.get_plain(cask.bucket_of(b"bad"), b"bad"),
        lambda cask: cask.get_plain(cask.bucket_of(b"bad-long"), b"bad-long"),
        lambda cask: cask.get_plain(cask.bucket_of(b"bad-base"), b"bad-base"),
        lambda cask: cask.get(b"bad"),
        lambda cask: cask.get(b"bad-long"),
        lambda cask: cask.get(b"bad-base"),
        lambda cask: cask.fingerprint(b"bad"),
        lambda cask: cask.fingerprint(b"bad-base"),
        lambda cask: cask.measure(b"bad-long", cask.bucket_of(b"bad-long")),
        lambda cask: cask.read_long(b"bad-long", cask.bucket_of(b"bad-long"), 10000),
        lambda cask: cask.merge(),
    ],
)
def test_a_read_error_affects_only_its_own_record(tmp_path: Path, read: Callable[[Bitcask], Any]) -> None:
    cask, fault, reported = unreadable_cask(tmp_path)
    with pytest.raises(Damaged, match=r"000001\.0\.data is corrupt at byte \d+: .*cannot be read"):
        read(cask)
    assert [corruption.file.name for corruption in reported] in (["000001.0.data"], [])
    assert cask.get_plain(cask.bucket_of(b"good"), b"good") == b"value"
    cask.put(b"more", b"1")
    fault.active = False
    assert cask.get_plain(cask.bucket_of(b"bad"), b"bad") == b"value"
    cask.close()


def test_a_read_error_during_a_streaming_read_is_reported_as_corruption(tmp_path: Path) -> None:
    cask, fault, reported = unreadable_cask(tmp_path)
    fault.active = False
    reading = cask.read_long(b"bad-long", cask.bucket_of(b"bad-long"), 10000)
    assert reading is not None
    fault.active = True
    with pytest.raises(Damaged, match="cannot be read"):
        list(reading)
    assert len(reported) == 1
    cask.close()


def test_external_truncation_of_an_open_file_is_reported_as_corruption(tmp_path: Path) -> None:
    """With mmap, this would kill the process with SIGBUS."""
    cask, fault, reported = unreadable_cask(tmp_path)
    fault.active = False
    os.truncate(tmp_path / "000002.0.data", 100)
    os.truncate(tmp_path / "000001.0.data", 100)
    for key in (b"good", b"bad-long"):
        with pytest.raises(Damaged):
            cask.get(key)
    with pytest.raises(Damaged):
        cask.merge()
    assert len(reported) == 2
    cask.close()
    assert any(finding.is_damage for finding in check(tmp_path))


@pytest.mark.parametrize("bad", ["000001.0.data", "000002.0.data"])
def test_opening_refuses_a_file_that_cannot_be_read(tmp_path: Path, bad: str) -> None:
    cask, fault, _ = unreadable_cask(tmp_path)
    fault.active, disk = False, FaultDisk()
    state = contents(cask)
    abandon(cask)  # nothing is sealed
    fault = disk.fail("read", when=lambda call: call.path.name == bad)
    with pytest.raises(Damaged, match=f"{bad} .*cannot be read"):
        open_cask(tmp_path, disk)
    fault.active = False
    with open_cask(tmp_path, disk) as cask:
        assert contents(cask) == state


# --- journal ---


def test_a_journal_that_cannot_be_read_counts_as_corrupt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = opened(tmp_path, (0,))
    journal.close()

    def fail(fd: int, size_bytes: int, offset: int) -> bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patched:
        patched.setattr(os, "pread", fail)
        with pytest.raises(JournalCorrupt, match=r"\.journal: offset 0: it cannot be read"):
            opened(tmp_path, (0,))
        assert [finding.is_damage for finding in check_journal(tmp_path)[0]] == [True]
    opened(tmp_path, (0,)).close()


def run_journal_scenario(root: Path, disk: Disk, synced: list[Any]) -> None:
    """Runs a scenario of opening, rollover, trimming, segment reuse, log loss and closing.

    `synced` receives the states that recovery may find afterwards.
    """
    reported: list[BaseException] = []  # a node stops at the first error
    journal = opened(root / "journal", (0,), segment_bytes=1024, disk=disk, on_failure=reported.append)
    shard_log = journal.logs[0]
    synced.append((states(journal), shard_log.voter_status))
    try:
        for step in range(14):
            shard_log.setCurrentTerm(shard_log.term + 1, "b" if step % 2 else None)
            shard_log.add(b"\0" + b"%d" % step * 200, shard_log.last_index + 1, shard_log.term)
            if step % 5 == 4:
                shard_log.truncate(shard_log.last_index)
            if step % 3 == 2:
                shard_log.trim(shard_log.last_index - 1)
            if step == 9:
                shard_log.lose()
                shard_log.set_voter_status(VoterStatus.LEARNER)
            synced.append((states(journal), shard_log.voter_status))
            journal.flush_and_wait()
            if reported:
                raise reported[0]
            del synced[:-1]
            journal.release()
            if reported:
                raise reported[0]
    finally:
        journal.close()


def only_checkpoint(old: Any, new: Any, voter_status: VoterStatus) -> Any:
    """Returns the state after a rollover of which only the checkpoint is durable: the newest base, term, vote and voter
    status.
    """
    term, vote, new_log = new
    base, old_log = new_log[0], old[2]
    known = any(entry[1:] == base[1:] for entry in old_log)
    log = [base, *(entry for entry in old_log if known and entry[1] > base[1])]
    return {0: (term, vote, log if base[1] >= old_log[0][1] else old_log)}, voter_status


def test_a_failed_call_is_reported_and_loses_no_synced_journal_data(tmp_path: Path) -> None:
    refused = 0
    for root, disk, fault in each_call(tmp_path, lambda root, disk: run_journal_scenario(root, disk, [])):
        synced: list[Any] = []
        try:
            run_journal_scenario(root, disk, synced)
        except OSError:
            refused += 1
        assert fault.hits
        assert not disk.descriptors, "every descriptor is closed"
        journal = opened(root / "journal", (0,), segment_bytes=1024)
        found = (states(journal), journal.logs[0].voter_status)
        assert not synced or found in [*synced, only_checkpoint(synced[0][0][0], synced[-1][0][0], synced[-1][1])]
        journal.close()
        assert check_journal(root / "journal")[0] == []
    assert refused > 40


class Small(PowerLossDisk):
    """A disk with a capacity of `size` bytes. An allocation that does not fit reserves what is left, then fails."""

    def __init__(self, root: Path, seed: int = 0) -> None:
        super().__init__(root, Random(seed))
        self.size = 1 << 40

    def allocate(self, fd: int, size_bytes: int) -> None:
        free = max(0, self.size - self.used())
        self.truncate(fd, min(size_bytes, free))
        if free < size_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def used(self) -> int:
        return sum(file.stat().st_size for file in self.root.rglob("*") if file.is_file())


MIB = 1 << 20


def grow(journal: Journal, count: int, size: int = 50_000) -> None:
    shard_log = journal.logs[0]
    for _ in range(count):
        index = shard_log.last_index + 1
        shard_log.add(b"\0" + b"%06d" % index * (size // 6), index, 1)
        journal.flush_and_wait()


def segment_sizes(root: Path) -> list[int]:
    return [path.stat().st_size for _, path in segment.list_segments(root)]


def test_a_journal_works_without_space_for_a_full_size_segment(tmp_path: Path) -> None:
    disk = Small(tmp_path)
    start = partial(opened, tmp_path, (0,), segment_bytes=4 * MIB, disk=disk)
    journal = start()
    grow(journal, 4)
    before = states(journal)
    journal.close()
    disk.size = disk.used() + MIB
    journal = start()
    assert states(journal) == before
    assert segment_sizes(tmp_path) == [journal._files.offset + SMALL_SEGMENT_BYTES]
    disk.size = disk.used() + MIB  # another process has used the space that the old segment freed
    grow(journal, 12)
    assert len(segment_sizes(tmp_path)) == 3
    assert max(segment_sizes(tmp_path)) < MIB
    journal.logs[0].trim(journal.logs[0].last_index - 1)
    journal.flush_and_wait()
    journal.release()
    assert len(segment_sizes(tmp_path)) == 1
    assert not list(tmp_path.glob("0*.spare")), "an undersized segment is not reused"
    disk.size += 4 * MIB
    grow(journal, 6)
    assert segment_sizes(tmp_path)[-1] == 4 * MIB
    before = states(journal)
    journal.close()
    journal = start()
    assert states(journal) == before
    journal.close()


def test_a_rollover_on_a_full_disk_waits_for_space_and_loses_no_synced_data(tmp_path: Path) -> None:
    disk = Small(tmp_path)
    reported: list[BaseException] = []
    journal = opened(tmp_path, (0,), segment_bytes=MIB, disk=disk, on_failure=reported.append)
    grow(journal, 10)
    disk.size = disk.used()
    before = states(journal)
    journal.logs[0].add(b"\0" * MIB, journal.logs[0].last_index + 1, 1)
    journal.flush()
    assert (journal.is_full, reported) == (True, [])
    assert journal.logs[0].durable < journal.logs[0].last_index
    journal.close()
    journal = opened(tmp_path, (0,), segment_bytes=MIB, disk=disk)
    assert states(journal) == before
    journal.close()


def test_a_journal_opens_without_space_for_a_second_copy(tmp_path: Path) -> None:
    disk = Small(tmp_path)
    start = partial(opened, tmp_path, (0,), segment_bytes=MIB, disk=disk)
    journal = start()
    grow(journal, 60)
    journal.close()
    before = states(journal)
    disk.size = disk.used() + MIB // 2
    sizes = segment_sizes(tmp_path)
    for restart in range(5):
        if restart == 3:
            tear(tmp_path)
            before[0][2].pop()
            sizes.append(SMALL_SEGMENT_BYTES)
        journal = start()
        assert states(journal) == before
        assert journal.logs[0].durable == journal.logs[0].last_index
        grow(journal, 2, size=300)
        assert [size // SMALL_SEGMENT_BYTES for size in segment_sizes(tmp_path)] == [
            size // SMALL_SEGMENT_BYTES for size in sizes
        ]
        assert not list(tmp_path.glob("*.tmp"))
        before = states(journal)
        journal.close()
        assert check_journal(tmp_path)[0] == []
    journal = start()
    journal.logs[0].trim(journal.logs[0].last_index - 1)
    journal.flush_and_wait()
    journal.release()
    assert len(segment_sizes(tmp_path)) == 1
    before = states(journal)
    journal.close()
    journal = start()
    assert segment_sizes(tmp_path) == [MIB]
    assert states(journal) == before
    journal.close()


def tear(root: Path) -> None:
    """Flips a bit in the newest frame, which is not known to be synced."""
    newest = segment.scan(root)[0][-1]
    content = bytearray(newest.file.read_bytes())
    content[newest.offset + segment.FRAME.size] ^= 1
    newest.file.write_bytes(content)
    (root / receipt.NAME).write_bytes(b"")  # it would show that the frame was synced


@pytest.mark.parametrize("seed", range(6))
def test_a_journal_on_a_full_disk_distrusts_cached_pages_after_a_failed_sync(tmp_path: Path, seed: int) -> None:
    disk = Small(tmp_path, seed)
    start = partial(opened, tmp_path, (0,), segment_bytes=MIB, disk=disk)
    journal = start()
    grow(journal, 30)
    disk.fail("sync", times=1)
    with pytest.raises(OSError, match="Input/output error"):
        grow(journal, 1)
    journal.close()
    disk.size = disk.used() + MIB // 2
    journal = start()
    assert journal.logs[0].durable == journal.logs[0].last_index == 32
    before = states(journal)
    journal._failed = True  # so that closing it writes nothing
    journal.close()
    disk.lose_power(keeps_some=seed > 0)
    journal = opened(tmp_path, (0,), segment_bytes=MIB)
    assert states(journal) == before
    journal.close()


@pytest.mark.slow
@pytest.mark.parametrize("torn", [False, True])
def test_a_power_failure_while_opening_on_a_full_disk_loses_no_synced_data(tmp_path: Path, torn: bool) -> None:
    calls, started = 0, False
    while not started:
        root = tmp_path / str(calls)
        root.mkdir()
        start = partial(opened, shards=(0,), segment_bytes=1024)
        journal = start(root)
        grow(journal, 12, size=240)
        journal.close()
        before = states(journal)
        if torn:
            tear(root)
            before[0][2].pop()
        disk = Small(root, seed=calls)
        disk.size = disk.used() + 1200
        with suppress(ProcessDied), disk.die_after(calls):
            journal = start(root, disk=disk)
            journal._failed = True  # so that closing it writes nothing
            journal.close()
            started = True
        disk.close_all()
        disk.lose_power()
        journal = start(root)
        assert states(journal) == before, f"power cut at call {calls}"
        journal.close()
        calls += 1
    assert calls > 20


def test_a_failed_call_leaves_the_old_or_the_new_identity(tmp_path: Path) -> None:
    def scenario(root: Path, disk: Disk) -> None:
        identity = Identity(root, disk)
        identity.remember(0, "n2", "a life")
        identity.remember(0, "n2", "another life")

    for root, disk, _ in each_call(tmp_path, scenario):
        Identity(root, Disk()).remember(0, "n3", "kept")
        before = Identity(root, Disk()).incarnation
        try:
            scenario(root, disk)
        except OSError:
            pass
        after = Identity(root, Disk())
        assert (after.incarnation, after.incarnation_of(0, "n3")) == (before, "kept")
        assert after.incarnation_of(0, "n2") in {None, "a life", "another life"}


def test_a_corrupt_identity_starts_a_new_incarnation(tmp_path: Path) -> None:
    first = Identity(tmp_path)
    content = (tmp_path / "identity").read_bytes()
    for at in range(len(content)):
        checkedfile.copy_of(tmp_path / "identity").unlink()
        (tmp_path / "identity").write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
        assert Identity(tmp_path).incarnation != first.incarnation
    for length in range(len(content)):
        checkedfile.copy_of(tmp_path / "identity").unlink()
        (tmp_path / "identity").write_bytes(content[:length])
        assert Identity(tmp_path).incarnation != first.incarnation


# --- receiving a snapshot ---


@pytest.mark.slow
def test_a_failed_call_while_receiving_a_snapshot_leaves_the_old_or_the_new_state(tmp_path: Path) -> None:
    with Bitcask(tmp_path / "source", segment_bytes=1024, buckets=7) as source:
        for number in range(60):
            source.put(b"key:%d" % number, b"new" * 10)
        source.merge()
        new = contents(source)
        with source.snapshot() as snapshot:
            files = [(file.name, os.pread(file.fd, file.length, 0)) for file in snapshot.files]
            index = snapshot.index

    def scenario(root: Path, disk: Disk) -> None:
        def install(index: int, term: int) -> None:
            Bitcask.install(root / "log", root / "log.incoming", disk)

        receiver = SnapshotReceiver(0, root / "log.incoming", disk, lambda peer, message: True, install)
        head = [(name, len(content)) for name, content in files]
        try:
            receiver.receive("n2", SnapshotBegin(SNAPSHOT_BEGIN, 0, 1, 1, index, 0, head), 0)
            for number, (_, content) in enumerate(files):
                receiver.receive("n2", SnapshotChunk(SNAPSHOT_CHUNK, 0, 1, number, number, 0, content), 0)
            receiver.receive("n2", SnapshotEnd(SNAPSHOT_END, 0, 1, len(files)), 0)
        finally:
            receiver.drop()  # as a node does when it stops

    outcomes = set()
    for root, disk, _ in each_call(tmp_path, scenario):
        with Bitcask(root / "log", segment_bytes=1024, buckets=7) as cask:
            cask.put(b"old", b"1")
            old = contents(cask)
        with suppress(OSError):
            scenario(root, disk)
        assert not disk.descriptors, "every descriptor is closed"
        assert not (root / "log.incoming").exists()
        with Bitcask(root / "log", segment_bytes=1024, buckets=7) as cask:
            found = contents(cask)
            assert found in (old, new)
            outcomes.add(found == new)
    assert outcomes == {True, False}


# --- repair ---


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("corruption", ["data", "shard", "journal", "segments"])
def test_a_failed_call_during_repair_never_hides_the_loss(tmp_path: Path, corruption: str) -> None:
    def scenario(root: Path, disk: Disk) -> None:
        lay_out(root, corruption)
        replica = make_replica(root, disk)
        assert replica.group.is_learner
        replica.close()
        replica._journal.close()

    started = 0
    for root, disk, _ in each_call(tmp_path, scenario):
        try:
            scenario(root, disk)
        except OSError:
            started += 1
        except Damaged:  # pragma: no cover - a replica with peers repairs itself
            raise AssertionError("refused") from None
        for _ in range(2):  # the data loss must be remembered across restarts
            replica = make_replica(root, FaultDisk())
            assert replica.group.is_learner
            if corruption in {"data", "shard"}:
                assert (replica.group.term, replica.group.log.voted_for) == (7, "n2")
            replica.close()
            replica._journal.close()
    assert started > 3
