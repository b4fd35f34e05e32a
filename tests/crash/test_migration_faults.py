"""One kill at each step of adding and removing a shard. `python -m tests.crash shards` runs every combination."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.breakpoints import Point
from tests.crash.harness.migration_faults import BETWEEN_OTHERS, FROM_0, TO_0, Kill, run
from tests.crash.harness.scaling import ScalingTrial

pytestmark = pytest.mark.campaign

KILLS = (
    Kill("target", Point("copying", FROM_0)),
    Kill("coordinator", Point("gated", TO_0)),
    Kill("coordinator", Point("prepared", BETWEEN_OTHERS)),
    Kill("all", Point("committed", BETWEEN_OTHERS)),
    Kill("source", Point("dropping", TO_0)),
)


def test_every_change_completes_and_no_key_is_lost_or_duplicated(tmp_path: Path) -> None:
    with ScalingTrial(tmp_path / "cluster", shards=2) as trial:
        run(trial, KILLS)
        trial.verify()
