"""Tests list, stream and sorted set queues while nodes are killed. `python -m tests.crash queues` runs longer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness import queues
from tests.support.cluster import running_cluster

pytestmark = pytest.mark.campaign

SECONDS = 10.0


def test_no_job_is_lost_or_redelivered_after_it_is_acknowledged(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", shards=1) as cluster:
        queues.run(cluster, SECONDS, pause_s=0.05)
