"""A migration whose target has no room or no majority, its cancellation, and rebalancing onto a new node."""

from __future__ import annotations

import json

import pytest

from tests.sim.cluster import Sim
from tests.sim.command_line import run_command_line

KEYS = [b"key:%d" % number for number in range(500)]
ADD = ["ADD-SHARD", "1"]


@pytest.fixture
def operate(capsys):
    """Returns a function that runs the command line, asserts its exit status, and returns its output."""

    def run(sim, words, status=0):
        capsys.readouterr()
        assert run_command_line(sim, words) == status
        out, err = capsys.readouterr()
        return err if status else out

    return run


def write_keys(sim):
    assert sim.client("a").mset(dict(zip(KEYS, KEYS, strict=True)))


def assert_has_the_keys(sim, name):
    assert sim.call(name, ["MGET", *KEYS]) == KEYS
    assert sim.call(name, "DBSIZE") == len(KEYS)


def status(sim, name="a"):
    return json.loads(sim.call(name, "CLUSTER CHANGE STATUS"))


def slot_counts(sim, name):
    return [shard["slots"] for shard in status(sim, name)["shards"]]


def assert_blocked(sim, operate, cause):
    """Asserts that the command line gives up on the running `shard add`, and that it and the status name the cause."""
    assert cause in operate(sim, ADD, status=1).partition("`shard add --id 1` is blocked: ")[2]
    assert cause in status(sim)["change"]["blocked_by"]
    assert_has_the_keys(sim, "a")


@pytest.mark.slow
def test_a_target_without_room_blocks_the_change_until_it_has_room_or_is_cancelled(operate):
    with Sim(nodes=2, replicas=1) as sim:
        write_keys(sim)
        sim.operate("ADD-SHARD 1", wait=False)
        sim.run_until("part_proposed")
        sim.world.delays_handover = True  # until the target has noticed
        assert sim.call("b", "CONFIG SET maxmemory 1") == b"OK"
        sim.run(1)
        sim.world.delays_handover = False
        assert_blocked(sim, operate, "shard 1 has no room on b")

        assert sim.call("b", "CONFIG SET maxmemory 0") == b"OK"
        sim.run_until("drop_proposed", shard=0)  # the change continues by itself, up to a completed handover
        sim.world.delays_handover = True
        ample_bytes, sim["b"].disk.reported_free_bytes = sim["b"].disk.reported_free_bytes, 1000
        sim.run(2)
        sim.world.delays_handover = False
        assert_blocked(sim, operate, "disk")
        assert "cancelled" in operate(sim, ["CANCEL"])
        kept, moved = slot_counts(sim, "a")
        assert 0 < moved < kept
        assert_has_the_keys(sim, "b")

        assert "shard 1 has no room on b" in operate(sim, ["REBALANCE"], status=1)
        sim["b"].disk.reported_free_bytes = ample_bytes
        sim.run_until(lambda: not isinstance(sim.call("a", "CLUSTER CHANGE REBALANCE"), Exception), "there is room")
        sim.wait_for_change()
        assert slot_counts(sim, "b") == [8192, 8192]
        assert_has_the_keys(sim, "b")


@pytest.mark.slow
def test_a_target_without_a_majority_blocks_the_change_until_its_nodes_return(operate):
    with Sim(nodes=4, replicas=2) as sim:
        write_keys(sim)
        sim.operate("ADD-SHARD 1", wait=False)
        sim.run_until("part_proposed")
        sim.kill("d")
        assert_blocked(sim, operate, "shard 1 has no quorum, because d is down")
        assert sim.call("a", ["SET", KEYS[0], KEYS[0]]) == b"OK"
        sim.rejoin("d")
        sim.wait_for_change()
        assert slot_counts(sim, "d") == [8192, 8192]
        assert_has_the_keys(sim, "d")
        sim.assert_replicas_equal()


def test_rebalance_moves_a_shard_to_a_node_that_has_joined(operate):
    with Sim(nodes=1, shards=2) as sim:
        write_keys(sim)
        new = sim.join()
        assert "shard rebalance: done" in operate(sim, ["REBALANCE"])
        sim.run_until(lambda: sorted(sim.leaders) == ["a", "b"], "each node leads one shard")
        assert_has_the_keys(sim, new)
        assert "already balanced" in operate(sim, ["REBALANCE"])
