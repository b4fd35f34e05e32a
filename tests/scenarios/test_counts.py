"""The instruction counts of `python -m tests.bench counts`."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.bench import counts
from tests.bench.peers import REPOSITORY


@pytest.mark.slow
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


def test_modules_are_listed_per_command_and_per_log_entry():
    calls = Counter({("a", "f"): 4, ("a", "g"): 4, ("b", "f"): 2})
    instructions = Counter({key: 10 * count for key, count in calls.items()})

    def rows(entries, limit):
        return [line.split() for line in counts.report(4, entries, calls, instructions, False, limit)][3:]

    assert rows(2, None) == [["2.00", "20.0", "4.00", "40.0", "a"], ["0.50", "5.0", "1.00", "10.0", "b"]]
    assert rows(0, 1) == [["2.00", "20.0", "a"]]


def test_an_error_reply_fails_the_measurement():
    with pytest.raises(ValueError, match="error reply"):
        counts.measure("GET forbidden", "", "user", 1, 1, 1, 1)
