"""Nodes gain and lose replicas while they serve clients. They are given their maps directly."""

from __future__ import annotations

import gc
import shutil
import weakref
from collections.abc import Iterator
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from respkv.cluster.map import Change
from respkv.constants.tunables import Tunables
from respkv.node.heap import free_closed_engines
from respkv.raft.configuration import Configuration
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INVITATION
from respkv.shard.replica.store import read_configuration
from tests.scenarios.cluster.changes import SHORT_LOG, is_placed, move, offer_placement
from tests.sim.cluster import Sim
from tests.sim.disk import AMPLE_BYTES
from tests.sim.storage import edited, replace_directory, trim_logs


@pytest.fixture
def sim() -> Iterator[Sim]:
    """Three nodes, of which `a` has the only replica."""
    with Sim(replicas=1, notify_keyspace_events="Kl", **SHORT_LOG) as sim:
        yield sim


def test_blocked_subscribed_and_caching_clients_follow_a_move(sim: Sim) -> None:
    blocked = {name: sim.send(name, f"BLPOP queue:{name} 0") for name in "abc"}
    events = sim.send("c", "SUBSCRIBE __keyspace@0__:queue:a")
    assert events.reply()[0] == b"subscribe"
    sim.run_until(lambda: len(sim.replica("a").machine.wait_queues.of_key) == 3)
    assert sim.connect("a").pipeline("HELLO 3", "CLIENT TRACKING ON")[-1] == b"OK"
    trim_logs(sim)
    backup = sim.connect("a")
    files = backup("BACKUP BEGIN 0")

    move(sim, "b")

    assert len(backup("BACKUP READ 0 0")) == files[0][1]
    for name, client in blocked.items():
        sim.call(name, f"RPUSH queue:{name} job")
        assert client.reply() == [f"queue:{name}".encode(), b"job"]
    assert events.reply()[-1] == b"rpush"
    assert sim.run_until(lambda: sim["a"].server.events.feed._sources[0])[0] == "b"
    assert sim.call("b", ["EVAL", "return redis.call('PUBLISH', 'channel', 'text')", 0]) == 0
    infos = [sim.info(name, "respkv") for name in "abc"]
    assert [(info["replicas_held"], info["epoch"]) for info in infos] == [("0", "2"), ("1", "2"), ("0", "2")]
    sim.run_until(lambda: all(node.server.readiness.problem() is None for node in sim.world.up()))


@pytest.mark.slow
def test_a_configuration_entry_above_the_chunk_size_takes_effect() -> None:
    with Sim(replicas=1, tunables=Tunables(log_chunk_bytes=32)) as sim:
        move(sim, "b")
        assert list(sim.replica("b").group.configuration.voters) == ["b"]


def test_replicas_and_users_survive_a_restart_after_a_move(sim: Sim) -> None:
    sim.call("a", "ACL SETUSER alice on >secret +@all ~*")
    sim.call("a", "SET key value")
    move(sim, "b")
    sim.kill("abc")
    disk = sim["a"].disk
    assert b"alice" in disk.image()["users"]
    disk.install(disk.image() | {"shard-0/000002.0.data": b"rest"})  # as after a crash during the deletion
    sim.start("abc")
    sim.wait_caught_up()
    assert [list(sim[name].replicas) for name in "abc"] == [[], [0], []]
    assert not (disk.root / "shard-0").exists()
    assert sim.client("a", username="alice", password="secret").get("key") == b"value"


def test_a_node_serves_while_its_new_replica_loads_a_snapshot(sim: Sim) -> None:
    client, worker = sim.client("b"), sim["b"].core._environment.worker
    trim_logs(sim)
    with patch.object(worker, "submit_slow") as load:  # keeps the job from running
        offer_placement(sim, "b")
        sim.run_until(lambda: load.called)
    assert client.incr("counter") == 1
    assert client.info("everything")["replicas_held"] == 1
    sim.run_until(lambda: sim["b"].server.readiness.problem() is None)
    [shard] = sim.connect("a", cluster_view=True).pipeline("HELLO 3", "CLUSTER SHARDS")[-1]
    roles = [(each[b"role"], each[b"health"]) for each in shard[b"nodes"]]
    assert roles == [(b"replica", b"loading"), (b"master", b"online")]
    sim.act("b", lambda: worker.submit_slow(*load.call_args.args))
    sim.run_until(lambda: is_placed(sim, "b"))
    assert client.incr("counter") == 2


@pytest.mark.slow
def test_a_dropped_replica_frees_its_keys_and_keeps_its_counters(sim: Sim) -> None:
    sim.call("a", "SET key value")
    sim.call("a", "GET missing")
    node, engine = sim["a"], weakref.ref(sim["a"].casks.pop())
    sim.act(
        "a",
        lambda: node.loop.create_task(free_closed_engines(node.core.replicas.values(), node.core._environment.worker)),
    )
    sim.run(0)
    gc.disable()  # only the node's own collection may free the engine
    try:
        move(sim, "b")
        sim.run_until(lambda: engine() is None)
    finally:
        gc.enable()
    assert sim.info("a", "stats")["keyspace_misses"] == "1"


@pytest.mark.slow
def test_a_wiped_founding_node_holds_only_the_replicas_to_which_it_is_invited() -> None:
    with Sim(nodes=4, **SHORT_LOG) as sim:
        move(sim, "bcd")
        sim.kill("abcd")
        replace_directory(sim, "a", {})
        sim.start("abcd")
        sim.run_until(lambda: sim["a"].accepts_clients and not sim["a"].replicas)
        assert sim["a"].journal.tombstones[0].voter_status > VoterStatus.LEARNER, "it has lost its term and vote"
        assert sim.call("a", "INCR counter") == 1
        move(sim, "abc")
        assert sim.call("a", "INCR counter") == 2


@pytest.mark.slow
def test_a_former_only_replica_whose_data_is_lost_is_refilled(sim: Sim) -> None:
    move(sim, "abc")
    trim_logs(sim)
    sim.kill("abc")
    with edited(sim, "a") as root:
        shutil.rmtree(root / "shard-0")
    sim.start("abc")
    sim.run_until(lambda: 0 in sim["a"].replicas and sim.replica("a").group.votes)
    assert sim.call("a", "STRLEN filler0") == 2000


# --- invitations


def test_an_invitation_is_postponed_while_the_disk_is_nearly_full(sim: Sim) -> None:
    sim["b"].disk.reported_free_bytes = 1 << 20
    offer_placement(sim, "b")
    sim.run(2)
    assert sim["b"].core.replica_set._is_short_of_space
    assert not sim["b"].journal.logs
    sim["b"].disk.reported_free_bytes = AMPLE_BYTES
    sim.run_until(lambda: is_placed(sim, "b"))


def test_outdated_and_premature_invitations_create_no_replica(sim: Sim) -> None:
    def invite(name: str, index: int) -> None:
        members = Configuration(voters={"b": ""}, non_voters={name: ""})
        sim.act(name, lambda: sim[name].core.deliver("b", [INVITATION, 0, 1, index, members]))

    invite("c", 5)
    assert not sim["c"].journal.logs
    move(sim, "b")
    sim.run_until(lambda: not sim["a"].core.replica_set._deleting)
    removed_at = sim["a"].journal.tombstones[0].removed_at
    assert removed_at == sim.replica("b").group.configuration_index
    invite("a", removed_at - 1)
    assert not sim["a"].journal.logs


# --- configuration entries and their durability


@pytest.mark.parametrize("has_change", [True, False])
def test_every_write_is_synced_while_a_change_runs(sim: Sim, has_change: bool) -> None:
    node, placement = sim["a"].core, (("a",),)
    running = replace(node.maps.current, change=Change(title="test", previous=placement, goal=placement))
    sim.act("a", lambda: node.journal_sync.follow(running))
    if not has_change:
        sim.act("a", lambda: node.journal_sync.follow(node.maps.current))
    assert sim.call("a", "SET key value") == b"OK"
    assert (node.journal.synced == node.journal.sequence) == has_change


def test_a_configuration_entry_is_synced_before_it_commits_whatever_appendfsync_says(sim: Sim) -> None:
    journal = sim["a"].journal
    sim.call("a", "SET key value")
    written = journal.sequence
    assert journal.synced < written
    move(sim, "a")
    assert journal.synced > written


def test_the_configuration_is_no_key_and_survives_flushall_a_snapshot_and_a_restart(sim: Sim) -> None:
    client = sim.client("a")
    client.set("key", "value")
    move(sim, "a")
    assert (client.dbsize(), client.keys()) == (1, [b"key"])
    client.flushall()
    assert read_configuration(sim.replica("a").engine).configuration.voters.keys() == {"a"}
    trim_logs(sim)
    move(sim, "b")
    trim_logs(sim)
    sim.restart("abc")
    sim.wait_caught_up()
    assert client.keys() == [b"filler0"]
    assert sim.replica("b").group.configuration.members == ("b",)
    assert sim.replica("b").store.is_only_replica
