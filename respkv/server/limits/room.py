"""Measures this node's replicas and its room for more, from which the replacement of a lost member is planned."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from respkv.cluster.reports import Report, ReportView, Size
from respkv.config import Live
from respkv.fileio.disk import Disk
from respkv.server.limits.eviction import Evictor
from respkv.shard.replica.replica import Replica
from respkv.system import memory
from respkv.system.clock import Clock

INTERVAL_S: Final = 1.0  # each new measurement sends a report to all nodes
DISK_FACTOR: Final = 1.25  # a replica's files grow before they are merged
MEMORY_SHARE: Final = 0.85  # of the machine's or container's memory, as in conf/alerts.yml


class RoomMeter:
    """Measures only while some node reports a lost member. `replicas` must be updated in place."""

    def __init__(self, live: Live, disk: Disk, replicas: Mapping[int, Replica], evictor: Evictor, clock: Clock) -> None:
        self._live = live
        self._disk = disk
        self._replicas = replicas
        self._evictor = evictor
        self._now = clock.now
        self._measure_at = clock.now()
        self._room = Size()
        self._sizes: dict[int, Size] = {}

    def extend_report(self, report: Report, view: ReportView) -> Report:
        if not any(each.lost for each in view.reports.values()):
            return report
        if self._now() >= self._measure_at:
            self._measure_at = self._now() + INTERVAL_S
            self._sizes = {
                shard: self._size_of(each) for shard, each in self._replicas.items() if not each.engine.closed
            }
            self._room = self._measure_room()
        return replace(report, room=self._room, sizes=self._sizes)

    def _size_of(self, replica: Replica) -> Size:
        return Size(int(DISK_FACTOR * replica.engine.file_bytes), *self._evictor.usage_of(replica))

    def _measure_room(self) -> Size:
        config = self._live.config
        try:
            disk_bytes = self._disk.usable_bytes(config.dir) - config.disk_headroom_bytes
        except OSError:  # the file system does not report its free space
            disk_bytes = 0
        free_bytes = int(MEMORY_SHARE * memory.usable_bytes()) - memory.process_memory().used
        memory_bytes, data_bytes = self._evictor.room_bytes()
        return Size(disk_bytes, min(memory_bytes, free_bytes), data_bytes)
