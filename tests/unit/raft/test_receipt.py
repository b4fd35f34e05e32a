"""No damage to a segment silently costs a synced entry, and no power failure passes for such damage."""

import errno
from contextlib import closing, suppress
from random import Random

import pytest

from respkv.constants.tunables import Tunables
from respkv.fileio.reader import BLOCK_BYTES
from respkv.raft.journal import Journal
from respkv.raft.journal_reader import check, read_logs
from respkv.raft.receipt import NAME, read_receipt
from respkv.raft.segment import FRAME, JournalCorrupt, list_segments, scan
from tests.support.damage import Damage, read_errors
from tests.support.fault_disk import FaultDisk, PowerLossDisk, ProcessDied
from tests.support.seeds import seeds


@pytest.fixture(autouse=True)
def _unreadable_blocks():
    with read_errors():
        yield


def opened(path, disk=None, blocks=6):
    tunables = Tunables(journal_idle_segment_bytes=BLOCK_BYTES)
    return Journal.open(path, [0, 1], segment_bytes=blocks * BLOCK_BYTES, disk=disk or FaultDisk(), tunables=tunables)


def append(journal, shard=0):
    journal.logs[shard].add(b"\0" + b"x" * 1500, journal.logs[shard].last_index + 1, 1)
    journal.flush_and_wait()


def kill(journal):
    journal._failed = True
    journal.close()


def write(path, entries, *, is_killed):
    journal = opened(path)
    append(journal, shard=1)  # no later segment has an entry of this shard
    for _ in range(entries):
        journal.write_outline()
        append(journal)
    kill(journal) if is_killed else journal.close(outline=True)


def last_indexes(path):
    return [each.last_index for each in read_logs(path)[0].values()]


@pytest.mark.parametrize("kind", Damage)
@pytest.mark.parametrize("entries", [6, 33], ids=["one segment", "three segments"])
@pytest.mark.parametrize("is_killed", [True, False])
def test_damage_anywhere_is_salvaged_or_refused(tmp_path, kind, entries, is_killed):
    write(tmp_path, entries, is_killed=is_killed)
    last = scan(tmp_path)[0][-1]
    for _, file in list_segments(tmp_path):
        content = file.read_bytes()
        for at in [0] if kind is Damage.DELETED else [*range(0, len(content), BLOCK_BYTES), last.offset]:
            kind.apply(file, at)
            try:
                assert not list_segments(tmp_path) or last_indexes(tmp_path) == [entries + 1, 2]
            except JournalCorrupt:
                assert check(tmp_path)[0][0].file == file
                assert is_killed or kind not in (Damage.BIT, Damage.ZEROED), "a graceful stop leaves a second outline"
            file.write_bytes(content)


@pytest.mark.parametrize("kind", [Damage.TRUNCATED, Damage.UNREADABLE])
def test_damage_to_unused_space_is_reported_and_costs_nothing(tmp_path, kind):
    write(tmp_path, 2, is_killed=True)
    kind.apply(list_segments(tmp_path)[0][1], 4 * BLOCK_BYTES)
    (finding,) = check(tmp_path)[0]
    assert finding.detail.endswith("nothing is lost")


def test_a_lost_outline_at_the_end_is_not_corruption(tmp_path):
    with closing(opened(tmp_path)) as journal:
        append(journal)
        journal.write_outline()
    last = scan(tmp_path)[0][-1]
    Damage.BIT.apply(last.file, last.offset + FRAME.size)
    assert [each.kind for each in check(tmp_path)[0]] == ["torn"]


@pytest.mark.parametrize("kind", Damage)
def test_a_damaged_receipt_is_replaced(tmp_path, kind):
    write(tmp_path, 2, is_killed=True)
    kind.apply(tmp_path / NAME, 20)
    assert not any(each.is_damage for each in check(tmp_path)[0])
    kill(opened(tmp_path))
    assert read_receipt(tmp_path).sequence


def test_a_write_costs_one_sync_of_its_own_blocks(tmp_path):
    with closing(opened(tmp_path, disk := FaultDisk())) as journal:
        calls, file = disk.record(), journal.segments[0].path.name
        append(journal)
        assert [(call.method, call.path.name) for call in calls] == [("write", file), ("sync", file), ("write", NAME)]


def random_step(journal, rng):
    def submit(job, done):
        job()
        done(None)

    shard_log = journal.logs[0]
    steps = [lambda: append(journal), journal.release, lambda: shard_log.trim(shard_log.last_index)] * 3
    steps += [lambda: journal.resizer.shrink(submit), lambda: journal.resizer.grow(submit)] * 2
    steps += [journal.flush, journal.write_outline, journal.receipt.sync, journal.rewrite, journal.replace_receipt]
    rng.choice(steps)()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=3, total=12))
def test_crashes_and_a_full_disk_never_cause_a_false_alarm(tmp_path, seed):
    rng, path = Random(seed), tmp_path / "journal"
    disk = PowerLossDisk(tmp_path, rng)
    opened(path, disk).close()
    disk.fail("create write", errno.ENOSPC, when=lambda call: call.path.name == NAME and rng.random() < 0.1)
    disk.fail("create", errno.ENOSPC, when=lambda call: call.path.suffix == ".tmp" and rng.random() < 0.4)
    for _ in range(40):
        journal = None
        with suppress(ProcessDied), disk.die_after(rng.randrange(120)):
            journal = opened(path, disk, blocks=2)
            for _ in range(60):
                random_step(journal, rng)
            journal.close(outline=True)
        if journal is not None:
            kill(journal)
        disk.close_all()
        if rng.random() < 0.7:
            disk.lose_power()
        assert [each for each in check(path)[0] if each.is_damage] == []


def test_a_receipt_that_could_not_be_replaced_stays_deleted(tmp_path):
    path, disk = tmp_path / "journal", PowerLossDisk(tmp_path, Random(0))
    journal = opened(path, disk)
    disk.fail("create", errno.ENOSPC)
    journal.replace_receipt()
    journal.resizer.shrink(lambda job, done: done(job()))
    append(journal)
    kill(journal)
    disk.lose_power(keeps_some=False)
    assert check(path)[0] == []
