"""A salvaged journal has the state of the intact one, except for the commands of its missing entries."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from respkv.raft import receipt
from respkv.raft.journal import Journal
from respkv.raft.journal_reader import check, read_frames, read_logs, read_tombstones
from respkv.raft.log import VoterStatus
from respkv.raft.segment import FRAME, HEAD_BYTES, JournalCorrupt, list_segments, scan, verify
from tests.support.fault_disk import FaultDisk, PowerLossDisk, ProcessDied
from tests.support.seeds import seeds


def opened(path: Path, disk: FaultDisk | None = None, segment_bytes: int = 2000) -> Journal:
    return Journal.open(path, None, segment_bytes=segment_bytes, disk=disk or FaultDisk())


def change(journal: Journal, rng: Random) -> None:
    """Makes one random change of any kind."""
    shard, dice = rng.randrange(3), rng.random()
    if shard not in journal.logs:
        journal.add(shard)
        journal.logs[shard].setCurrentTerm(journal.logs[shard].term + 1, None)  # an index and a term identify an entry
    shard_log = journal.logs[shard]
    if dice < 0.6:
        shard_log.add(b"\0" + rng.randbytes(20), shard_log.last_index + 1, shard_log.term)
    elif dice < 0.8:
        shard_log.setCurrentTerm(shard_log.term + 1, rng.choice((None, "a", "b")))
        shard_log.truncate(max(shard_log.base_index + 1, shard_log.last_index + 1 - rng.randrange(3)))
    elif dice < 0.87:
        shard_log.trim(shard_log.base_index + 2)
    elif dice < 0.92:
        shard_log.set_voter_status(rng.choice(list(VoterStatus)))
    elif dice < 0.95:
        shard_log.reset(shard_log.last_index + 5, shard_log.term)
    elif dice < 0.97:
        shard_log.lose()
        shard_log.setCurrentTerm(shard_log.term + 1, None)
    elif shard:
        journal.drop(shard, removed_at=7)


def write_history(path: Path, rng: Random) -> None:
    with closing(opened(path)) as journal:
        for _ in range(40):
            for _ in range(rng.randint(1, 3)):
                change(journal, rng)
            if rng.random() < 0.2:
                journal.write_outline()
                change(journal, rng)
            journal.flush_and_wait()
            journal.release()
        change(journal, rng)
        journal.flush_and_wait()
        journal.logs[0].set_voter_status(journal.logs[0].voter_status)  # proves that the other frames were synced


def flip(path: Path, offset: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 4
    path.write_bytes(content)


def state(logs):
    return {
        shard: (each.term, each.voted_for, each.voter_status, [entry[1:] for entry in each])
        for shard, each in logs.items()
    }


def assert_salvaged(logs, intact) -> None:
    assert state(logs) == state(intact)
    for shard, shard_log in logs.items():
        differing = {one[1] for one, other in zip(shard_log, intact[shard], strict=True) if one != other}
        assert differing == shard_log.missing
        assert shard_log.bytes == sum(len(entry[0]) for entry in shard_log[1:])


@pytest.mark.parametrize("seed", seeds(quick=2, total=20))
def test_corrupt_frames_before_an_outline_cost_only_commands_and_later_ones_are_refused(tmp_path, seed):
    rng = Random(seed)
    write_history(tmp_path, rng)
    intact, tombstones, frames = read_logs(tmp_path)[0], read_tombstones(tmp_path), scan(tmp_path)[0]
    outline = max(f.sequence for f in frames if any(record[:3:2] == (3, 0) for record in f.records()))
    synced = [frame for frame in frames if frame.sequence <= frames[-1].synced]  # a later one would count as torn
    for frame in synced:
        corrupt = dict.fromkeys([frame, *rng.sample(synced, rng.randrange(3))])  # a set's order would vary
        flips = [(each.file, each.offset + rng.randrange(FRAME.size + len(each.body))) for each in corrupt]
        for place in flips:
            flip(*place)
        if max(each.sequence for each in corrupt) < outline:
            assert_salvaged(read_logs(tmp_path)[0], intact)
            assert read_tombstones(tmp_path) == tombstones
        else:
            with pytest.raises(JournalCorrupt):
                read_logs(tmp_path)
        for place in flips:
            flip(*place)


def write_entries(path: Path, count: int = 5, **options) -> list:
    """Writes the entries from 2 on, one per frame, stops gracefully, and returns their frames."""
    journal = opened(path, **options)
    journal.add(0)
    for index in range(2, 2 + count):
        journal.logs[0].add(b"\0entry %d" % index, index, 1)
        journal.flush_and_wait()
    journal.close(outline=True)
    return [frame for frame in scan(path)[0] if b"entry" in frame.body]


def corrupt(frame) -> None:
    flip(frame.file, frame.offset + FRAME.size)


def test_the_last_write_before_a_graceful_stop_is_not_taken_for_a_torn_tail(tmp_path):
    corrupt(write_entries(tmp_path)[-1])
    logs, torn = read_logs(tmp_path)
    assert (logs[0].last_index, logs[0].missing, torn) == (6, {6}, None)


@pytest.mark.slow
def test_the_only_segment_is_salvaged_if_its_header_has_one_wrong_byte(tmp_path):
    file = write_entries(tmp_path, segment_bytes=8000)[0].file
    (tmp_path / receipt.NAME).unlink()  # it has the salt too
    intact = read_logs(tmp_path)[0]
    for offset in range(HEAD_BYTES):
        flip(file, offset)
        assert list(read_logs(tmp_path)[0][0]) == list(intact[0])
        flip(file, offset)
    flip(file, 10)
    flip(file, 11)
    with pytest.raises(JournalCorrupt):
        read_logs(tmp_path)


def test_a_lost_segment_in_the_middle_costs_only_its_entries(tmp_path):
    frames = write_entries(tmp_path, 100)
    lost = list_segments(tmp_path)[1][1]
    lost.unlink()
    expected = {index for index, frame in enumerate(frames, 2) if frame.file == lost}
    assert read_logs(tmp_path)[0][0].missing == expected


def test_a_torn_tail_after_corruption_is_cut_as_usual(tmp_path):
    with closing(opened(tmp_path)) as journal:
        journal.add(0)
        for index in range(2, 7):
            journal.logs[0].add(b"\0entry", index, 1)
            journal.flush_and_wait() if index < 5 else journal.flush()
            journal.write_outline()
    frames = [frame for frame in scan(tmp_path)[0] if b"entry" in frame.body]
    (tmp_path / receipt.NAME).unlink()  # closing has synced all frames
    corrupt(frames[0])
    corrupt(frames[3])  # entry 5 was never synced
    shard_log = read_logs(tmp_path)[0][0]
    assert (shard_log.last_index, shard_log.missing) == (4, {2})


def test_a_torn_tail_that_continues_in_a_later_segment_is_not_salvaged(tmp_path):
    with closing(opened(tmp_path)) as journal:
        journal.add(0)
        for index in range(2, 9):
            journal.logs[0].add(b"\0entry" * (1 if index < 6 else 400), index, 1)
            journal.flush_and_wait() if index < 5 else journal.flush()
            journal.write_outline()
    frames = [frame for frame in scan(tmp_path)[0] if b"entry" in frame.body]
    assert frames[3].file != frames[-1].file
    (tmp_path / receipt.NAME).unlink()
    corrupt(frames[3])
    assert read_logs(tmp_path)[0][0].last_index == 4
    corrupt(frames[0])
    with pytest.raises(JournalCorrupt):
        read_logs(tmp_path)


def test_missing_and_restored_entries_survive_restarts(tmp_path):
    frames = write_entries(tmp_path)
    corrupt(frames[1])
    corrupt(frames[3])
    with closing(opened(tmp_path)) as journal:
        assert journal.corruption.offset == frames[1].offset
        assert not journal.logs[0].restore(b"\0of another term", 3, 2)
        assert not journal.logs[0].restore(b"\0not missing", 4, 1)
        assert journal.logs[0].restore(b"\0entry 3", 3, 1)
        assert not journal.logs[0].state_durable
    for _ in range(2):
        with closing(opened(tmp_path)) as journal:
            shard_log = journal.logs[0]
            assert (shard_log.missing, shard_log[2][0], shard_log.last_index) == ({5}, b"\0entry 3", 6)
            assert (journal.corruption, journal.has_missing_records) == (None, True)


def test_check_says_whether_a_start_will_lack_entries(tmp_path):
    corrupt(write_entries(tmp_path)[2])
    (finding,) = check(tmp_path, lambda _: 4)[0]
    assert finding.is_damage
    assert finding.detail.endswith("nothing is lost")
    assert "shard 0 lacks 1 of the entries 4 to 4" in check(tmp_path, lambda _: 3)[0][1].detail


def test_verify_finds_every_flipped_bit_in_a_segment(tmp_path):
    with closing(opened(tmp_path)) as journal:
        journal.add(0)
        journal.write_outline()
        (segment,), last = journal.segments, scan(tmp_path)[0][-1]
        verify(segment.path, segment.frame_key, segment.last, lambda: None)
        for offset in range(last.offset + FRAME.size + len(last.body)):
            flip(segment.path, offset)
            with pytest.raises(JournalCorrupt):
                verify(segment.path, segment.frame_key, segment.last, lambda: None)
            flip(segment.path, offset)


@pytest.mark.parametrize("at_start", [False, True])
def test_a_power_failure_at_any_step_of_a_repair_loses_nothing_more(tmp_path, at_start):
    source, root = tmp_path / "source", tmp_path / "root"
    frames = write_entries(source, 50)
    intact = read_logs(source)[0]
    if at_start:
        corrupt(frames[1])

    def survives(steps: int) -> bool:
        shutil.rmtree(root, ignore_errors=True)
        shutil.copytree(source, root / "journal")
        disk, calls = PowerLossDisk(root, Random(steps)), iter(range(steps))

        def step(_call) -> None:
            if next(calls, None) is None:
                raise ProcessDied

        journal = None if at_start else opened(root / "journal", disk)
        for method in ("create", "write", "sync", "rename", "unlink", "sync_dir"):
            disk.before(method, step)
        try:
            journal = journal or opened(root / "journal", disk)
            assert at_start or journal.rewrite()
        except ProcessDied:
            return False
        finally:
            if journal is not None:
                journal._failed = True
                journal.close()
            disk.close_all()
            disk.lose_power()
        return True

    for steps in range(100):
        is_done = survives(steps)
        logs = read_logs(root / "journal")[0]
        assert_salvaged(logs, intact)
        assert logs[0].missing == ({3} if at_start else set())
        if is_done:
            break
    assert is_done
    assert read_frames(root / "journal").corruption is None


def test_a_rewrite_keeps_the_descriptors_of_a_sync_in_flight_open(tmp_path):
    disk = PowerLossDisk(tmp_path)
    with closing(opened(tmp_path / "journal", disk)) as journal:
        journal.add(0)
        (descriptor,), sequence = journal.start_sync(), journal.sequence
        assert journal.rewrite()
        journal.release()
        disk.sync(descriptor)
        journal.sync_done(sequence)
        journal.release()
        with pytest.raises(OSError, match="Bad file descriptor"):
            disk.sync(descriptor)
