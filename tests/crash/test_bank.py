"""Tests cross-shard transfers, reads and exports while nodes are killed. `python -m tests.crash bank` runs longer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.bank import BankTrial

pytestmark = pytest.mark.campaign


def test_money_and_jobs_are_neither_lost_nor_duplicated_when_nodes_are_killed(tmp_path: Path) -> None:
    with BankTrial(tmp_path / "cluster", network="plain", tellers=9) as trial:
        for _ in range(2):
            trial.kill_coordinator(down_s=1.0)
            trial.cycle("kill one node", seconds=1.0)
        print(trial.verify())
