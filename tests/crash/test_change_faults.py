"""The path from 1 to 3, 5 and 3 other nodes with a fault in every change. `python -m tests.crash members` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.change_faults import Strike, path, run_change
from tests.crash.harness.growth import MembershipTrial

pytestmark = pytest.mark.campaign

KILLS = (
    Strike("kill", "coordinator", "promotion"),
    Strike("kill", "new node", "copy"),
    Strike("kill", "leader", "removal"),
    Strike("kill", "leaving node", "removal"),
    Strike("kill", "command line", "start"),
    Strike("kill", "all nodes", "promotion"),
)


def test_every_change_completes_and_loses_nothing_although_a_process_is_killed(tmp_path: Path) -> None:
    with MembershipTrial(tmp_path / "cluster", shards=3) as trial:
        for words, strike in zip(path(trial), KILLS, strict=True):
            run_change(trial, words, strike)
        trial.verify()
