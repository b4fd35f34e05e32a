"""The Prometheus metrics of continuous backup. They are absent while the node has no report from an archiver."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.server.backup.archivers import BackupStatus
from respkv.server.metrics.prometheus import Gauge


def _gauge(name: str, about: str, read: Callable[[BackupStatus], int]) -> Gauge[BackupStatus | None]:
    return Gauge(name, about, lambda status: {} if status is None else read(status))


BACKUP_GAUGES: Final = (
    _gauge(
        "backup_restorable_timestamp_seconds",
        "Unix time of the newest restorable point; 0 if there is none.",
        lambda status: status.restorable_time,
    ),
    _gauge(
        "backup_restorable_age_seconds",
        "Age of the newest restorable point; while there is none, the time since an archiver first reported.",
        lambda status: status.restorable_age_seconds,
    ),
    _gauge(
        "backup_report_age_seconds", "Time since an archiver last reported.", lambda status: status.report_age_seconds
    ),
    _gauge("backup_failing", "1 if an archiver reports a problem.", lambda status: int(bool(status.problem))),
)
