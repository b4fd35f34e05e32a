"""Slot migration combined with scripts, eviction, slow clients, WAIT and restarts, on in-process nodes."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from respkv.cluster.slots import SLOTS
from respkv.resp.encoder import encode_commands
from respkv.shard.pipeline.batcher import finish
from tests.integration.test_migration import cluster, raw_clients, waiters
from tests.integration.test_replica_changes import connect
from tests.support.handovers import ADD, Handovers, keys_of_migration, operate
from tests.support.nodes import running_nodes
from tests.support.stalls import tolerate_stalls
from tests.unit.cluster.test_peers import until


@pytest.fixture(autouse=True)
def _tolerate_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    tolerate_stalls(monkeypatch)


@pytest.fixture
def handovers(monkeypatch: pytest.MonkeyPatch) -> Handovers:
    return Handovers(monkeypatch)


def test_a_script_from_a_node_that_does_not_know_the_second_shard_yet_may_use_all_keys(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = "redis.call('SORT', 'list', 'BY', 'weight:*') return redis.call('KEYS', '*')"

    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as client:
            await client.rpush("list", 1)
            await handovers.begin(node)
            with monkeypatch.context() as patch:  # routes the script as a node with the previous map does
                patch.setattr(node.server.router, "only_handle", node.handles[0])
                assert await client.eval(script, 0) == [b"list"]
            [moving] = keys_of_migration(node, 1)
            await client.rename("list", moving)
            await handovers.complete([node])
            assert await client.eval(script, 0) == [moving.encode()]

    asyncio.run(scenario())


def test_a_cache_at_its_limit_accepts_writes_on_the_leader_of_a_new_shard(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 2, replicas=2, **{"maxmemory-policy": "allkeys-random"}) as nodes:
            async with connect(nodes[0]) as client:
                await client.mset({f"key{number}": "value" * 100 for number in range(50)})
            await handovers.begin(nodes[0])

            def exceed_limit() -> bool:
                """Lowers the limit of the node that leads only the new shard, or else transfers that leadership."""
                for node, other in (nodes, nodes[::-1]):
                    group: Any = node.handles[1].group
                    if group.readable and other.handles[0].leads:
                        node.server.evictor.configure(replace(node.config, max_data_bytes=1000))
                        assert node.server.evictor.exceeded_s[1] > 0
                        assert (node.server.evictor.is_full, node.handles[0].restriction) == (False, None)
                        return True
                    if group.readable and group.transferring is None:
                        group.transfer(other.config.node)
                return False

            await until(exceed_limit)

    asyncio.run(scenario())


def test_a_client_that_does_not_read_its_replies_does_not_block_the_handover(
    tmp_path: Path, handovers: Handovers
) -> None:
    value, count = b"v" * 50_000, 500

    async def scenario() -> None:
        async with cluster(tmp_path, 2) as nodes:
            [forwarder] = [node for node in nodes if 0 not in node.replicas]
            await handovers.begin(forwarder)
            [key] = keys_of_migration(forwarder, 1)
            async with connect(forwarder) as client:
                await client.set(key, value)
            reader, writer = await asyncio.open_connection("127.0.0.1", forwarder.config.port)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            writer.write(encode_commands([[b"GET", key.encode()]] * count))
            await until(lambda: any(each.is_write_blocked for each in forwarder.server.clients.values()))
            await handovers.complete(nodes)
            reply = b"$%d\r\n%b\r\n" % (len(value), value)
            for _ in range(count):
                assert await reader.readexactly(len(reply)) == reply
            writer.close()

    asyncio.run(scenario())


def test_wait_stops_waiting_for_a_shard_that_is_removed(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as client:
            await handovers.begin(node)
            await handovers.complete([node])
            monkeypatch.setattr(node.server.acks, "_count", lambda shard, _index: (1, 1 if shard == 0 else 0))
            waiting = asyncio.create_task(client.wait(1, 0))
            await until(lambda: node.server.acks.waiting == 1)
            await handovers.begin(node, ["REMOVE-SHARD", "1"])
            await handovers.complete([node])
            assert await waiting == 1

    asyncio.run(scenario())


def test_a_copy_starts_again_after_a_restart_of_a_single_node(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as client:
            await handovers.begin(node)
            kept, deleted = keys_of_migration(node, 2)
            await client.mset({kept: "old", deleted: "old"})
            await until(lambda: len(node.replicas[1].engine) == 2)
        async with running_nodes(node.config) as [node], connect(node) as client:
            await client.set(kept, "new")
            await client.delete(deleted)
            await handovers.complete([node])
            assert await client.mget(kept, deleted) == [b"new", None]

    asyncio.run(scenario())


def test_a_removed_shard_gets_no_more_withdrawals_or_probes(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], raw_clients(node.config.port, 1) as [client]:
            assert await operate(node, ADD, wait=True) == 0
            await handovers.begin(node, ["REMOVE-SHARD", "1"])
            [queue] = keys_of_migration(node, 1)
            client.send(f"BLPOP {queue} 0", "PING")
            await until(lambda: waiters(node, 1) == 1)
            with monkeypatch.context() as patch:  # a node that is cut off learns of the move only after the removal
                patch.setattr(node.server.gate, "reroute_blocked", Mock())
                patch.setattr(node.handles[1].blocked, "_register", Mock())
                await handovers.complete([node])
                await until(lambda: node.handles[1].group is None)
            node.handles[1].timeout_s = 0.01
            node.server.gate.reroute_blocked(range(SLOTS))
            assert (await client.until("+PONG")).startswith("-TIMEOUT")
            assert len(node.handles[1].blocked) == 0

            coordinator = node.server.cross_shard.coordinator
            coordinator._unavailable[1] = "has not responded"
            coordinator.tick()
            assert not coordinator._unavailable

    asyncio.run(scenario())


def test_debug_populate_waits_at_the_gate(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with (
            cluster(tmp_path, 1, **{"enable-debug-command": "yes"}) as [node],
            raw_clients(node.config.port, 1) as [client],
        ):
            await handovers.begin(node)
            await handovers.close_gates()
            client.send("DEBUG POPULATE 20", "DBSIZE")
            await until(lambda: bool(node.server.gate._deferred or node.server.gate._held))
            assert not node.server.gate._held  # DBSIZE would be held if POPULATE had finished
            await handovers.complete([node])
            assert await client.until(":20") == "+OK :20"

    asyncio.run(scenario())


@pytest.mark.parametrize("misses_gate", [False, True])
def test_dbsize_in_a_cluster_view_transaction_misses_no_moving_key(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch, misses_gate: bool
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as admin:
            assert await operate(node, ADD, wait=True) == 0
            await handovers.begin(node, ["REMOVE-SHARD", "1"])
            await admin.mset(dict.fromkeys(keys_of_migration(node, 3), "moving"))
            staying = next(key for key in "abcdefgh" if node.server.router.shard_of(key.encode()) == 0)
            read, delayed, gate = node.handles[0].read, [], node.server.gate

            def delay_outcome(caller: Any, *request: Any) -> None:
                caller.pending += 1
                read(caller, *request)
                delayed.append(caller)

            async with raw_clients(node.config.cluster_port, 1) as [client]:
                with monkeypatch.context() as patch:
                    patch.setattr(node.handles[0], "read", delay_outcome)
                    client.send("MULTI", f"EXISTS {staying}", "DBSIZE", "EXEC", "PING")
                    await until(lambda: bool(delayed))
                if misses_gate:
                    gate.unsubmitted = set()
                    await handovers.complete([node])
                else:
                    handovers.is_postponed, handovers.is_held = False, True
                    await until(lambda: gate.is_closed)
                    assert await admin.ping()
                    assert not handovers.held
                finish(delayed[0])
                await handovers.complete([node])
                expected = "-CLUSTERDOWN slots have moved" if misses_gate else ":3"
                assert (await client.until("+PONG")).startswith(f"+OK +QUEUED +QUEUED :0 {expected}")

    asyncio.run(scenario())


def test_cross_shard_commands_neither_see_nor_change_staged_keys(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as client:
            await handovers.begin(node)
            await handovers.complete([node])
            await handovers.begin(node, ["REMOVE-SHARD", "1"])
            queue, members, fields = keys_of_migration(node, 3)
            taken, result = [key for key in map(str, range(50)) if node.server.router.shard_of(key.encode()) == 0][:2]
            await client.rpush(queue, "a", "b")
            await client.sadd(members, "m")
            await client.hset(fields, mapping=dict.fromkeys(map(str, range(2000)), "v"))
            await client.hexpire(fields, 1000, "0")
            target: Any = node.handles[0].state.writer
            await until(lambda: all(key.encode() in target.engine for key in (queue, members, fields)))

            assert await client.lmove(queue, taken, "RIGHT", "LEFT") == b"b"
            assert await client.lrange(taken, 0, -1) == [b"b"]
            async with client.pipeline() as transaction:  # the staged keys outlive these deletions for a moment
                transaction.delete(members).sunionstore(result, members)
                transaction.delete(queue).lmpop(2, queue, taken, direction="LEFT")
                assert await transaction.execute() == [1, 0, 1, [taken.encode(), [b"b"]]]
            assert await client.copy(fields, result)
            await handovers.complete([node])
            assert (await client.hlen(fields), await client.hlen(result), await client.dbsize()) == (2000, 2000, 2)
            assert await client.hgetall(fields) == await client.hgetall(result)

    asyncio.run(scenario())
