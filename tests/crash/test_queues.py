"""Queues in lists, streams and sorted sets while nodes are killed: `python -m tests.crash queues` takes its time."""

from __future__ import annotations

from pathlib import Path

from tests.crash import queues
from tests.support.cluster import running_cluster

SECONDS = 10.0


def test_no_job_is_lost_or_seen_again_once_it_is_acknowledged(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", shards=1) as cluster:
        queues.run(cluster, SECONDS)
