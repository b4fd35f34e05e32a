"""`Tail` returns every log object of a timeline in order, or says why it cannot."""

from __future__ import annotations

from itertools import count
from threading import Barrier, get_ident
from unittest.mock import Mock, patch

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import (
    LABEL,
    Archive,
    ArchiveError,
    BaseIndex,
    Block,
    Label,
    LogHeader,
    index_name,
    log_name,
)
from respkv.admin.backup.tail import Discontinued, Tail
from respkv.system.clock import Clock
from tests.sim.archiver import merge
from tests.support.synthetic_archive import CountingDestination


class Reader:
    """A `Tail` that has read the three log objects of an archive. The `until_us` of each object is its number."""

    def __init__(self, *, is_timeline_chosen: bool = False) -> None:
        self.destination, self._now = CountingDestination(), Mock(return_value=0)
        self.archive = Archive(self.destination)
        self.archive.write(LABEL, Label("id", "history"))
        self.archive.write(index_name(1, 1), BaseIndex(from_us=1, shards={}))
        self.store(1, 2, 3)
        clock = Clock(self._now, self._now)
        self.tail = Tail(Catalog(self.archive), 1, 1, is_timeline_chosen=is_timeline_chosen, clock=clock)
        assert self.read() == [1, 2, 3]

    def store(
        self, *numbers: int, timeline: int = 1, continues: dict[int, int] | None = None, size_bytes: int = 0
    ) -> None:
        for number in numbers:
            header = LogHeader(history="history", until_us=number, cursors={}, continues=continues or {})
            self.archive.write_log(log_name(timeline, number, number), header, [Block(0, bytes(size_bytes))])

    def merge(self, first: int, last: int) -> None:
        merge(self.archive, [log for log in Listing.of(self.archive).logs if first <= log.first <= last])

    def read(self, *, after_s: float = 10) -> list[int]:
        self._now.return_value += after_s
        return [header.until_us for header, _ in iter(self.tail.read, None)]

    def read_one(self) -> list[int]:
        return [found[0].until_us] if (found := self.tail.read()) else []


def test_a_steady_reader_makes_no_listings():
    reader = Reader()
    reader.destination.requests.clear()
    for number in range(4, 20):
        assert reader.read(after_s=5) == []  # the heartbeat of an idle archiver
        reader.store(number)
        assert reader.read(after_s=0.2) == [number]
    assert "LIST" not in reader.destination.requests


@pytest.mark.parametrize("objects_per_request", [1, 2, 4])
def test_a_reader_keeps_up_with_a_slow_destination(objects_per_request):
    """The archiver stores objects during each request that the reader waits for. Concurrent ones take no extra time."""
    reader, numbers, caller = Reader(), count(4), get_ident()

    def take_time(_name: str) -> None:
        if get_ident() == caller:
            reader.store(*(next(numbers) for _ in range(objects_per_request)))

    reader.store(*(next(numbers) for _ in range(30)))
    found = []
    with patch.object(reader.destination, "_request", take_time):
        while len(found) < 120:
            found += reader.read_one()
    assert found == list(range(4, 124))
    assert next(numbers) - found[-1] < 30  # the backlog at the start


def test_the_objects_of_a_batch_are_requested_concurrently_and_before_the_label():
    reader, both = Reader(), Barrier(2, timeout=30)
    reader.store(4, 5, 6)
    assert reader.read_one() == [4]

    def replace_label(name: str) -> None:
        if name != LABEL:
            both.wait()
        if name == log_name(1, 6, 6):
            reader.destination.delete(LABEL)
            reader.archive.write(LABEL, Label("other", "history"))

    with patch.object(reader.destination, "_request", replace_label), pytest.raises(Discontinued, match="another"):
        reader.tail.read()


def test_the_end_of_the_log_is_reported_without_a_further_request():
    reader = Reader()
    reader.store(4, 5)
    assert reader.read_one() + reader.read_one() == [4, 5]
    with patch.object(reader.destination, "_request", side_effect=DestinationError("down")):
        assert reader.tail.read() is None


def test_objects_that_were_read_ahead_count_as_more():
    reader = Reader()
    reader.store(4, 5, 6)
    assert reader.read_one() + reader.read_one() == [4, 5]
    assert reader.tail.has_more()
    assert reader.read() == [6]


def test_large_objects_are_not_read_ahead(monkeypatch):
    monkeypatch.setattr("respkv.admin.backup.tail._BATCH_BYTES", 100)
    reader = Reader()
    reader.store(4, 5, 6, size_bytes=60)
    reader.destination.requests.clear()
    assert reader.read_one() + reader.read_one() == [4, 5]
    assert reader.destination.requests == [log_name(1, 4, 4), LABEL, log_name(1, 5, 5), LABEL]


def test_a_corrupt_object_does_not_hide_the_earlier_ones_of_its_batch():
    reader = Reader()
    reader.store(4, 5, 6, 7)
    reader.destination.objects[log_name(1, 6, 6)] = bytes(99)
    assert reader.read() == [4, 5]
    with pytest.raises(Discontinued, match=r"gap .* corrupt"):
        reader.read()


def test_objects_are_merged_before_and_after_they_are_listed():
    reader = Reader()
    reader.store(*range(4, 10))
    reader.merge(2, 5)
    assert reader.tail.has_more()
    reader.merge(1, 7)
    assert reader.read(after_s=0) == [7, 8, 9]


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        pytest.param(lambda objects: objects.pop(log_name(1, 4, 4)), "gap after .* missing", id="missing"),
        pytest.param(lambda objects: objects.update({log_name(1, 4, 4): bytes(99)}), "gap .* corrupt", id="corrupt"),
        pytest.param(lambda objects: [objects.pop(each) for each in list(objects)[1:-1]], "gap", id="expired"),
        pytest.param(lambda objects: [objects.pop(each) for each in list(objects)[1:]], "gap", id="only a label"),
        pytest.param(lambda objects: objects.clear(), "holds no archive", id="emptied"),
    ],
)
def test_a_lost_object_is_never_skipped(fault, message):
    reader = Reader()
    reader.store(4, 5)
    fault(reader.destination.objects)
    with pytest.raises(ArchiveError, match=message):
        reader.read()


@pytest.mark.parametrize("numbers", [(), (4,)])
def test_another_archive_is_not_read(numbers):
    reader = Reader()
    reader.destination.delete(LABEL)
    assert reader.read() == []
    reader.archive.write(LABEL, Label("other", "history"))
    reader.store(*numbers)
    with pytest.raises(Discontinued, match="another archive"):
        reader.tail.read() or reader.read()


@pytest.mark.parametrize("is_chosen", [False, True])
@pytest.mark.parametrize("continues", [{}, {1: 4}])
def test_a_newer_timeline_ends_the_log_unless_that_is_chosen_and_not_continued(continues, is_chosen):
    reader = Reader(is_timeline_chosen=is_chosen)
    reader.store(4)
    reader.store(1, timeline=2, continues=continues)
    assert reader.tail.read()[0].until_us == 4
    if is_chosen and not continues:
        assert reader.read() == []
    else:
        with pytest.raises(Discontinued, match="after a gap" if continues else "add --timeline 1"):
            reader.read()


@pytest.mark.parametrize("successes", range(6))
def test_nothing_is_lost_while_the_destination_is_unreachable(successes):
    reader = Reader()
    reader.store(4, 5, 6)
    reader.merge(4, 5)
    assert reader.read(after_s=0) == []
    failing = patch.object(reader.destination, "_request", side_effect=[None] * successes + [DestinationError("down")])
    with failing, pytest.raises(DestinationError):
        reader.read()
    assert reader.read() == [5, 6]
