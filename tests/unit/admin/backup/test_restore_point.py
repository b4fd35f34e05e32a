"""The choice of the point to restore, and what `respkv backup list` shows, on archives without data."""

from __future__ import annotations

import json
import time

import pytest

from respkv import cli
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.flushes import before_flush, burst_at, last_archived_burst
from respkv.admin.backup.objects import LABEL, Archive, BaseIndex, Cursor, Flush, Label, LogHeader, index_name, log_name
from respkv.admin.backup.points import NotRestorable, newest_point, point_at, wait_for_time
from respkv.admin.backup.times import format_time
from respkv.admin.backup.verifying import trial_timelines
from respkv.cli import backup_list, restore

SECOND = 1_000_000


@pytest.fixture
def archive(tmp_path):
    found = Archive(DirectoryDestination(tmp_path))
    found.write(LABEL, Label("id", "history"))
    return found


def write_log(archive, timeline, number, until_s, flushes=(), **fields):
    """`flushes` has the time in seconds and the databases of each. Without `fields`, the header is as of 0.3.0."""
    found = tuple(Flush(round(time_s * SECOND), databases) for time_s, databases in flushes)
    fields = {"history": "history", "cursors": {}} | fields
    header = LogHeader(until_us=round(until_s * SECOND), flushes=found, **fields)
    archive.write_log(log_name(timeline, number, number), header, [])


def write_timeline(archive, timeline, from_s, until_s, flushes=(), **fields):
    archive.write(index_name(timeline, 1), BaseIndex(from_us=from_s * SECOND, shards={}))
    write_log(archive, timeline, 1, until_s, flushes, **fields)


def running(**fields):
    """The header fields of an archiver that is running."""
    return {"stored_us": time.time_ns() // 1000, "heartbeat_us": 5 * SECOND, "is_caught_up": True} | fields


class Archiving:
    """A replacement for `sleep` that stores the next log object, with the next arguments of `objects`."""

    def __init__(self, archive, *objects, timeline=1, number=1, **fields):
        self.archive, self.objects, self.timeline, self.number = archive, list(objects), timeline, number
        self.fields = running(**fields)

    def __call__(self, _seconds):
        self.number += 1
        write_log(self.archive, self.timeline, self.number, *self.objects.pop(0), **self.fields)


def newest(archive, timeline=None):
    warnings = []
    return newest_point(Catalog(archive), timeline, warnings.append).time_us / SECOND, warnings


def flush(archive, database=None, timeline=None):
    """Returns the point before the last archived flush, and the number of flushes in its series."""
    found = last_archived_burst(Catalog(archive), database, timeline)
    return found.point.time_us / SECOND, found.flush_count


def undo(archive, sleep=pytest.fail, timeline=None, started_s=32):
    """Returns the point of `--before-flush`."""
    return before_flush(Catalog(archive), None, timeline, started_s * SECOND, sleep).point.time_us / SECOND


def test_the_newest_point_is_the_last_written_even_if_the_clock_went_back(archive):
    write_timeline(archive, 1, 10, 100)
    write_timeline(archive, 2, 50, 60, continues={1: 1})
    assert (newest(archive), newest(archive, 1)) == ((60, []), (100, []))
    with pytest.raises(NotRestorable, match="timeline 3 has no restorable period"):
        newest(archive, 3)


def test_only_a_bad_object_that_limits_the_newest_point_is_a_warning(archive):
    write_timeline(archive, 1, 10, 20)
    write_log(archive, 1, 3, 40)
    assert newest(archive) == (
        20,
        [f"later points cannot be restored, because the object {log_name(1, 2, 2)} is missing"],
    )
    write_timeline(archive, 2, 50, 60)
    assert newest(archive) == (60, [])


def test_nothing_is_restorable_before_the_first_base_copy(archive, tmp_path, capsys):
    write_log(archive, 1, 1, 10)
    with pytest.raises(NotRestorable, match="first base copy is not complete"):
        newest(archive)
    assert backup_list.run(str(tmp_path), as_json=False) == 1
    assert "no restorable period" in capsys.readouterr().out


def test_a_time_needs_exactly_one_timeline(archive):
    write_timeline(archive, 1, 10, 20)
    write_timeline(archive, 2, 30, 50)
    write_timeline(archive, 3, 40, 60)
    catalog = Catalog.read(archive)
    assert [point_at(catalog, at * SECOND, None).period.timeline for at in (10, 20, 30, 60)] == [1, 1, 2, 3]
    assert point_at(catalog, 45 * SECOND, 2).period.timeline == 2
    with pytest.raises(NotRestorable, match="choose one with --timeline"):
        point_at(catalog, 45 * SECOND, None)
    for time_us, timeline in ((10 * SECOND - 1, None), (20 * SECOND + 1, None), (61 * SECOND, None), (15 * SECOND, 2)):
        with pytest.raises(NotRestorable, match="outside the restorable periods") as refusal:
            point_at(catalog, time_us, timeline)
        assert len(refusal.value.periods) == 3


def test_flushes_within_a_second_of_each_other_count_as_one(archive):
    write_timeline(archive, 1, 10, 30, [(12, None), (20, None), (20.9, None), (21.8, None)])
    assert flush(archive) == (20, 3)


def test_only_flushes_of_the_selected_database_count(archive):
    write_timeline(archive, 1, 10, 30, [(12, None), (15, (1, 2)), (20, (3,))])
    assert [flush(archive, database) for database in (None, 0, 2)] == [(20, 1), (12, 1), (15, 1)]


def test_a_time_chooses_the_whole_burst_around_it(archive):
    write_timeline(archive, 1, 10, 30, [(12, None), (20, (1,)), (20.9, (2,)), (21.8, (1,)), (22.9, (3,))])
    for time_s in (19.5, 20, 21.8):
        burst = burst_at(Catalog(archive), None, None, round(time_s * SECOND))
        assert (burst.point.time_us, burst.last_us, burst.databases) == (20 * SECOND, 21.8 * SECOND, {1, 2})
    with pytest.raises(NotRestorable, match="no flush is archived at"):
        burst_at(Catalog(archive), None, None, 15 * SECOND)


def test_a_burst_that_is_archived_only_in_part_is_refused(archive):
    write_timeline(archive, 1, 10, 30, [(29.5, None), (30, None)])
    with pytest.raises(NotRestorable, match="outside the restorable periods"):
        flush(archive)


def test_restore_and_verify_fail_if_the_newest_writes_cannot_be_restored(archive, tmp_path, capsys, monkeypatch):
    write_timeline(archive, 1, 10, 20)
    write_log(archive, 2, 1, 30, continues={1: 1})
    assert cli.main(["restore", str(tmp_path), "--to", str(tmp_path / "file")]) == 1
    assert f"add --at '{format_time(20 * SECOND)}' --timeline 1" in capsys.readouterr().err
    monkeypatch.setattr(restore.Restore, "write", lambda *_: restore.Contents())  # this archive has no data
    assert cli.main(["backup", "verify", str(tmp_path)]) == 1
    assert "0 bad" in capsys.readouterr().out


def test_without_a_flush_nothing_is_chosen(archive):
    write_timeline(archive, 1, 10, 30, [(15, (1,))])
    with pytest.raises(NotRestorable, match="no flush of database 0 is archived"):
        flush(archive, 0)


@pytest.mark.parametrize("times", [[39], [39.9, 40.1], [51]])
def test_an_older_flush_does_not_stand_in_for_one_that_cannot_be_preceded(archive, times):
    write_timeline(archive, 1, 10, 30, [(15, None)])
    write_timeline(archive, 2, 40, 50, [(time_s, None) for time_s in times])
    with pytest.raises(NotRestorable, match=r"the newest flush, at .* is outside"):
        flush(archive)
    assert flush(archive, timeline=1) == (15, 1)


def test_a_series_of_flushes_is_followed_through_objects_in_which_one_shard_is_ahead(archive):
    ahead = {1: Cursor(index=1, term=1, time_us=20 * SECOND)}
    write_timeline(archive, 1, 10, 15, [(20, None)], cursors=ahead)
    write_log(archive, 1, 2, 16, cursors=ahead)
    write_log(archive, 1, 3, 30, [(20.5, None)])
    assert flush(archive) == (20, 2)


# -- whether the archive is complete


def test_a_flush_that_is_archived_after_the_start_is_the_newest(archive):
    write_timeline(archive, 1, 10, 30, [(15, None)], **running())
    assert undo(archive, Archiving(archive, (31,), (33, [(31.5, None)]))) == 31.5


@pytest.mark.parametrize(("started_s", "waits"), [(0, 1), (32, 1), (3600, 2)])
def test_the_local_clock_may_be_wrong(archive, started_s, waits):
    write_timeline(archive, 1, 10, 30, [(15, None)], **running())
    archiver = Archiving(archive, (35, [(31, None)]), (40,))
    assert (undo(archive, archiver, started_s=started_s), archiver.number) == (31, 1 + waits)


def test_a_flush_is_awaited_until_all_shards_have_passed_it(archive):
    write_timeline(archive, 1, 10, 30, **running())
    assert undo(archive, Archiving(archive, (33, [(34, None)]), (35,))) == 34


@pytest.mark.parametrize("timeline", [None, 1])
@pytest.mark.parametrize(
    ("started_s", "is_caught_up"), [(3600, False), (0, False), (3600, None)], ids=["late", "slow clock", "0.3.0"]
)
def test_an_archiver_that_is_catching_up_may_lack_a_flush(archive, timeline, started_s, is_caught_up):
    write_timeline(archive, 1, 10, 30, [(15, None)], **running())
    archiver = Archiving(archive, *((until_s,) for until_s in range(31, 50)), is_caught_up=is_caught_up)
    with pytest.raises(NotRestorable, match=f"has not caught up yet; .* --at '{format_time(15 * SECOND)}'$"):
        undo(archive, archiver, timeline, started_s)


def test_a_released_archiver_is_complete_once_it_has_passed_the_start(archive):
    write_timeline(archive, 1, 10, 30, [(15, None)], **running())
    assert undo(archive, Archiving(archive, (31,), (31.5,), (32,), is_caught_up=None, heartbeat_us=None)) == 15


@pytest.mark.parametrize("timeline", [None, 1])
@pytest.mark.parametrize("fields", [running(heartbeat_us=0), {}], ids=["stopped", "long silent"])
def test_a_stopped_archiver_may_lack_a_flush(archive, timeline, fields):
    write_timeline(archive, 1, 10, 30, [(15, None)], **fields)
    with pytest.raises(NotRestorable, match=f"is stopped or stalled; .* --at '{format_time(15 * SECOND)}'$"):
        undo(archive, timeline=timeline, started_s=0)


@pytest.mark.parametrize("has_base", [False, True])
def test_a_gap_may_hide_a_flush(archive, has_base):
    write_timeline(archive, 1, 10, 20, [(15, None)], **running())
    write_log(archive, 2, 1, 30, **running(continues={1: 1}))
    if has_base:
        archive.write(index_name(2, 1), BaseIndex(from_us=25 * SECOND, shards={}))
    archiver = Archiving(archive, (35,), timeline=2, continues={1: 1})
    for timeline in (None, 1):
        with pytest.raises(NotRestorable, match=f"a gap.* --at '{format_time(15 * SECOND)}' --timeline 1$"):
            undo(archive, archiver, timeline)


@pytest.mark.parametrize("is_missing", [False, True])
def test_a_bad_object_may_hide_a_flush(archive, is_missing):
    write_timeline(archive, 1, 10, 20, [(15, None)])
    if not is_missing:
        archive.destination.create(log_name(1, 2, 2), b"corrupt")
    write_log(archive, 1, 3, 26)
    write_log(archive, 1, 4, 30, **running())
    archive.write(index_name(1, 4), BaseIndex(from_us=28 * SECOND, shards={}))
    with pytest.raises(NotRestorable, match=f"a bad object after {format_time(20 * SECOND)}; .* --at"):
        undo(archive, Archiving(archive, (35,), number=4))


def test_a_time_that_has_just_passed_is_awaited(archive):
    write_timeline(archive, 1, 10, 30, **running())
    catalog = Catalog(archive)
    for time_s in (5, 30):
        wait_for_time(catalog, time_s * SECOND, None, pytest.fail)
    wait_for_time(catalog, 33 * SECOND, None, Archiving(archive, (31,), (36,)))
    assert point_at(catalog, 33 * SECOND, None).period.until_us == 36 * SECOND
    write_log(archive, 1, 4, 37, **running(heartbeat_us=0))
    wait_for_time(Catalog(archive), 40 * SECOND, None, pytest.fail)


# -- timelines that do not continue each other


@pytest.fixture(params=["copy", "grown since", "0.3.0"])
def forked(request, archive):
    """Timeline 1 covers 10 to 30 s, and timeline 2, which does not continue it, 25 to 40 s."""
    write_timeline(archive, 1, 10, 20, [(15, None)])
    write_log(archive, 1, 2, 30, **running())
    continues = {"copy": {}, "grown since": {1: 1}, "0.3.0": None}[request.param]
    write_timeline(archive, 2, 25, 26, continues=continues)
    write_log(archive, 2, 2, 40, [(27, None)], continues=continues)
    return archive


def test_an_ambiguous_newest_point_needs_a_timeline(forked):
    for choose in (newest, undo):
        with pytest.raises(NotRestorable, match=r"timeline 2 does not continue timeline 1; .* --timeline") as refusal:
            choose(forked)
        assert len(refusal.value.periods) == 2
    assert (newest(forked, 1), newest(forked, 2)) == ((30, []), (40, []))
    assert undo(forked, Archiving(forked, (35,), number=2), timeline=1) == 15
    assert trial_timelines(Catalog(forked)) == [1, 2]


def test_the_loss_of_a_base_copy_does_not_select_the_other_timeline(forked):
    for name in forked.destination.sizes():
        if name.startswith("000001/base/"):
            forked.destination.delete(name)
    for choose in (newest, lambda archive: point_at(Catalog(archive), 35 * SECOND, None)):
        with pytest.raises(NotRestorable, match="timeline 2 does not continue timeline 1"):
            choose(forked)


def test_a_time_that_only_a_possible_copy_covers_needs_its_timeline(forked):
    catalog = Catalog(forked)
    with pytest.raises(NotRestorable, match="confirm it with --timeline 2"):
        point_at(catalog, 35 * SECOND, None)
    assert point_at(catalog, 35 * SECOND, 2).period.timeline == 2
    assert point_at(catalog, 15 * SECOND, None).period.timeline == 1


def test_list_shows_an_ambiguous_newest_point(forked, tmp_path, capsys):
    write_timeline(forked, 3, 50, 60, continues={1: 2})
    assert backup_list.run(str(tmp_path), as_json=False) == 0
    text = capsys.readouterr().out
    assert "    continues timeline 1\n    does not continue timeline 2\n" in text
    assert "newest point is ambiguous" in text
    assert "newest point:" not in text
    backup_list.run(str(tmp_path), as_json=True)
    data = json.loads(capsys.readouterr().out)
    assert [period["continues"] for period in data["periods"]] == [[], [], [1]]
    assert (data["newest_timelines"], data["newest_age_seconds"]) == ([2, 3], None)


def test_a_later_timeline_without_a_base_copy_is_mentioned(archive, tmp_path, capsys):
    write_timeline(archive, 1, 10, 20)
    write_log(archive, 2, 1, 40, continues={1: 1})
    note = f"timeline 2 reaches {format_time(40 * SECOND)}, but has no usable base copy yet"
    assert newest(archive) == newest(archive, 1) == (20, [f"later points cannot be restored, because {note}"])
    backup_list.run(str(tmp_path), as_json=False)
    assert note in capsys.readouterr().out
    backup_list.run(str(tmp_path), as_json=True)
    assert json.loads(capsys.readouterr().out)["timelines_without_base"] == [{"timeline": 2, "until": 40}]
    write_timeline(archive, 3, 50, 60, continues={1: 1, 2: 1})
    assert (newest(archive), trial_timelines(Catalog(archive))) == ((60, []), [None])


def test_list_shows_gaps_histories_and_the_newest_of_many_flushes(archive, tmp_path, capsys):
    write_timeline(archive, 1, 10, 30, [(10 + number / 1000, None) for number in range(3000)])
    write_timeline(archive, 2, 15, 20, continues={1: 1})
    write_timeline(archive, 3, 40, 50, [(39, None), (45.000001, (2,))], history="recovered")
    assert backup_list.run(str(tmp_path), as_json=False) == 0
    text = capsys.readouterr().out
    assert len(text.splitlines()) < 40
    for part in (
        "timeline 3 (history id recovered): 1970-01-01 00:00:40.000000 UTC to 1970-01-01 00:00:50.000000 UTC (10.0s)",
        "gaps:\n  1970-01-01 00:00:30.000000 UTC to 1970-01-01 00:00:40.000000 UTC",
        "2982 earlier",
        "00:00:39.000000 UTC  FLUSHALL, timeline 3, not restorable\n",
        "00:00:45.000001 UTC  FLUSHDB of database 2, timeline 3\n",
        "newest point: 1970-01-01 00:00:50.000000 UTC",
    ):
        assert part in text
    assert backup_list.run(str(tmp_path), as_json=True) == 0
    data = json.loads(capsys.readouterr().out)
    assert data["gaps"] == [{"from": 30, "until": 40}]
    assert data["flushes"][3001:] == [{"timeline": 3, "time": 45.000001, "databases": [2], "restorable": True}]
