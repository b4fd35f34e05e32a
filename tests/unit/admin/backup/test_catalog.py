"""Which headers the choice of a point reads, and what happens when one of them is bad or gone."""

from __future__ import annotations

from random import Random

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.flushes import last_archived_burst
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import Archive, BadObject, index_name, log_name
from respkv.admin.backup.points import NotRestorable, newest_point, point_at
from respkv.admin.backup.replay import Replay
from tests.support.synthetic_archive import DAY_S, END_US, FLUSH_US, SECOND, CountingDestination, synthetic_archive

NOON_US = END_US - DAY_S * SECOND // 2
LAST = 1350  # the newest log object of a day


@pytest.fixture(scope="module")
def archives():
    return {days: synthetic_archive(days) for days in (1, 7)}


@pytest.fixture
def day(archives):
    return CountingDestination(dict(archives[1].objects))


def needed(period, time_us):
    """The names of the base index and the log objects that a restore uses."""
    base = period.base_for(time_us)
    return [base.folder.index_name, *(log.name for log in period.logs_for(base, time_us))]


@pytest.mark.parametrize(
    ("choose", "time_us", "reads_max", "more_max"),
    [
        (lambda catalog: newest_point(catalog, None, pytest.fail), END_US, 12, 0),
        (lambda catalog: point_at(catalog, NOON_US, None), NOON_US, 22, 5),  # a binary search among 7 times as many
        (lambda catalog: last_archived_burst(catalog, None, None).point, FLUSH_US, 80, 5),
    ],
    ids=["newest", "at", "before_flush"],
)
def test_a_week_needs_about_as_few_reads_as_a_day(archives, tmp_path, choose, time_us, reads_max, more_max):
    reads = {}
    for days, destination in archives.items():
        destination.requests.clear()
        point = choose(Catalog(archive := Archive(destination)))
        Replay(archive, *point, tmp_path)
        assert point.time_us == time_us
        assert destination.requests.count("LIST") == {1: 2, 7: 10}[days]  # one listing
        reads[days] = len(destination.requests) - destination.requests.count("LIST")
    assert reads[1] <= reads_max
    assert reads[7] <= reads[1] + more_max


def test_the_search_finds_the_same_objects_as_a_scan(day):
    (whole,) = Catalog.read(Archive(day)).periods()
    ends = [header.until_us for _, header in whole.logs]
    for time_us in [ends[0], ends[-1], *(ends[at] + step for at in (1, 49, 50, 51, 700, 1300) for step in (-1, 0, 1))]:
        base = [base for base in whole.bases if base.contents.from_us <= time_us][-1].folder
        last = next(log.last for log, header in whole.logs if header.until_us >= time_us)
        logs = [log_name(1, number, number) for number in range(base.first_log, last + 1)]
        assert needed(*point_at(Catalog(Archive(day)), time_us, None)) == [base.index_name, *logs]


@pytest.mark.slow
@pytest.mark.parametrize("time_us", [NOON_US, END_US])
def test_each_bad_header_that_is_read_is_named_and_avoided(day, time_us):
    point_at(Catalog(Archive(day)), time_us, None)
    for name in sorted(set(day.requests) - {"LIST"}):
        archive = Archive(CountingDestination(day.objects | {name: day.objects[name][:-1]}))
        catalog, expected = Catalog(archive), Catalog.read(archive).period_with(1, time_us)
        if expected is None:
            with pytest.raises(NotRestorable, match="outside the restorable periods"):
                point_at(catalog, time_us, None)
        else:
            assert needed(*point_at(catalog, time_us, None)) == needed(expected, time_us)
        assert list(catalog.bad) == [name]


def test_bad_newest_objects_shorten_the_period_with_a_warning(day):
    for number in (LAST - 1, LAST):
        day.objects[log_name(1, number, number)] = b"x"
    warnings = []
    assert newest_point(Catalog(Archive(day)), None, warnings.append).period.log_objects[-1].last == LAST - 2
    (warning,) = warnings
    assert log_name(1, LAST - 1, LAST - 1) in warning


def test_a_bad_header_that_was_not_read_fails_the_replay(day, tmp_path):
    archive = Archive(day)
    unread = [name for name in needed(*point_at(Catalog(archive), NOON_US, None)) if name not in day.requests]
    day.objects[name := Random(0).choice(unread)] = b"x"
    with pytest.raises(BadObject, match=name):
        Replay(archive, *point_at(Catalog(archive), NOON_US, None), tmp_path).fetch()


def test_objects_may_be_merged_and_deleted_after_the_listing(day):
    catalog = Catalog(archive := Archive(day))
    header = archive.read_log(log_name(1, 1300, 1300))[0]
    archive.write_log(log_name(1, 51, 1300), header, [])
    for name in [index_name(1, 1), *(log_name(1, number, number) for number in range(1, 1301))]:
        day.delete(name)
    assert needed(*point_at(catalog, NOON_US, None)) == [index_name(1, 651), log_name(1, 51, 1300)]
    assert catalog.bad == {}


def test_an_object_that_is_listed_but_absent_is_missing(day):
    class Stale(CountingDestination):
        def sizes(self):
            return day.sizes()

    stale = Stale(dict(day.objects))
    stale.delete(name := log_name(1, LAST, LAST))
    catalog = Catalog(Archive(stale))
    assert catalog.periods()[0].log_objects[-1].last == LAST - 1
    assert [str(bad) for bad in catalog.bad.values()] == [f"the object {name} is missing"]


def test_an_object_that_one_listing_skips_is_not_missing(day):
    listings = [{name: size for name, size in day.sizes().items() if name != log_name(1, LAST - 1, LAST - 1)}]

    class Skipping(CountingDestination):
        def sizes(self):
            return listings.pop() if listings else day.sizes()

    catalog = Catalog(Archive(Skipping(day.objects)))
    assert (catalog.bad, catalog.listing) == ({}, Listing.of(Archive(day)))
