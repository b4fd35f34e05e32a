"""How the local supervisor describes the exit of a node."""

from __future__ import annotations

import pytest

from respkv.cli.supervisor import _describe_exit


@pytest.mark.parametrize(
    ("status", "text"), [(1, "exit status 1"), (-9, "killed by SIGKILL"), (-35, "killed by signal 35")]
)
def test_an_exit_is_described_by_its_status_or_signal(status: int, text: str) -> None:
    assert _describe_exit(status) == text
