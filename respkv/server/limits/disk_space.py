"""Free disk: writes are refused before it is used up, so that reads, merges and recovery still work; those that make
room last.

| free, of `disk-headroom-bytes` | refused                                                                      |
| ------------------------------ | ---------------------------------------------------------------------------- |
| less than all of it            | what adds data: SET, INCR, APPEND ...                                        |
| less than half                 | what writes data again, too: RENAME                                          |
| less than a quarter            | every write of clients: DEL, UNLINK, GETDEL, FLUSHALL, EXPIRE and ACL, too   |

A removal writes a few bytes, and what it removes is on the disk until its files are merged. So as long as there is too
little room, one log after the other is told to reclaim some: a merge copies what it keeps before it gives anything
back, and there may be no room for two. Merges leave the last quarter free, which is for the journal and for removals of
expired and evicted keys: those always go on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import structlog

from respkv import errors
from respkv.commands.core.table import Growth
from respkv.config import Live
from respkv.fileio.disk import Disk
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.admission import Refusal

log = structlog.get_logger()

LAST_PART: Final = 4
_STEPS: Final = (
    (LAST_PART, Growth.FEW_BYTES, "a quarter of disk-headroom-bytes ({} MiB) is free, wait for merges or make room"),
    (2, Growth.REWRITES, "half of disk-headroom-bytes ({} MiB) is free, delete keys or make room"),
    (1, Growth.ADDS, "disk-headroom-bytes ({} MiB) are free, delete keys or make room"),
)
"""(part of the headroom, the least growth that is refused below it, why), the fullest disk first."""


def refusal_at(free_bytes: int, headroom_bytes: int) -> Refusal | None:
    """What is refused with so much free disk."""
    for part, least, reason in _STEPS:
        if free_bytes < headroom_bytes // part:
            return Refusal(errors.misconf("less than " + reason.format(headroom_bytes >> 20)), least)
    return None


class Headroom:
    """Looks at the disk of one node, and has the proposers of its shards refuse writes."""

    def __init__(self, live: Live, disk: Disk, proposers: Iterable[ShardHandle]) -> None:
        self._live = live
        self._disk = disk
        self._proposers = list(proposers)
        self._knows_room = True
        self._refuses = False
        self._reclaimed = 0  # how often a log was told to reclaim room

    def look(self) -> None:
        """To be called several times a second: files grow by whole segments, and what is under way still has to go
        somewhere."""
        config = self._live.config
        try:
            free = self._disk.free_bytes(config.dir)
        except OSError as error:
            if self._knows_room:
                log.warning("disk_usage_unknown", reason=str(error))
            self._knows_room = False
            return
        self._knows_room = True
        engines = [proposer.machine.engine for proposer in self._proposers if proposer.machine is not None]
        for engine in engines:
            engine.reserve_bytes = config.disk_headroom_bytes // LAST_PART
        refusal = refusal_at(free, config.disk_headroom_bytes)
        if self._refuses is not (refusal is not None):
            self._refuses = refusal is not None
            log.warning("disk_nearly_full" if refusal else "disk_has_room_again", free_bytes=free)
        for proposer in self._proposers:
            proposer.refuse("disk", refusal)
        if refusal is not None and engines and not any(engine.reclaiming for engine in engines):
            self._reclaimed += 1
            engines[self._reclaimed % len(engines)].reclaim()
