"""How the timelines of an archive are related, and whether an archiver is still writing one.

A timeline *continues* an earlier one if the same cluster has gone on from that one's end. The timeline of a copy of the
cluster does not, and neither does one whose predecessor has grown since.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

from respkv.admin.backup.listing import Listing, LogObject
from respkv.admin.backup.objects import Archive, BadObject, LogHeader

_DEFAULT_HEARTBEAT_US: Final = 10**6  # of an archiver that does not record it
_STORE_S: Final = 2.0  # allowed for reading the logs and storing an object
_CLOCK_ERROR_S: Final = 60.0  # between the machines of two archivers
_POLL_S: Final = 0.5


class Timeline(NamedTuple):
    """A timeline that has an intact log header.

    Attributes:
        last: its newest log object.
        header: its newest intact header, which is normally that of `last`.
        continues: as in `LogHeader`, without the timelines that have grown since.
    """

    number: int
    last: LogObject
    header: LogHeader
    continues: dict[int, int]

    @property
    def patience_s(self) -> float:
        """The time within which its archiver stores another object, if it is running; 0 if it has certainly stopped."""
        header = self.header
        if header.heartbeat_us == 0:
            return 0.0
        patience_s = 2 * (header.heartbeat_us or _DEFAULT_HEARTBEAT_US) / 1e6 + _STORE_S
        silent_s = time.time() - (header.stored_us or header.until_us) / 1e6
        return 0.0 if silent_s > patience_s + _CLOCK_ERROR_S else patience_s


def read_timelines(archive: Archive, listing: Listing) -> dict[int, Timeline]:
    """Returns the timelines by number, oldest first. Raises `DestinationError`, which is `Missing` after a merge."""
    found: dict[int, Timeline] = {}
    ends = last_numbers(listing)
    for number, group in groupby(listing.logs, lambda log: log.timeline):
        logs = list(group)
        if (header := _first_intact(archive, reversed(logs))) is None:
            continue
        if header.continues is not None:
            continues = {each: last for each, last in header.continues.items() if ends.get(each, 0) <= last}
        else:  # version 0.3.0: presume it of those that do not overlap with this one
            began_us = (_first_intact(archive, logs) or header).until_us if found else 0
            continues = {each: ends[each] for each, earlier in found.items() if earlier.header.until_us <= began_us}
        found[number] = Timeline(number, logs[-1], header, continues)
    return found


def last_numbers(listing: Listing) -> dict[int, int]:
    """Returns the number of the newest log object of each timeline."""
    return {log.timeline: log.last for log in listing.logs}


def _first_intact(archive: Archive, logs: Iterable[LogObject]) -> LogHeader | None:
    for log in logs:
        with suppress(BadObject):
            return archive.read_header(log.name, log.size, LogHeader)
    return None


def wait_for_growth(
    archive: Archive, timelines: Iterable[Timeline], sleep: Callable[[float], None] = time.sleep
) -> Timeline | None:
    """Returns one of `timelines` as soon as it has a newer log object, or None once none can be expected any more."""
    watched = [each for each in timelines if each.patience_s]
    deadline = time.monotonic() + max((each.patience_s for each in watched), default=0.0)
    while watched:
        sleep(_POLL_S)
        is_last, ends = time.monotonic() >= deadline, last_numbers(Listing.of(archive))
        grown = next((each for each in watched if ends.get(each.number, 0) > each.last.last), None)
        if grown is not None or is_last:
            return grown
    return None
