"""Slot migrations: what postpones a handover, what follows a failure, and what clients see while keys are copied."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from respkv.cli.change import add_shard_request
from respkv.control.migration.messages import CloseGate, OpenGate
from respkv.shard.protocol.messages import FORWARD
from tests.scenarios.cluster.changes import progress
from tests.sim.cluster import Sim
from tests.sim.command_line import run_command_line
from tests.sim.executions import ENDLESS, slow_scripts
from tests.sim.mutations import finds
from tests.sim.slot_moves import Handovers


@pytest.mark.slow
def test_steps_follow_each_other_without_ticks() -> None:
    with Sim(nodes=2, replicas=1) as sim:
        sim.client("a").mset({f"key{number}": number for number in range(100)})
        handovers = Handovers(sim)
        handovers.close_gates()
        for node in sim.world.up():
            node.server.migrations.tick = lambda: None
            node.server.changes = Mock(wraps=node.server.changes, tick=lambda: None)
        handovers.complete()
        assert len(sim.events("handover_committed")) == 8


# --- postponed handovers


@pytest.mark.slow
@finds("gate_closed_during_slow_command")
def test_a_long_script_postpones_the_gate() -> None:
    with Sim(nodes=1) as sim:
        handovers, server = Handovers(sim), sim["a"].server
        sim.wait_caught_up()
        slow_scripts(sim)
        client = sim.send("a", ["EVAL", ENDLESS, 0])
        sim.run_until(lambda: server.changes.view().leaders[0][1].is_busy)
        handovers.release()
        sim.run_until(lambda: "postponed because a script" in progress(sim).waiting_for or sim.events("gate_closed"))
        assert not sim.events("gate_closed")
        sim.call("a", "SCRIPT KILL")
        assert "killed" in str(client.reply())
        handovers.hand_over()


def test_a_command_in_flight_postpones_the_handover() -> None:
    with Sim(nodes=2, replicas=1) as sim:
        handovers, stats = Handovers(sim), sim["a"].server.migration_stats
        [key] = handovers.keys(1)
        hold, delayed = sim.hold(FORWARD, sources="b", targets="a"), sim.send("b", f"INCR {key}")
        sim.run_until(lambda: hold.messages)
        handovers.release()
        sim.run_until(lambda: stats.handover_retries == 2)
        sim.run_until(lambda: "postponed because commands are still in flight on b" in progress(sim, "b").waiting_for)
        assert (sim.call("a", f"INCR {key}"), stats.handovers) == (1, 0)
        hold.release()
        handovers.hand_over()
        assert delayed.reply() == 2


@pytest.mark.slow
def test_a_full_target_blocks_the_change_until_it_has_room(capsys: pytest.CaptureFixture[str]) -> None:
    with Sim(nodes=2, replicas=1) as sim:
        client, handovers = sim.client("a"), Handovers(sim)
        keys = handovers.keys(20)
        sim.call("b", "CONFIG SET maxmemory 1")
        sim.run_until(lambda: not sim["a"].server.changes.view().has_room("b"))
        client.mset(dict.fromkeys(keys, "value"))
        handovers.release()
        assert run_command_line(sim, add_shard_request(None)) == 1
        assert "shard 1 has no room on b" in capsys.readouterr().err
        assert (sim.events("gate_closed"), len(sim.replica("b", 1).engine)) == ([], 0)
        sim.call("b", "CONFIG SET maxmemory 0")
        handovers.complete()
        assert client.mget(keys) == [b"value"] * 20
        assert (len(sim.replica("a", 0).engine), len(sim.replica("b", 1).engine)) == (0, 20)


# --- failures


def test_a_gate_ignores_a_deposed_coordinator_and_opens_at_its_timeout() -> None:
    with Sim(nodes=1) as sim:
        Handovers(sim)
        gate, migration, term = sim["a"].server.gate, sim.world.cluster_map.copying.id, 1000
        sim.act("a", lambda: gate.receive("next", CloseGate(0, term, 1, migration - 1, 5)))
        assert not gate.is_closed
        sim.act("a", lambda: gate.receive("next", CloseGate(0, term, 2, migration, 5)))
        sim.act("a", lambda: gate.receive("deposed", OpenGate(0, term - 1)))
        client = sim.send("a", "SET key value")
        assert not client.socket.wait(4.9)
        assert client.socket.wait(0.3)
        assert client.reply() == b"OK"


@pytest.mark.slow
@pytest.mark.parametrize("is_committed", [False, True])
def test_the_next_coordinator_opens_the_gates(sim: Sim, is_committed: bool) -> None:
    handovers, failed, gate = Handovers(sim), sim["a"].server, sim["c"].server.gate
    [key] = handovers.keys(1)
    handovers.close_gates()
    failed.migrations._coordinator.advance = failed.changes.tick = failed.changes.publish = Mock()
    client = sim.send("c", f"INCR {key}")
    sim.run_until(lambda: gate._held)
    if is_committed:
        handovers.release()
        sim.run_until(lambda: sim["b"].server.changes.is_map_pending)
    sim.world.delays_handover = True
    assert gate.is_closed
    sim.transfer(0, "b")
    sim.run_until(lambda: not gate.is_closed, seconds=1)  # long before its timeout
    assert sim["c"].server.router.shard_of(key.encode()) == int(is_committed)
    assert client.reply() == 1


def test_cancel_opens_the_gate_and_drops_the_staged_keys() -> None:
    with Sim(nodes=1, shards=2) as sim:
        engines = [sim.replica("a", shard).engine for shard in range(2)]
        sim.client("a").mset({f"key{number}": number for number in range(100)})
        sim.run_until(lambda: sum(map(len, engines)) == 100)  # shard 1 applies its part after the reply
        stored = list(map(len, engines))
        handovers = Handovers(sim, "REMOVE-SHARD 1")
        handovers.close_gates()
        sim.run_until(lambda: len(engines[0]) > stored[0])
        size = sim.send("a", "DBSIZE")
        sim.run_until(lambda: sim["a"].server.gate._held)
        sim.operate("CANCEL", wait=False)
        assert size.socket.wait(1)
        assert size.reply() == 100
        handovers.complete()
        assert list(map(len, engines)) == stored
        assert sim["a"].server.migration_stats.handovers == 0


def test_a_copy_starts_again_after_a_restart_of_a_single_node() -> None:
    with Sim(nodes=1) as sim:
        client, handovers = sim.client("a"), Handovers(sim)
        kept, deleted = handovers.keys(2)
        client.mset({kept: "old", deleted: "old"})
        sim.run_until(lambda: 1 in sim["a"].replicas and len(sim.replica("a", 1).engine) == 2)
        sim.restart("a")
        sim.wait_caught_up()
        client.set(kept, "new")
        client.delete(deleted)
        handovers.hand_over()
        assert client.mget(kept, deleted) == [b"new", None]


# --- other features during a migration


def test_a_script_from_a_node_that_does_not_know_the_second_shard_yet_may_use_all_keys() -> None:
    script = "redis.call('SORT', 'list', 'BY', 'weight:*') return redis.call('KEYS', '*')"
    with Sim(nodes=1) as sim:
        client, node = sim.client("a"), sim["a"].core
        client.rpush("list", 1)
        handovers = Handovers(sim)
        with patch.object(node.server.router, "only_handle", node.handles[0]):  # as on a node with the previous map
            assert client.eval(script, 0) == [b"list"]
        [moving] = handovers.keys(1)
        client.rename("list", moving)
        handovers.hand_over()
        assert client.eval(script, 0) == [moving.encode()]


def test_a_cache_at_its_limit_accepts_writes_on_the_leader_of_a_new_shard() -> None:
    with Sim(nodes=2, maxmemory_policy="allkeys-random") as sim:
        sim.client("a").mset({f"key{number}": "value" * 100 for number in range(50)})
        Handovers(sim)
        sim.transfer(1, "b")
        assert sim.leader(0) == "a"
        node, evictor = sim["b"].core, sim["b"].server.resources.evictor
        sim.act("b", lambda: evictor.configure(replace(node.config, max_data_bytes=1000)))
        sim.run(0.001)
        assert evictor.exceeded_s[1] > 0
        assert (evictor.is_full, node.handles[0].admission.restriction) == (False, None)


@pytest.mark.slow
def test_wait_stops_waiting_for_a_shard_that_is_removed() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim["a"].server.acks._count = lambda shard, _index: (1, 1 if shard == 0 else 0)
        client = sim.send("a", "WAIT 1 0")
        assert not client.socket.wait(1)
        sim.operate("REMOVE-SHARD 1")
        assert client.reply() == 1


@pytest.mark.slow
@finds("hidden_keys_not_masked", "absent_sources_not_masked")
def test_cross_shard_commands_neither_see_nor_change_staged_keys() -> None:
    with Sim(nodes=1, shards=2) as sim:
        client, handovers, target = sim.client("a"), Handovers(sim, "REMOVE-SHARD 1"), sim.replica("a", 0).engine
        (queue, members, fields), (taken, result) = handovers.keys(3), sim.keys_of_shard(0, 2)
        client.rpush(queue, "a", "b")
        client.sadd(members, "m")
        client.hset(fields, mapping=dict.fromkeys(map(str, range(2000)), "v"))
        client.hexpire(fields, 1000, "0")
        sim.run_until(lambda: all(key.encode() in target for key in (queue, members, fields)))

        assert client.lmove(queue, taken, "RIGHT", "LEFT") == b"b"
        assert client.lrange(taken, 0, -1) == [b"b"]
        transaction = client.pipeline()  # the staged keys outlive these deletions for a moment
        transaction.delete(members).sunionstore(result, members)
        transaction.delete(queue).lmpop(2, queue, taken, direction="LEFT")
        assert transaction.execute() == [1, 0, 1, [taken.encode(), [b"b"]]]
        assert client.copy(fields, result)
        handovers.complete()
        assert (client.hlen(fields), client.hlen(result), client.dbsize()) == (2000, 2000, 2)
        assert client.hgetall(fields) == client.hgetall(result)
