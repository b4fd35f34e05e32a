"""The journal as its shards use it: durable records are recovered whatever the disk does."""

from __future__ import annotations

import errno
import shutil
import struct
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.raft import receipt
from respkv.raft.journal import Journal
from respkv.raft.journal_files import CLEARED_BYTES, JournalInUse
from respkv.raft.journal_reader import check
from respkv.raft.log import NO_OP, ShardLog
from respkv.raft.segment import MAGIC, JournalCorrupt, head_of, list_segments, scan
from tests.support.clock import ManualTime
from tests.support.fault_disk import FaultDisk, PowerLossDisk, ProcessDied
from tests.unit.raft.journals import PAGE_BYTES, SEGMENT_BYTES, State, fill, opened, states, sync


def reopened(journal: Journal, path: Path) -> Journal:
    shards = tuple(journal.logs)
    journal.close()
    return opened(path, shards)


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    return opened(tmp_path)


@pytest.fixture
def shard_log(journal: Journal) -> ShardLog:
    return journal.logs[0]


def check_survives_reopening(journal: Journal, path: Path) -> None:
    before = states(journal)
    journal = reopened(journal, path)
    assert states(journal) == before
    journal.close()


# --- persistence ---


def test_a_new_journal_has_empty_logs_with_entry_one_of_term_zero(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 3))
    assert states(journal) == {shard: (0, None, [(NO_OP, 1, 0)]) for shard in (0, 3)}
    journal.close()


def test_entries_term_and_vote_of_all_shards_survive(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 1))
    journal.logs[0].setCurrentTerm(4, "n2")
    journal.logs[1].setCurrentTerm(9, None)
    for index in range(2, 6):
        journal.logs[0].add(b"\0a%d" % index, index, 4)
        journal.logs[1].add(b"\0" * index, index, 9)
    sync(journal)
    before = states(journal)
    journal = reopened(journal, tmp_path)
    assert states(journal) == before
    assert journal.logs[0].getVotedForNodeId() == "n2"
    journal.close()


def test_the_newest_of_several_votes_survives_many_roll_overs(tmp_path: Path, journal: Journal) -> None:
    journal.logs[0].setCurrentTerm(7, "b")
    sync(journal)
    fill(journal, segments=4)
    for index in range(3):
        journal.logs[0].trim(journal.logs[0].last_index - 2 + index)
        sync(journal)
    journal.release()
    journal = reopened(journal, tmp_path)
    assert (journal.logs[0].term, journal.logs[0].voted_for) == (7, "b")
    journal.close()


def test_one_frame_and_one_sync_request_cover_all_shards(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 1))
    for shard_log in journal.logs.values():
        shard_log.add(b"\0x", 2, 1)
        shard_log.add(b"\0y", 3, 1)
    assert journal.flush()
    assert not journal.flush()
    assert len(journal.start_sync()) == 1
    assert len(scan(tmp_path)[0]) == 2
    journal.close()


@pytest.mark.parametrize("outcome", [None, OSError(), "pending"])
def test_frames_use_only_the_zero_filled_part_of_the_first_segment(tmp_path: Path, outcome: Any) -> None:
    submitted: list[tuple[Callable[[], None], Callable[[BaseException | None], None]]] = []
    journal = opened(tmp_path, segment_bytes=CLEARED_BYTES + (2 << 20))
    journal.resizer.zero_fill_tail(lambda *job: submitted.append(job))
    [(clear, done)] = submitted
    journal.logs[0].add(b"\0" * 800, 2, 1)
    sync(journal)
    clear()
    if outcome != "pending":
        done(outcome)
    fill(journal, size=1 << 20)
    first = list_segments(tmp_path)[0][1]
    ends = [frame.offset + len(frame.body) for frame in scan(tmp_path)[0] if frame.file == first]
    assert (max(ends) > CLEARED_BYTES + (1 << 20)) == (outcome is None)
    check_survives_reopening(journal, tmp_path)


def test_closing_the_journal_ends_its_zero_fill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal, steps = opened(tmp_path, segment_bytes=CLEARED_BYTES + (8 << 20)), []
    with monkeypatch.context() as patched:
        patched.setattr(Disk, "clear", lambda *step: (steps.append(step), journal.close()))
        journal.resizer.zero_fill_tail(lambda job, done: done(job()))
    assert len(steps) == 1
    opened(tmp_path).close()


def test_truncation_survives_and_so_does_what_was_written_in_its_place(
    tmp_path: Path, journal: Journal, shard_log: ShardLog
) -> None:
    for index in range(2, 10):
        shard_log.add(b"\0old", index, 1)
    sync(journal)
    shard_log.truncate(5)
    shard_log.add(b"\0new", 5, 2)
    sync(journal)
    journal = reopened(journal, tmp_path)
    assert [(index, term) for _, index, term in journal.logs[0]] == [(1, 0), (2, 1), (3, 1), (4, 1), (5, 2)]
    journal.close()


def test_bytes_counts_the_commands_held(tmp_path: Path, journal: Journal, shard_log: ShardLog) -> None:
    for index in range(2, 10):
        shard_log.add(b"\0" * index, index, 1)
    assert shard_log.bytes == sum(range(2, 10))
    shard_log.truncate(8)
    shard_log.trim(4)
    assert shard_log.bytes == 5 + 6 + 7
    sync(journal)
    journal = reopened(journal, tmp_path)
    assert journal.logs[0].bytes == 5 + 6 + 7
    journal.close()


@pytest.mark.parametrize("beyond", range(-3, 4))
def test_trimming_around_the_top_of_the_oldest_segment_and_releasing_it_leaves_a_journal_that_opens(
    tmp_path: Path, beyond: int, journal: Journal
) -> None:
    fill(journal)
    shard_log = journal.logs[0]
    for index in range(shard_log.last_index + 1, shard_log.last_index + 6):
        shard_log.add(b"\0tail", index, 1)
    sync(journal)
    shard_log.trim(journal.pinned()[0] + beyond)
    sync(journal)
    journal.release()
    assert len(journal._files.segments) == (2 if beyond < 0 else 1)
    check_survives_reopening(journal, tmp_path)


def test_a_truncation_that_reaches_back_over_a_roll_over_survives_the_release_of_the_older_segment(
    tmp_path: Path, journal: Journal
) -> None:
    fill(journal)
    shard_log = journal.logs[0]
    last = shard_log.last_index
    shard_log.truncate(last - 2)
    for index in range(last - 2, last + 4):
        shard_log.add(b"\0new", index, 2)
    sync(journal)
    shard_log.trim(last)
    sync(journal)
    journal.release()
    assert len(journal._files.segments) == 1
    check_survives_reopening(journal, tmp_path)


def test_a_roll_over_in_the_same_flush_as_a_reset_leaves_a_journal_that_opens(
    tmp_path: Path, journal: Journal, shard_log: ShardLog
) -> None:
    while journal._files.offset < 3500:
        shard_log.add(b"\0" + b"x" * 300, shard_log.last_index + 1, 1)
        sync(journal)
    shard_log.add(b"\0" + b"x" * 900, shard_log.last_index + 1, 1)
    shard_log.reset(40, 3)
    shard_log.add(b"\0after", 41, 3)
    sync(journal)
    assert len(journal._files.segments) == 2
    journal = reopened(journal, tmp_path)
    assert list(journal.logs[0]) == [(NO_OP, 40, 3), (b"\0after", 41, 3)]
    journal.close()


def test_a_reset_survives_whatever_the_log_held(tmp_path: Path) -> None:
    for held, index in ((0, 5), (8, 5), (8, 9), (8, 30)):
        shutil.rmtree(tmp_path)
        journal = opened(tmp_path)
        for position in range(2, 2 + held):
            journal.logs[0].add(b"\0x", position, 1)
        sync(journal)
        journal.logs[0].reset(index, 6)
        sync(journal)
        journal = reopened(journal, tmp_path)
        assert list(journal.logs[0]) == [(NO_OP, index, 6)]
        assert journal.logs[0].durable == index
        journal.close()


def test_a_segment_is_kept_until_the_base_itself_is_durable_and_every_shard_has_passed_it(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 1))
    journal.logs[1].add(b"\0other", 2, 1)
    sync(journal)
    fill(journal, shard=0)
    shard_log = journal.logs[0]
    shard_log.trim(shard_log.last_index)
    journal.flush()
    journal.release()
    assert len(journal._files.segments) == 2, "the base is not durable"
    sync(journal)
    journal.release()
    assert len(journal._files.segments) == 2, "shard 1 has an entry there"
    assert journal.pinned() == {1: 2}
    journal.logs[1].trim(2)
    sync(journal)
    journal.release()
    assert len(journal._files.segments) == 1
    journal.close()


def test_a_segment_is_kept_while_its_entries_are_below_a_base_that_a_crash_could_lose(journal: Journal) -> None:
    fill(journal)
    shard_log = journal.logs[0]
    shard_log.trim(shard_log.last_index)
    journal.flush()
    journal.release()
    assert len(journal._files.segments) == 2
    sync(journal)
    journal.release()
    assert len(journal._files.segments) == 1
    journal.close()


def test_a_segment_stays_open_while_its_sync_is_in_flight(journal: Journal) -> None:
    asked: list[int] = []
    shard_log = journal.logs[0]
    while journal._files.offset < 3500:
        shard_log.add(b"\0" + bytes(300), shard_log.last_index + 1, 1)
        sync(journal)
    shard_log.trim(shard_log.last_index)
    journal.flush()
    journal.start_sync()
    asked.append(journal.sequence)
    shard_log.add(b"\0" + bytes(900), shard_log.last_index + 1, 1)
    journal.flush()
    journal.start_sync()
    asked.append(journal.sequence)
    assert len(journal._files.segments) == 2
    journal.sync_done(asked[0])
    journal.release()
    assert len(journal._files.segments) == 2, "the second request names the first segment, too"
    journal.sync_done(asked[1])
    journal.release()
    assert len(journal._files.segments) == 1
    journal.close()


def test_each_opening_draws_a_new_salt_that_all_its_segments_share(tmp_path: Path) -> None:
    seen: set[bytes] = set()
    for restarts in range(3):
        journal = opened(tmp_path)
        fill(journal, segments=3)
        heads = [head_of(number, path) for number, path in list_segments(tmp_path)]
        assert [head is not None and head.fresh for head in heads] == [True, False, False]
        seen |= {head.salt for head in heads if head is not None}
        assert len(seen) == restarts + 1
        journal.close()


def test_forged_frames_in_values_are_never_read_as_frames(tmp_path: Path) -> None:
    """The forged frames lie after the end of the log, in recycled segments."""
    rest = struct.pack("<QQQ", 0, 1 << 60, 1 << 60)
    forged = b"".join(mark + struct.pack("<I", crc32(rest)) + rest for mark in (b"RJF1", MAGIC[:4], MAGIC[4:]))
    journal = opened(tmp_path)
    shard_log = journal.logs[0]
    for _ in range(60):
        shard_log.add(b"\0" + forged * 4, shard_log.last_index + 1, 1)
        shard_log.trim(max(1, shard_log.last_index - 3))
        sync(journal)
        journal.release()
        assert check(tmp_path)[0] == []
    assert journal._files.segments[-1].number > 6
    assert forged in journal._files.segments[-1].path.read_bytes()[journal._files.offset :]
    check_survives_reopening(journal, tmp_path)


def test_a_write_ends_at_a_page_boundary_so_that_no_page_is_read(tmp_path: Path) -> None:
    disk = FaultDisk()
    journal = opened(tmp_path, disk=disk)
    writes = disk.record("write", when=lambda call: call.path.name != receipt.NAME)
    fill(journal, segments=3)
    assert len(writes) > 20
    assert {(write.offset + write.size_bytes) % PAGE_BYTES for write in writes} == {0}
    assert [path.stat().st_size for _, path in list_segments(tmp_path)][1:] == [SEGMENT_BYTES] * 2
    journal.close()


def test_a_released_segment_is_recycled_and_its_old_frames_are_ignored(tmp_path: Path, journal: Journal) -> None:
    for _ in range(6):
        fill(journal, segments=len(journal._files.segments) + 1)
        journal.logs[0].trim(journal.logs[0].last_index - 1)
        sync(journal)
        journal.release()
        assert len(list(tmp_path.glob("*.journal"))) <= 2
        before = states(journal)
        copy = tmp_path.with_name("copy")
        shutil.copytree(tmp_path, copy)
        seen = opened(copy)
        assert states(seen) == before
        seen.close()
        shutil.rmtree(copy)
    journal.close()


def test_an_entry_larger_than_a_segment_gets_one_of_its_own(tmp_path: Path, journal: Journal) -> None:
    journal.logs[0].add(b"\0" + bytes(50_000), 2, 1)
    journal.logs[0].add(b"\0small", 3, 1)
    sync(journal)
    journal.logs[0].add(b"\0next", 4, 1)
    sync(journal)
    check_survives_reopening(journal, tmp_path)


# --- durability ---


def test_nothing_is_durable_before_its_sync(journal: Journal, shard_log: ShardLog) -> None:
    shard_log.setCurrentTerm(2, "b")
    shard_log.add(b"\0x", 2, 2)
    assert (shard_log.durable, shard_log.state_durable) == (1, False)
    journal.flush()
    assert (shard_log.durable, shard_log.state_durable) == (1, False)
    assert journal.sync_done(journal.sequence - 1) == []
    assert (shard_log.durable, shard_log.state_durable) == (1, False)
    assert journal.sync_done(journal.sequence) == [shard_log]
    assert (shard_log.durable, shard_log.state_durable) == (2, True)
    journal.close()


def test_the_save_time_is_that_of_the_last_sync_while_a_frame_is_unsynced(tmp_path: Path) -> None:
    time = ManualTime(unix_s=100.0)
    journal = Journal.open(tmp_path, [0], segment_bytes=SEGMENT_BYTES, disk=FaultDisk(), clock=time.clock)
    journal.logs[0].add(b"\0x", 2, 1)
    journal.flush()
    time.advance(5)
    assert journal.saved_at() == 100
    sync(journal)
    time.advance(5)
    assert (journal.synced_at, journal.saved_at()) == (105, 110)
    journal.close()


def test_a_sync_in_flight_does_not_cover_entries_rewritten_after_a_truncation(
    journal: Journal, shard_log: ShardLog
) -> None:
    for index in range(2, 8):
        shard_log.add(b"\0old", index, 1)
    journal.flush()
    under_way = journal.sequence
    shard_log.truncate(4)
    for index in range(4, 10):
        shard_log.add(b"\0new", index, 2)
    journal.sync_done(under_way)
    assert shard_log.durable == 3
    journal.flush()
    journal.sync_done(under_way)
    assert shard_log.durable == 3
    journal.sync_done(journal.sequence)
    assert shard_log.durable == 9
    journal.close()


def test_a_truncation_lowers_the_durable_index(journal: Journal, shard_log: ShardLog) -> None:
    for index in range(2, 8):
        shard_log.add(b"\0old", index, 1)
    sync(journal)
    shard_log.truncate(5)
    shard_log.add(b"\0new", 5, 2)
    assert shard_log.durable == 4
    journal.close()


def test_a_sync_in_flight_does_not_cover_a_later_vote(journal: Journal, shard_log: ShardLog) -> None:
    shard_log.setCurrentTerm(2, None)
    journal.flush()
    under_way = journal.sequence
    shard_log.setCurrentTerm(2, "b")
    journal.sync_done(under_way)
    assert not shard_log.state_durable
    journal.flush()
    journal.sync_done(journal.sequence)
    assert shard_log.state_durable
    journal.close()


def test_the_sync_request_names_every_file_that_has_unsynced_frames(journal: Journal) -> None:
    asked: list[tuple[tuple[int, ...], int]] = []
    shard_log = journal.logs[0]
    while len(journal._files.segments) < 3:
        shard_log.add(b"\0" + bytes(900), shard_log.last_index + 1, 1)
        journal.flush()
        asked.append((journal.start_sync(), journal.sequence))
    assert asked[-1][0] == tuple(segment.fd for segment in journal._files.segments)
    journal.sync_done(asked[0][1])
    assert len(journal._files.unsynced) == 3
    journal.sync_done(asked[-1][1])
    assert len(journal._files.unsynced) == 1
    journal.close()


def test_frames_counted_without_a_sync_are_not_marked_synced_so_their_loss_is_not_corruption(
    tmp_path: Path, journal: Journal, shard_log: ShardLog
) -> None:
    offsets = []
    for index in (2, 3, 4):
        offsets.append(journal._files.offset)
        shard_log.add(b"\0x", index, 1)
        journal.flush()
        assert journal.count_written() == [shard_log]
        assert shard_log.durable == index
    path = list_segments(tmp_path)[-1][1]
    with path.open("r+b") as file:  # the middle frame never reached the disk, the last one did
        file.seek(offsets[1])
        file.write(bytes(offsets[2] - offsets[1]))
    journal._failed = True
    journal.close()
    journal = opened(tmp_path)
    assert journal.logs[0].last_index == 2
    journal.close()


def test_a_segment_rolled_off_before_its_sync_is_named_by_the_next_one_and_stays_open(
    journal: Journal, shard_log: ShardLog
) -> None:
    while len(journal._files.segments) < 2:
        shard_log.add(b"\0" + bytes(900), shard_log.last_index + 1, 1)
        journal.flush()
        journal.count_written()
    assert journal.rolled
    asked = journal.start_sync()
    assert asked == tuple(segment.fd for segment in journal._files.segments)
    shard_log.trim(shard_log.last_index)
    journal.flush()
    journal.count_written()
    journal.release()
    assert len(journal._files.segments) == 2, "a sync that names its descriptor is under way"
    journal.sync_done(journal.sequence)
    assert not journal.rolled
    journal.release()
    assert len(journal._files.segments) == 1
    journal.close()


def test_a_failed_sync_is_reported_once_and_nothing_is_written_or_durable_afterwards(tmp_path: Path) -> None:
    told: list[BaseException] = []
    journal = opened(tmp_path, on_failure=told.append)
    shard_log = journal.logs[0]
    shard_log.add(b"\0x", 2, 1)
    journal.flush()
    error = OSError(5, "Input/output error")
    assert journal.sync_done(journal.sequence, error) == []
    assert journal.sync_done(journal.sequence) == []
    shard_log.add(b"\0y", 3, 1)
    journal.flush()
    assert told == [error]
    assert shard_log.durable == 1
    journal.close()


def test_a_failed_write_is_reported(tmp_path: Path) -> None:
    disk = FaultDisk()
    told: list[BaseException] = []
    journal = opened(tmp_path, disk=disk, on_failure=told.append)
    disk.fail("write")
    journal.logs[0].add(b"\0x", 2, 1)
    journal.flush()
    assert len(told) == 1
    assert journal.sync_done(journal.sequence) == []
    journal.close()


# --- recovery ---


def history(path: Path) -> list[tuple[int, dict[int, State]]]:
    """Writes a journal of two segments. Returns (end offset, states) for each of the newest segment's frames."""
    journal = opened(path, (0, 1))
    fill(journal)
    seen = [(journal._files.offset, states(journal))]

    def turn(action: Callable[[], None]) -> None:
        action()
        sync(journal)
        seen.append((journal._files.offset, states(journal)))

    first, second = journal.logs[0], journal.logs[1]
    last = first.last_index
    turn(lambda: second.add(b"\0second", 2, 1))
    turn(lambda: first.setCurrentTerm(3, "c"))
    turn(lambda: first.truncate(last))
    turn(lambda: first.add(b"\0again", last, 3))
    turn(lambda: first.trim(last - 1))
    turn(lambda: second.reset(30, 2))
    journal._failed = True
    journal.close()
    (journal.directory / receipt.NAME).unlink()  # so that only the frames show what was synced
    return seen


@pytest.mark.slow
def test_the_newest_segment_cut_at_every_byte_gives_the_state_after_the_last_whole_frame(tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    seen = history(source)
    newest = list_segments(source)[-1][1]
    whole = newest.read_bytes()
    for cut in range(seen[0][0], seen[-1][0] + 1):
        for padded in (False, True):
            shutil.copytree(source, copy)
            (copy / newest.name).write_bytes(whole[:cut].ljust(SEGMENT_BYTES if padded else cut, b"\0"))
            journal = opened(copy, (0, 1))
            expected = [after for end, after in seen if end <= cut]
            later = seen[len(expected)][1] if padded and len(expected) < len(seen) else expected[-1]
            assert states(journal) in (expected[-1], later), f"cut at {cut}"
            journal.close()
            shutil.rmtree(copy)


def test_what_is_appended_after_a_cut_survives_and_the_torn_frame_does_not(tmp_path: Path) -> None:
    seen = history(tmp_path)
    newest = list_segments(tmp_path)[-1][1]
    with newest.open("r+b") as file:
        file.truncate(seen[-1][0] - 1)
    journal = opened(tmp_path, (0, 1))
    assert states(journal) == seen[-2][1]
    journal.logs[1].add(b"\0later", 3, 5)
    sync(journal)
    check_survives_reopening(journal, tmp_path)


def test_a_flipped_bit_in_synced_frames_is_refused_and_found_by_check(tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    seen = history(source)
    newest = list_segments(source)[-1][1]
    whole = newest.read_bytes()
    for offset in range(0, seen[-2][0], 13):
        shutil.copytree(source, copy)
        damaged = bytearray(whole)
        damaged[offset] ^= 0x10
        (copy / newest.name).write_bytes(damaged)
        found, _ = check(copy)
        with pytest.raises(JournalCorrupt) as caught:
            opened(copy, (0, 1))
        assert [(finding.file, finding.offset) for finding in found] == [(caught.value.file, caught.value.offset)]
        assert (copy / newest.name).read_bytes() == damaged, "a damaged journal is left as it is"
        shutil.rmtree(copy)


def test_a_flipped_bit_in_an_older_segment_is_refused_wherever_it_is(tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    history(source)
    oldest = list_segments(source)[0][1]
    used = max(frame.offset + 40 + len(frame.body) for frame in scan(source)[0] if frame.file == oldest)
    whole = oldest.read_bytes()
    for offset in range(0, used, 101):
        shutil.copytree(source, copy)
        damaged = bytearray(whole)
        damaged[offset] ^= 1
        (copy / oldest.name).write_bytes(damaged)
        with pytest.raises(JournalCorrupt) as caught:
            opened(copy, (0, 1))
        assert caught.value.file == copy / oldest.name
        shutil.rmtree(copy)


def test_check_finds_no_corruption_in_an_intact_or_torn_journal_and_reports_a_missing_one(tmp_path: Path) -> None:
    assert [finding.kind for finding in check(tmp_path)[0]] == ["damage"]
    seen = history(tmp_path)
    assert check(tmp_path)[0] == []
    newest = list_segments(tmp_path)[-1][1]
    with newest.open("r+b") as file:
        file.truncate(seen[-1][0] - 1)
    assert [(finding.file, finding.offset, finding.kind) for finding in check(tmp_path)[0]] == [
        (newest, seen[-2][0], "torn")
    ]


def test_records_of_a_shard_that_is_not_held_here_are_refused(tmp_path: Path) -> None:
    journal = opened(tmp_path, (0, 1))
    journal.close()
    with pytest.raises(JournalCorrupt, match="shard 1"):
        opened(tmp_path, (0,))


def test_a_second_process_is_refused_and_a_closed_journal_is_free(tmp_path: Path) -> None:
    import subprocess
    import sys

    journal = opened(tmp_path)
    program = (
        "import sys; from pathlib import Path; from respkv.raft.journal import Journal\n"
        "from respkv.raft.journal_files import JournalInUse\n"
        "try: Journal.open(Path(sys.argv[1]), [0])\n"
        "except JournalInUse: print('refused')"
    )
    ran = subprocess.run([sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True, timeout=30)
    assert ran.stdout.strip() == "refused", ran.stderr
    journal.close()
    opened(tmp_path).close()
    assert issubclass(JournalInUse, Exception)


# --- a crash at every call ---


def _live_on(path: Path, disk: PowerLossDisk, synced: list[dict[int, State]]) -> None:
    """Opens, rolls over, trims and releases a journal, appending each state that may be durable to `synced`."""
    journal = opened(path, disk=disk, segment_bytes=1024)
    try:
        shard_log = journal.logs[0]
        synced[:] = [states(journal)]
        for turn in range(12):
            shard_log.setCurrentTerm(shard_log.term + 1, "b" if turn % 2 else None)
            shard_log.add(b"\0" + b"%d" % turn * 200, shard_log.last_index + 1, shard_log.term)
            if turn % 5 == 4:
                shard_log.truncate(shard_log.last_index)
            synced.append(states(journal))  # may be durable even if the crash comes before that is confirmed
            sync(journal)
            synced[:] = synced[-1:]
            if turn % 3 == 2:
                shard_log.trim(shard_log.last_index - 1)
                synced.append(states(journal))
                sync(journal)
                synced[:] = synced[-1:]
                journal.release()
    finally:
        journal._failed = True
        journal.close()


@pytest.mark.slow
@pytest.mark.parametrize("keeps_names", [False, True])
def test_a_crash_before_any_disk_call_loses_nothing_that_was_synced(tmp_path: Path, keeps_names: bool) -> None:
    calls, ended = 0, False
    while not ended:
        path, synced = tmp_path / f"at-{calls}", []
        for _ in range(2):  # the second incarnation starts by recovering from the first
            disk = PowerLossDisk(path, Random(calls))
            try:
                with disk.die_after(calls):
                    _live_on(path, disk, synced)
                ended = True
            except ProcessDied:
                ended = False
                disk.close_all()
                if keeps_names:
                    disk.sync_dir(path)
                    disk.drop_unsynced_writes()
                disk.lose_power(keeps_some=keeps_names)
                journal = opened(path, segment_bytes=1024)
                if synced:
                    assert states(journal) in (synced[0], synced[-1]), f"crash at call {calls}"
                journal.close()
        shutil.rmtree(path)
        calls += 1
    assert calls > 60


def test_check_sees_that_a_whole_segment_is_missing(tmp_path: Path) -> None:
    journal = opened(tmp_path, segment_bytes=1 << 16)
    for index in range(2, 100):
        journal.logs[0].add(b"x" * 1000, index, 1)
        journal.flush()
    journal.close()
    first, *rest = sorted(tmp_path.glob("*.journal"))
    assert rest
    assert check(tmp_path)[0] == []
    first.unlink()
    assert [finding.kind for finding in check(tmp_path)[0]] == ["damage"]


def test_a_disk_error_while_opening_is_raised_and_not_reported(tmp_path: Path) -> None:
    opened(tmp_path).close()
    disk = FaultDisk()
    disk.fail("allocate", errno.ENOSPC)  # the old segment is continued, and synced like any later write
    disk.fail("sync")
    told: list[BaseException] = []
    with pytest.raises(OSError, match="Input/output error"):
        opened(tmp_path, disk=disk, on_failure=told.append)
    assert told == []
