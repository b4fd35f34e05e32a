"""`Tail` returns every log object of a timeline in order, or says why it cannot."""

from __future__ import annotations

from unittest.mock import Mock, patch

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import LABEL, Archive, ArchiveError, BaseIndex, Label, LogHeader, index_name, log_name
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

    def store(self, *numbers: int, timeline: int = 1, continues: dict[int, int] | None = None) -> None:
        for number in numbers:
            header = LogHeader(history="history", until_us=number, cursors={}, continues=continues or {})
            self.archive.write_log(log_name(timeline, number, number), header, [])

    def merge(self, first: int, last: int) -> None:
        merge(self.archive, [log for log in Listing.of(self.archive).logs if first <= log.first <= last])

    def read(self, *, after_s: float = 10) -> list[int]:
        self._now.return_value += after_s
        return [header.until_us for header, _ in iter(self.tail.read, None)]


def test_a_steady_reader_makes_no_listings():
    reader = Reader()
    reader.destination.requests.clear()
    for number in range(4, 20):
        assert reader.read(after_s=5) == []  # the heartbeat of an idle archiver
        reader.store(number)
        assert reader.read(after_s=0.2) == [number]
    assert "LIST" not in reader.destination.requests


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
