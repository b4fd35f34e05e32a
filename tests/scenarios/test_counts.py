"""The instruction counts of `python -m tests.bench counts`."""

import os
import subprocess
import sys

import pytest

from tests.bench import counts
from tests.bench.peers import REPOSITORY


def test_counts_repeat_across_processes():
    command = [sys.executable, "-m", "tests.bench", "counts", "--only", "incr", "--nodes", "3", "--clients", "2"]
    first, second = (
        subprocess.check_output(command, cwd=REPOSITORY, env=os.environ | {"PYTHONHASHSEED": seed}) for seed in "12"
    )
    assert first == second


def test_only_the_server_is_counted_and_clients_share_an_entry():
    commands, entries, calls, instructions = counts.measure("INCR %k", "", "default", 5, 1, 1, 1)
    assert (commands, entries) == (5 * counts.ROUNDS, counts.ROUNDS)
    assert {module.partition(".")[0] for module, _ in calls} <= {"respkv", "pysyncobj"}
    assert instructions.total() > calls.total() > commands


def test_an_error_reply_fails_the_measurement():
    with pytest.raises(ValueError, match="error reply"):
        counts.measure("GET forbidden", "", "user", 1, 1, 1, 1)
