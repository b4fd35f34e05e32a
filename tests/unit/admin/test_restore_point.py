"""The choice of the point to restore, and what `respkv backup list` shows, on archives without data."""

from __future__ import annotations

import json

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import LABEL, Archive, BaseIndex, Flush, Label, LogHeader, index_name, log_name
from respkv.admin.backup.points import NotRestorable, before_flush, newest_point, point_at
from respkv.cli import backup_list

SECOND = 1_000_000


@pytest.fixture
def archive(tmp_path):
    found = Archive(DirectoryDestination(tmp_path))
    found.write(LABEL, Label("id", "history"))
    return found


def write_log(archive, timeline, number, until_s, flushes=(), history="history"):
    """`flushes` has the time in seconds and the databases of each."""
    found = tuple(Flush(round(time_s * SECOND), databases) for time_s, databases in flushes)
    header = LogHeader(history=history, until_us=until_s * SECOND, cursors={}, flushes=found)
    archive.write_log(log_name(timeline, number, number), header, [])


def write_timeline(archive, timeline, from_s, until_s, flushes=(), history="history"):
    archive.write(index_name(timeline, 1), BaseIndex(from_us=from_s * SECOND, shards={}))
    write_log(archive, timeline, 1, until_s, flushes, history)


def newest(archive, timeline=None):
    warnings = []
    return newest_point(Catalog.read(archive), timeline, warnings.append).time_us / SECOND, warnings


def flush(archive, database=None, timeline=None, now_s=0):
    """Returns the point, the number of flushes in the series, and the warnings."""
    warnings = []
    found = before_flush(Catalog.read(archive), database, timeline, now_s * SECOND, warnings.append)
    return found.point.time_us / SECOND, found.flush_count, *warnings


def test_the_newest_point_is_the_last_written_even_if_the_clock_went_back(archive):
    write_timeline(archive, 1, 10, 100)
    write_timeline(archive, 2, 50, 60)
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


def test_a_warning_says_that_a_later_flush_may_be_unknown(archive):
    write_timeline(archive, 1, 10, 30, [(15, None)])
    assert "the log ends at 1970-01-01 00:00:30.000000 UTC, so it may lack" in flush(archive, now_s=34)[2]
    write_timeline(archive, 2, 40, 50)
    assert "the log has a gap at 1970-01-01 00:00:30.000000 UTC" in flush(archive)[2]


def test_list_shows_gaps_histories_and_the_newest_of_many_flushes(archive, tmp_path, capsys):
    write_timeline(archive, 1, 10, 30, [(10 + number / 1000, None) for number in range(3000)])
    write_timeline(archive, 2, 15, 20)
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
