"""Finding the process of the node that runs in a directory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from respkv.cli.process import PID_FILE, running_pid
from respkv.system import platform


@pytest.mark.parametrize(("error", "expected"), [(PermissionError, 1), (ProcessLookupError, None)])
def test_a_node_of_another_user_counts_as_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[OSError], expected: int | None
) -> None:
    def kill(_pid: int, _signal: int) -> None:
        raise error

    monkeypatch.setattr(os, "kill", kill)
    monkeypatch.setattr(platform, "command_line", lambda _pid: ["respkv", "server"])
    (tmp_path / PID_FILE).write_text("1\n")
    assert running_pid(tmp_path) == expected
