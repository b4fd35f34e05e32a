"""Shards are added and removed while nodes run."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from respkv.cli import check
from respkv.cli.change import add_shard_request
from respkv.cluster import map_store
from respkv.cluster.map import ClusterMap
from respkv.control.planning import shard_planner
from tests.sim.cluster import Sim
from tests.sim.command_line import run_command_line
from tests.sim.slot_moves import Handovers, finish_move


def has_no_files(sim: Sim, shard: int) -> bool:
    return not any((node.disk.root / f"shard-{shard}").exists() for node in sim.world.up())


@pytest.mark.slow
def test_a_single_node_grows_restarts_and_shrinks(capsys: pytest.CaptureFixture[str]) -> None:
    with Sim(nodes=1, appendfsync="no", notify_keyspace_events="K$") as sim:
        client = sim.client("a")
        client.function_load("#!lua name=early\nredis.register_function('f', function() end)")
        sim.world.delays_handover = True
        assert run_command_line(sim, add_shard_request(None), wait=False) == 0
        assert "scripts become slower" in capsys.readouterr().out
        sim.run_until("migration_copying")
        assert run_command_line(sim, add_shard_request(None), wait=False) == 0
        assert "`shard add --id 1` is already running" in capsys.readouterr().out
        sha = client.script_load("return redis.call('GET', KEYS[1])")  # the target has no slots yet
        assert len(sim.connect("a", cluster_view=True)("CLUSTER SHARDS")) == 1
        assert client.function_delete("early")
        finish_move(sim)
        [first], [second] = sim.keys_of_shard(0), sim.keys_of_shard(1)
        events = sim.send("a", f"SUBSCRIBE __keyspace@0__:{second}")
        events.reply()
        client.mset({first: "a", second: "b"})
        assert events.reply()[-1] == b"set"
        assert client.evalsha(sha, 1, second) == b"b"
        assert client.eval(f"return redis.call('GET', '{second}')", 1, first) == b"b"
        sim.run(0.1)  # shard 1 settles the script's round
        assert [replica.machine.read([b"DBSIZE"]) for replica in sim["a"].replicas.values()] == [1, 1]
        assert sim["a"].core.live.config.cluster.shards == 2

        sim.restart("a")
        sim.wait_caught_up()
        assert client.mget(first, second) == [b"a", b"b"]
        client.delete(second)
        sim.operate("REMOVE-SHARD 1")
        sim.run_until(lambda: has_no_files(sim, 1))
        assert sim["a"].server.router.only_handle is sim.handle("a")
        assert client.set(second, "c")

        sim.kill("a")
        assert check.run(sim["a"].disk.root) == 0
        sim.start("a")
        sim.wait_caught_up()
        assert (list(sim["a"].replicas), client.dbsize(), client.flushall()) == ([0], 2, True)


@pytest.mark.slow
def test_every_node_follows_an_added_and_a_removed_shard() -> None:
    with Sim(nodes=4, shards=2) as sim:
        sim.operate("ADD-SHARD 2")
        sim.operate("REMOVE-SHARD 1")
        sim.run_until(lambda: has_no_files(sim, 1))
        assert len(sim.world.replicas_of(2)) == 3
        [first], [second] = sim.keys_of_shard(0), sim.keys_of_shard(2)
        for count, name in enumerate("abcd", 1):
            client, server = sim.client(name), sim[name].server
            sim.run_until(lambda server=server: server.readiness.problem() is None)
            assert client.pipeline().incr(first).incr(second).execute() == [count, count]
            assert (client.dbsize(), len(client.keys()), client.info("respkv")["shards"]) == (2, 2, 2)
            assert [each.shard for each in server.verifier.status()] == [0, 2]


def test_only_the_journal_that_the_map_names_founds_a_shard_and_only_once() -> None:
    with Sim(nodes=1) as sim:
        sim.world.delays_handover = True
        node = sim["a"].core
        sim.run_until(lambda: 0 in node.server.changes.view().leaders)
        current, view = node.server.changes._state()
        begun = replace(shard_planner.add(current, view, shard=1).map, revision=current.revision + 1)

        def is_founded_by(cluster_map: ClusterMap) -> bool:
            sim.act("a", lambda: node.replica_set.follow(cluster_map))
            sim.act("a", node.replica_set.tick)
            return 1 in node.journal.logs

        sim.act("a", lambda: node.maps.offer(begun))
        assert not is_founded_by(replace(begun, change=replace(begun.change, founder="a lost journal")))
        assert is_founded_by(begun)
        sim.leader(1)
        sim.operate("CANCEL")
        sim.run_until(lambda: has_no_files(sim, 1) and not node.replica_set._deleting)
        assert not is_founded_by(begun)


def test_a_shard_that_was_removed_while_the_node_was_down_is_deleted_at_startup() -> None:
    with Sim(nodes=1) as sim:
        Handovers(sim)
        assert not has_no_files(sim, 1)
        sim.kill("a")
        before, disk = sim.world.cluster_map, sim["a"].disk
        topology = before.topology.with_replicas(1, ())
        removed = replace(before, revision=before.revision + 1, topology=topology, change=None)
        map_store.write(disk.root, map_store.StoredMap(map=removed), disk)
        sim.start("a")
        sim.wait_caught_up()
        assert (list(sim["a"].journal.logs), has_no_files(sim, 1)) == ([0], True)
