"""The instruction counts of `python -m tests.bench counts` and `requests --instructions`."""

import os
import subprocess
import sys
from collections import Counter
from functools import partial

import pytest

from tests.bench import counts, request_table, requests
from tests.bench.peers import REPOSITORY
from tests.bench.plan import PROFILES
from tests.bench.wire import ServerError
from tests.sim.cluster import Sim


@pytest.mark.campaign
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
    assert {module.partition(".")[0] for _, module, _ in calls} <= {"respkv", "pysyncobj"}
    assert instructions.total() > calls.total() > commands


@pytest.mark.parametrize(("via", "role"), [("leader", "client"), ("follower", "leader"), ("no-replica", "leader")])
def test_a_read_is_counted_for_the_node_that_executes_it(via, role):
    _, _, calls, _ = counts.measure(*counts.WORKLOADS["zrange"], "default", 2, 1, 4, 1, via)
    assert {found for found, _, function in calls if function == "zrange"} == {role}


def test_modules_are_listed_per_command_and_per_log_entry():
    calls = Counter({("client", "a", "f"): 4, ("client", "a", "g"): 4, ("client", "b", "f"): 2})
    instructions = Counter({key: 10 * count for key, count in calls.items()})

    def rows(entries, limit):
        return [line.split() for line in counts.report(4, entries, calls, instructions, False, limit)][3:]

    assert rows(2, None) == [["2.00", "20.0", "4.00", "40.0", "a"], ["0.50", "5.0", "1.00", "10.0", "b"]]
    assert rows(0, 1) == [["2.00", "20.0", "a"]]


def test_an_error_reply_fails_the_measurement():
    with pytest.raises(ServerError, match="error reply"):
        counts.measure("GET forbidden", "", "user", 1, 1, 1, 1)


@pytest.mark.slow
def test_every_request_of_the_table_succeeds_for_a_restricted_user():
    setup = requests.Setup(PROFILES["user-database"], clients=2, keys=2)
    with Sim(nodes=1, shards=3) as sim:
        for request in request_table.REQUESTS:
            traffic = requests.Traffic(request, setup)
            with requests.Clients(partial(sim.connect, "a"), request, setup) as clients:
                clients.run(traffic.preparation() + traffic.turns(1))  # raises for an error reply
        assert sim.info("a", "keyspace")["db1"].startswith("keys=2,")


def test_a_request_is_counted_with_all_of_its_pipelines():
    setup = requests.Setup(PROFILES["default"], clients=2, keys=2)
    chosen = request_table.choose("incr,SET %k 1 => INCR %k | INCR %k")
    assert [request.name for request in chosen[:-1]] == ["incr", "zincrby", "multi-incr-expire"]
    count, entries, _, _ = counts.measure_request(chosen[-1], setup, shards=1)
    assert (count, entries) == (2 * counts.ROUNDS, 2 * counts.ROUNDS)
