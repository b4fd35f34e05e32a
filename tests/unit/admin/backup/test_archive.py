"""The archive's objects, its restorable periods, merging and retention, on archives that the tests write."""

from __future__ import annotations

import threading
import zlib

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError, Exists, Unreadable
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.listing import Listing, LogObject
from respkv.admin.backup.objects import (
    LABEL,
    Archive,
    ArchiveError,
    BadObject,
    BaseIndex,
    Block,
    Flush,
    Label,
    LogHeader,
    Retention,
    ShardCopy,
    deflate,
    index_name,
    log_name,
    piece_name,
)
from respkv.admin.backup.upkeep import (
    LOG_BYTES_MIN,
    MERGED_BYTES_MAX,
    SHORTENING_DELAY_US,
    Upkeep,
    merges,
    next_retention,
)
from respkv.fileio.disk import Disk

SECOND = 1_000_000


class UnsyncedDisk(Disk):
    def sync(self, fd):
        pass

    def sync_dir(self, path):
        pass


class Interrupted(DirectoryDestination):
    """Fails once it has made `changes_left` changes."""

    changes_left = float("inf")
    unreadable = ""

    def _count(self):
        self.changes_left -= 1
        if self.changes_left < 0:
            raise DestinationError("interrupted")

    def create(self, name, data):
        self._count()
        super().create(name, data)

    def read(self, name, limit=None):
        if name == self.unreadable:
            raise Unreadable("Input/output error")
        return super().read(name, limit)

    def delete(self, name):
        self._count()
        super().delete(name)


@pytest.fixture
def archive(tmp_path):
    found = Archive(Interrupted(tmp_path, disk=UnsyncedDisk()))
    found.write(LABEL, Label("id", "history"))
    return found


def write_logs(archive, numbers, timeline=1, **fields):
    """Writes log objects, each of which reaches the second of its number and has a flush then."""
    for number in numbers:
        flushes = (Flush(number * SECOND, None),)
        header = LogHeader(history="history", until_us=number * SECOND, cursors={}, flushes=flushes, **fields)
        archive.write_log(log_name(timeline, number, number), header, [Block(0, b"%d" % number)])


def write_base(archive, first_log, timeline=1, *, is_verified=True):
    size = archive.write(piece_name(timeline, first_log, 0, 0), None, deflate(b"data"))
    index = BaseIndex(from_us=first_log * SECOND, shards={0: ShardCopy([("file", 4)], [size], is_verified=is_verified)})
    archive.write(index_name(timeline, first_log), index)


def periods(archive):
    return [(each.from_us // SECOND, each.until_us // SECOND) for each in Catalog.read(archive).periods()]


def surveyed(archive, retention_s=1000, base_every_s=1000):
    upkeep = Upkeep(archive, Retention(retention_s * SECOND), base_every_us=base_every_s * SECOND)
    last = Listing.of(archive).logs[-1]
    upkeep.survey(last.timeline, last.last)
    return upkeep


def test_every_changed_or_missing_byte_of_an_object_is_detected(archive, tmp_path):
    write_logs(archive, [1])
    name = log_name(1, 1, 1)
    data = (tmp_path / name).read_bytes()
    for at in range(len(data)):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            (tmp_path / name).write_bytes(changed)
            with pytest.raises(BadObject, match=name):
                archive.read_log(name)


def test_an_object_under_another_name_is_corrupt(archive, tmp_path):
    write_logs(archive, [1])
    (tmp_path / log_name(1, 1, 1)).rename(tmp_path / log_name(1, 2, 2))
    with pytest.raises(BadObject, match="is corrupt"):
        archive.read_log(log_name(1, 2, 2))


def envelope(name, version, header):
    """Encodes an object without a body, as the manual describes it."""
    fields = b"RESPKVAR" + version.to_bytes(4, "little") + len(header).to_bytes(4, "little") + bytes(12)
    return fields + zlib.crc32(name.encode() + fields + header).to_bytes(4, "little") + header


def test_the_envelope_is_as_documented_and_a_newer_format_is_refused(archive, tmp_path):
    assert (tmp_path / LABEL).read_bytes() == envelope(LABEL, 1, b"\x82\xa2id\xa2id\xa7history\xa7history")
    (tmp_path / LABEL).write_bytes(envelope(LABEL, 2, b"anything"))
    with pytest.raises(ArchiveError, match=r"has format 2.*upgrade respkv"):
        Catalog.read(archive)


def test_a_write_may_be_repeated_only_with_the_same_contents(archive):
    archive.write(LABEL, Label("id", "history"))
    with pytest.raises(Exists):
        archive.write(LABEL, Label("other", "history"))


def test_a_long_header_is_read_without_the_body(archive):
    header = LogHeader(history="", until_us=1, cursors={}, flushes=tuple(Flush(at, (1,)) for at in range(1000)))
    size = archive.write_log("name", header, [])
    assert archive.read_header("name", size, LogHeader) == header


@pytest.mark.parametrize(
    ("name", "remaining"),
    [
        (log_name(1, 1, 1), [(2, 9)]),
        (log_name(1, 2, 2), [(6, 9)]),
        (log_name(1, 4, 4), [(2, 3), (6, 9)]),
        (log_name(1, 7, 7), [(2, 6)]),
        (piece_name(1, 2, 0, 0), [(6, 9)]),
        (piece_name(1, 6, 0, 0), [(2, 9)]),
        (LABEL, [(2, 9)]),
    ],
)
@pytest.mark.parametrize("fault", ["deleted", "truncated"])
def test_a_bad_object_is_named_and_limits_the_periods(archive, tmp_path, name, remaining, fault):
    write_logs(archive, range(1, 10))
    write_base(archive, 2)
    write_base(archive, 6)
    path = tmp_path / name
    path.unlink() if fault == "deleted" else path.write_bytes(path.read_bytes()[:-1])
    assert periods(archive) == remaining
    is_invisible = (name, fault) == (log_name(1, 1, 1), "deleted")  # like one that the retention has deleted
    assert list(Catalog.read(archive).bad) == ([] if is_invisible else [name])


def test_timelines_do_not_continue_each_other(archive):
    write_logs(archive, [1, 2])
    write_base(archive, 1)
    write_logs(archive, [3, 4], timeline=2)
    assert periods(archive) == [(1, 2)]
    assert surveyed(archive).is_base_due(2, 4 * SECOND)


@pytest.mark.parametrize(
    ("continues", "first_second", "is_kept"),
    [({1: 5}, 10, False), ({}, 10, True), ({1: 4}, 10, True), (None, 10, False), (None, 4, True)],
    ids=["continued", "not continued", "grown since", "0.3.0 in sequence", "0.3.0 overlapping"],
)
def test_a_timeline_expires_only_for_one_that_continues_it(archive, continues, first_second, is_kept):
    write_logs(archive, range(1, 6))
    write_base(archive, 1)
    archive.write(piece_name(1, 5, 0, 0), None)  # its archiver may be storing this copy
    sizes = archive.destination.sizes()
    write_logs(archive, range(first_second, 21), timeline=2, continues=continues)
    write_base(archive, 10, timeline=2)
    upkeep = surveyed(archive, retention_s=5)
    upkeep.delete_unneeded(20 * SECOND)
    upkeep.merge()
    assert periods(archive) == [(1, 5)] * is_kept + [(10, 20)]
    assert (archive.destination.sizes().items() >= sizes.items()) == is_kept


def test_a_timeline_that_two_others_continue_expires_for_neither(archive):
    for timeline in (1, 2, 3):
        write_logs(
            archive, range(10 * timeline, 10 * timeline + 9), timeline, continues={1: 18} if timeline > 1 else {}
        )
        write_base(archive, 10 * timeline, timeline)
    surveyed(archive, retention_s=5).delete_unneeded(38 * SECOND)
    assert periods(archive) == [(10, 18), (20, 28), (30, 38)]


def test_a_base_copy_whose_data_was_not_verified_replaces_no_other(archive):
    write_logs(archive, range(1, 31))
    for first_log in (1, 10, 20):
        write_base(archive, first_log, is_verified=first_log == 20)
    for retention_s, from_s in ((15, 1), (5, 20)):
        surveyed(archive, retention_s).delete_unneeded(30 * SECOND)
        assert periods(archive) == [(from_s, 30)]


def test_a_shorter_retention_takes_effect_after_a_delay_that_restarts_do_not_end():
    day = SHORTENING_DELAY_US
    shortened = next_retention(Retention(90 * day), 180 * SECOND, now_us=day)
    assert shortened == Retention(180 * SECOND, 90 * day, effective_us=2 * day)
    assert next_retention(shortened, 180 * SECOND, day + SECOND) == shortened
    assert next_retention(shortened, 3 * day, day + SECOND).effective_us > 2 * day
    assert next_retention(shortened, 90 * day, day + SECOND) == Retention(90 * day)
    assert next_retention(shortened, 3 * day, 2 * day) == Retention(3 * day)


def test_a_pending_retention_neither_deletes_nor_hastens_base_copies(archive):
    write_logs(archive, range(1, 21))
    write_base(archive, 1)
    write_base(archive, 10)
    upkeep = Upkeep(archive, Retention(2 * SECOND, 1000 * SECOND, effective_us=21 * SECOND), base_every_us=100 * SECOND)
    for now_s, from_s, is_due in ((20, 1, False), (21, 10, True)):
        upkeep.survey(1, 20)
        upkeep.delete_unneeded(now_s * SECOND)
        assert (periods(archive), upkeep.is_base_due(1, now_s * SECOND)) == ([(from_s, 20)], is_due)


def test_merging_keeps_every_block_and_flush_wherever_it_is_interrupted(archive):
    write_logs(archive, range(1, 131))
    write_base(archive, 1)
    for changes in (0, 1, 10, 60, 5, 1000):
        archive.destination.changes_left = changes
        try:
            upkeep = surveyed(archive)
            upkeep.delete_unneeded(130 * SECOND)
            upkeep.merge()
        except DestinationError:
            assert changes < 1000
        [period] = Catalog.read(archive).periods()
        blocks = [int(block.data) for log, _ in period.logs for block in archive.read_log(log.name)[1]]
        assert blocks == [flush.time_us // SECOND for flush in period.flushes] == list(range(1, 131))
    listing = Listing.of(archive)
    assert [each[1:3] for each in listing.logs] == [(1, 63), (64, 127), (128, 128), (129, 129), (130, 130)]
    assert not listing.superseded


@pytest.mark.parametrize("request_", ["read", "delete"])
def test_merging_overlaps_its_requests(archive, monkeypatch, request_):
    def overlapping(name, *args):
        if name in first_parts:
            both.wait(timeout=30)
        return original(name, *args)

    write_logs(archive, range(1, 66))
    write_base(archive, 1)
    upkeep, original = surveyed(archive), getattr(archive.destination, request_)
    first_parts, both = (log_name(1, 1, 1), log_name(1, 2, 2)), threading.Barrier(2)
    monkeypatch.setattr(archive.destination, request_, overlapping)
    upkeep.merge()
    assert [each[1:3] for each in Listing.of(archive).logs] == [(1, 63), (64, 64), (65, 65)]


def test_a_month_needs_under_a_thousand_objects():
    logs = []
    for end in range(64, 30 * 86400, 4096 + 64):
        logs += [LogObject(1, first, first + 63, 1000) for first in range(logs[-1].last + 1 if logs else 0, end, 64)]
        for parts in list(merges([logs[-200:]], 1)):
            at = logs.index(parts[0])
            logs[at : at + len(parts)] = [LogObject(1, parts[0].first, parts[-1].last, 1000)]
    assert len(logs) < 750


def test_merged_objects_have_a_bounded_size():
    logs = [LogObject(1, number, number, MERGED_BYTES_MAX // 3) for number in range(1, 70)]
    assert [len(parts) for parts in merges([logs], 1)] == [3] * 21


def test_a_corrupt_object_is_not_merged_and_makes_a_base_copy_due(archive, tmp_path):
    write_logs(archive, range(1, 66))
    write_base(archive, 1)
    path = tmp_path / log_name(1, 30, 30)
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    upkeep = surveyed(archive)
    assert not upkeep.is_base_due(1, 65 * SECOND)
    upkeep.merge()
    assert upkeep.is_base_due(1, 65 * SECOND)
    assert len(Listing.of(archive).logs) == 65


def test_a_base_copy_is_due_by_age_and_by_the_size_of_the_log(archive, tmp_path):
    write_logs(archive, [1, 2])
    write_base(archive, 1)
    assert not surveyed(archive, base_every_s=10).is_base_due(1, 10 * SECOND)
    assert surveyed(archive, base_every_s=10).is_base_due(1, 11 * SECOND)
    assert surveyed(archive, retention_s=10).is_base_due(1, 11 * SECOND)
    assert [surveyed(archive, base_every_s=10).is_base_overdue(1, at * SECOND) for at in (20, 21)] == [False, True]
    with (tmp_path / log_name(1, 2, 2)).open("r+b") as file:
        file.truncate(LOG_BYTES_MIN)
    assert surveyed(archive).is_base_due(1, 2 * SECOND)


@pytest.mark.parametrize(("retention_s", "oldest"), [(30, 1), (11, 1), (10, 10), (1, 15)])
def test_the_whole_retention_period_stays_restorable(archive, retention_s, oldest):
    write_logs(archive, range(1, 21))
    for first_log in (1, 10, 15):
        write_base(archive, first_log)
    for changes in (1, 1, 1000):
        archive.destination.changes_left = changes
        try:
            surveyed(archive, retention_s).delete_unneeded(20 * SECOND)
        except DestinationError:
            assert changes < 1000
        assert not Catalog.read(archive).bad
    assert periods(archive) == [(oldest, 20)]
    assert Listing.of(archive).logs[0].first == oldest


def test_an_incomplete_base_copy_replaces_no_older_one(archive, tmp_path):
    write_logs(archive, range(1, 21))
    for first_log in (1, 10, 15):
        write_base(archive, first_log)
    (tmp_path / piece_name(1, 10, 0, 0)).unlink()
    (tmp_path / index_name(1, 15)).unlink()
    (tmp_path / "notes.txt").touch()
    surveyed(archive, retention_s=1).delete_unneeded(20 * SECOND)
    assert periods(archive) == [(1, 20)]
    assert not (tmp_path / piece_name(1, 15, 0, 0)).exists()
    assert (tmp_path / "notes.txt").exists()


def corrupt(path):
    path.write_bytes(path.read_bytes()[:-1] + b"?")


def test_a_corrupt_base_copy_replaces_no_older_one(archive, tmp_path):
    write_logs(archive, range(1, 21))
    for first_log in (1, 5, 10):
        write_base(archive, first_log)
    corrupt(tmp_path / piece_name(1, 10, 0, 0))
    surveyed(archive, retention_s=1).delete_unneeded(20 * SECOND)
    assert periods(archive) == [(5, 20)]


def test_a_corrupt_current_base_copy_makes_another_due(archive, tmp_path):
    write_logs(archive, range(1, 5))
    write_base(archive, 1)
    corrupt(tmp_path / piece_name(1, 1, 0, 0))
    upkeep = surveyed(archive)
    upkeep.verify_current_base(1)
    upkeep.survey(1, 4)
    assert upkeep.is_base_due(1, 4 * SECOND)


@pytest.mark.parametrize("name", [log_name(1, 2, 2), index_name(1, 2)])
def test_an_unreadable_object_limits_only_the_times_that_need_it(archive, name):
    write_logs(archive, range(1, 10))
    write_base(archive, 2)
    write_base(archive, 6)
    archive.destination.unreadable = name
    assert periods(archive) == [(6, 9)]
    assert list(Catalog.read(archive).bad) == [name]
    assert not surveyed(archive).is_base_due(1, 9 * SECOND)
