"""Tests that the harness of `tests.libraries.clients` detects what it checks for."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.libraries.clients import harness
from tests.libraries.library import Libraries

CORRECT = ["stored a 1", "locked", "unlocking", "locked", "unlocking", "done"]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Runs a program that prints the given lines, on a mock site whose only key is `a`."""

    def wait_for_exit(libraries: Libraries) -> dict:
        for library in libraries.values():
            library.process.wait()
        return {}

    def run(lines: list[str]) -> None:
        node = Mock(stop=lambda: 0, call=lambda _, *keys: [{"a": b"1"}.get(key) for key in keys])
        command = ["sh", "-c", 'echo "$0"', "\n".join(lines)]
        client = harness.Client("mock", command, modes=["cluster"], takes_locks=True)
        site = Mock(directory=tmp_path, network="127.0.0.", nodes=[node], shard_ids=[0])
        harness.run_through_faults(site, "default", [client])

    monkeypatch.setattr(harness, "wait_for_progress", wait_for_exit)
    return run


def test_a_correct_client_passes(run) -> None:
    run(CORRECT)


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([*CORRECT, "stored b 1"], "lost writes.*'b'"),
        ([*CORRECT, "stored a 2"], "lost writes.*'a'"),
        ([*CORRECT, "locked", "locked"], "a lock has two holders"),
        ([*CORRECT, "wrong GET: 1, not 2"], "wrong GET: 1, not 2"),
        (CORRECT[1:], "no writes"),
        (CORRECT[:1], "no locks"),
    ],
)
def test_a_violation_fails(run, lines: list[str], message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        run(lines)
