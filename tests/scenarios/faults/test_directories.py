"""An empty or outdated directory never takes the place of data that the other nodes cannot refill."""

from __future__ import annotations

import shutil

import pytest

from respkv.node.identity import manifest, stamps
from tests.sim.cluster import Sim
from tests.sim.storage import edited, files_of, forget_history, refusal, replace_directory, start_refused

KEYS = {b"a", b"b", b"c", b"d", b"e", b"f"}  # at least one in each of three shards
OVERRIDE = {manifest.ACCEPT_DATA_LOSS: b""}
IDENTIFY_S = 2.0  # by then, nodes that are connected have stored each other's identity and progress


def fill(sim):
    assert {sim.call("a", ["SET", key, "value"]) for key in sorted(KEYS)} == {b"OK"}
    sim.run(IDENTIFY_S)


def keys(sim, name):
    return set(sim.call(name, "KEYS *"))


def startup_error(sim, name):
    start_refused(sim, name)
    return refusal(sim, name)


def logged_since(sim, count, name):
    """Returns the names of the events that a node has logged after the first `count` of all nodes."""
    return [logged["event"] for logged in sim.world.logs[count:] if logged["on"] == name]


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_empty_directories_are_refused_and_the_real_ones_are_accepted_again(replicas):
    with Sim(shards=3, replicas=replicas) as sim:
        fill(sim)
        sim.kill("abc")
        real, count = {name: files_of(sim, name) for name in "bc"}, len(sim.world.logs)
        for name in "bc":
            replace_directory(sim, name, {})
        start_refused(sim, "bc")
        sim.run(3)  # a, the only node that remembers their directories, is down
        assert sim.running == "bc"
        sim.start("a")
        for name in "bc":
            assert "is empty, but node a remembers another directory" in refusal(sim, name)
            assert not {"leader_elected", "replica_founded"} & set(logged_since(sim, count, name))
        assert "the other nodes refill" not in startup_error(sim, "b")
        for name in "bc":
            replace_directory(sim, name, real[name])
        sim.rejoin("bc")
        assert keys(sim, "b") == KEYS


@pytest.mark.slow
def test_the_operator_can_accept_the_loss_of_an_only_replica():
    with Sim(shards=3, replicas=1) as sim:
        fill(sim)
        backup = files_of(sim, "b")
        for files in ({}, backup):
            replace_directory(sim, "b", files)
            forget_history(sim)
            assert manifest.ACCEPT_DATA_LOSS in startup_error(sim, "b")
            replace_directory(sim, "b", files_of(sim, "b") | OVERRIDE)
            sim.rejoin("b")
            assert keys(sim, "a") == KEYS if files else keys(sim, "a") < KEYS
            sim.run(IDENTIFY_S)
            assert manifest.ACCEPT_DATA_LOSS not in files_of(sim, "b")


def test_a_restore_that_leaves_a_node_empty_leads_to_the_working_recipe(sim):
    fill(sim)
    sim.kill("abc")
    replace_directory(sim, "b", files_of(sim, "a"))
    replace_directory(sim, "c", {})
    sim.start("c")
    message = startup_error(sim, "b")
    assert "c has an empty directory" in message
    assert "stop all nodes and copy it to every node" in message
    replace_directory(sim, "c", files_of(sim, "b"))
    sim.rejoin("abc")
    assert keys(sim, "c") == KEYS


@pytest.mark.parametrize(
    ("nodes", "change", "accepts_loss"), [(2, "MOVE 1 b a", False), (2, "MOVE 1 b a", True), (3, "REPLICAS 3", False)]
)
def test_a_wiped_founder_does_not_found_its_shard_again(nodes, change, accepts_loss):
    """Its configuration is outdated: the shard, of which it had the only replica, has changed members since."""
    with Sim(nodes=nodes, shards=2, replicas=1) as sim:
        (key,) = sim.keys_of_shard(1)
        assert sim.call("a", f"SET {key} value") == b"OK"
        assert 1 in sim["b"].replicas
        sim.operate(change)
        sim.kill("b")
        kept = {name: content for name, content in files_of(sim, "b").items() if "/" not in name}
        replace_directory(sim, "b", kept | OVERRIDE if accepts_loss else kept)
        count = len(sim.world.logs)
        sim.rejoin("b")
        assert sim.call("b", f"GET {key}") == b"value"
        if nodes == 3:
            sim.run_until(lambda: 1 in sim["b"].replicas and len(sim.replica("b", 1).engine) == 1, "b is refilled")
        sim.run(2)  # longer than an election
        steps = ("leader_elected", "replica_dropped", "replica_repaired")  # once refilled, it may lead again
        assert [event for event in logged_since(sim, count, "b") if event in steps][:1] != ["leader_elected"]
        assert sim.call("a", f"GET {key}") == b"value"


@pytest.mark.slow
def test_a_backup_from_before_a_move_is_refused_despite_the_override():
    with Sim(nodes=2, shards=2, replicas=1) as sim:
        (key,) = sim.keys_of_shard(1)
        assert sim.call("a", f"SET {key} old") == b"OK"
        sim.kill("b")
        backup = files_of(sim, "b")
        sim.rejoin("b")
        sim.run(IDENTIFY_S)
        sim.operate("MOVE 1 b a")
        assert sim.call("a", f"SET {key} new") == b"OK"
        replace_directory(sim, "b", backup | OVERRIDE)
        for _ in range(2):
            assert "before shard 1 was moved" in startup_error(sim, "b")
        assert sim.call("a", f"GET {key}") == b"new"


@pytest.mark.slow
def test_a_snapshot_since_the_last_node_start_and_a_mixed_in_shard_are_refused(sim):
    fill(sim)
    assert all(stamps.read_all(sim[name].disk.root) for name in "abc")
    snapshot, last_index = files_of(sim, "c"), sim.replica("c").group.log.last_index
    fill(sim)
    sim.kill("c")  # a peer stores the last report when it loses the link
    sim.run(IDENTIFY_S)
    assert manifest.read(sim["a"].disk.root).seen["c"].acknowledged[0] > last_index
    own = files_of(sim, "c")
    replace_directory(sim, "c", snapshot)
    assert "lacks entries of shard 0 that the node had synced" in startup_error(sim, "c")

    replace_directory(sim, "c", own)
    with edited(sim, "c") as root:
        shutil.rmtree(root / "shard-0")
        shutil.copytree(sim["b"].disk.root / "shard-0", root / "shard-0")
    assert "holds shard 0 of node b" in startup_error(sim, "c")

    replace_directory(sim, "c", own)
    sim.rejoin("c")
    sim.assert_replicas_equal()
