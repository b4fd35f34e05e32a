"""What the names and sizes of an archive's objects show, without reading any. Names of another form are ignored."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from respkv.admin.backup.objects import Archive, BadObject, BaseIndex, index_name, log_name, piece_name

_LOG: Final = re.compile(r"([0-9]{6})/log/([0-9]{12})-([0-9]{12})")
_BASE: Final = re.compile(r"([0-9]{6})/base/([0-9]{12})/(?:index|[0-9]+-[0-9]{6,})")


class LogObject(NamedTuple):
    """A log object of `size` bytes, which stands for the numbers `first` to `last`."""

    timeline: int
    first: int
    last: int
    size: int

    @property
    def name(self) -> str:
        return log_name(self.timeline, self.first, self.last)


@dataclass
class BaseFolder:
    """The objects of a base copy, with their `sizes` by name. It needs the log objects from `first_log` on."""

    timeline: int
    first_log: int
    sizes: dict[str, int] = field(default_factory=dict)

    @property
    def index_name(self) -> str:
        return index_name(self.timeline, self.first_log)

    @property
    def is_finished(self) -> bool:
        """False while the copy is being written or deleted, and after either was interrupted."""
        return self.index_name in self.sizes

    def piece_name(self, shard: int, number: int) -> str:
        return piece_name(self.timeline, self.first_log, shard, number)

    def read_index(self, archive: Archive) -> BaseIndex:
        """Reads the index. Also raises `BadObject` if a piece is missing or has the wrong size."""
        index, _ = archive.read(self.index_name, BaseIndex)
        for shard, copy in index.shards.items():
            for number, size in enumerate(copy.pieces):
                name = self.piece_name(shard, number)
                if (found := self.sizes.get(name)) != size:
                    raise BadObject(name, "is missing" if found is None else f"has {found} bytes instead of {size}")
        return index


@dataclass
class Listing:
    """The objects of an archive, in the order of timelines and numbers.

    Attributes:
        superseded: the log objects that a larger one in `logs` has replaced, and that can be deleted.
    """

    logs: list[LogObject]
    superseded: list[LogObject]
    bases: list[BaseFolder]

    @classmethod
    def of(cls, archive: Archive) -> Listing:
        """Lists an archive. Raises `DestinationError`."""
        found: list[LogObject] = []
        folders: defaultdict[tuple[int, int], dict[str, int]] = defaultdict(dict)
        for name, size in archive.destination.sizes().items():
            if match := _LOG.fullmatch(name):
                found.append(LogObject(int(match[1]), int(match[2]), int(match[3]), size))
            elif match := _BASE.fullmatch(name):
                folders[int(match[1]), int(match[2])][name] = size
        listing = cls([], [], [BaseFolder(*key, sizes) for key, sizes in sorted(folders.items())])
        for log in sorted(found, key=lambda log: (log.timeline, log.first, -log.last)):
            before = listing.logs[-1] if listing.logs else None
            is_superseded = before is not None and before.timeline == log.timeline and before.last >= log.last
            (listing.superseded if is_superseded else listing.logs).append(log)
        return listing

    @property
    def last_timeline(self) -> int:
        """The highest number of a timeline, or 0."""
        return max([0, *(log.timeline for log in self.logs), *(base.timeline for base in self.bases)])

    def log_with(self, timeline: int, number: int) -> LogObject | None:
        return next((log for log in self.logs if log.timeline == timeline and log.first <= number <= log.last), None)


def consecutive(logs: list[LogObject]) -> list[list[LogObject]]:
    """Splits ordered log objects wherever a number is missing or another timeline begins."""
    found: list[list[LogObject]] = []
    for log in logs:
        if not found or found[-1][-1].timeline != log.timeline or found[-1][-1].last + 1 < log.first:
            found.append([])
        found[-1].append(log)
    return found


def is_followed_by(base: BaseFolder, series: list[LogObject]) -> bool:
    """Whether `series`, which are consecutive, include the first log object that `base` needs."""
    return base.timeline == series[0].timeline and series[0].first <= base.first_log <= series[-1].last
