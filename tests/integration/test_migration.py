"""Clients of in-process nodes see no error and lose nothing while slots move between shards."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from redis.asyncio import Redis
from redis.exceptions import WatchError

from respkv.cli import change
from respkv.cli.cluster import ClusterFlags
from respkv.cli.cluster import run as write_cluster
from respkv.cluster.slots import SLOTS, slot_of
from respkv.config import load
from respkv.node.core import NodeCore
from respkv.resp.encoder import encode_commands
from respkv.server.migration import coordinator
from respkv.server.migration.messages import CloseGate, OpenGate
from respkv.shard.pipeline.batcher import finish
from tests.integration.test_replica_changes import OPTIONS, connect
from tests.support.cluster import free_ports
from tests.support.handovers import ADD, Handovers, keys_of_migration, operate
from tests.support.nodes import running_nodes, single_node_config
from tests.support.stalls import tolerate_stalls
from tests.unit.cluster.test_peers import until

SMALL_FILES = {"journal-segment-bytes": "1mb", "segment-bytes": "1mb"}
LONG_TIMEOUTS = {"election-timeout-ms": "3000", "cluster-timeout-ms": "60000"}


@pytest.fixture(autouse=True)
def _tolerate_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    tolerate_stalls(monkeypatch)


@pytest.fixture
def handovers(monkeypatch: pytest.MonkeyPatch) -> Handovers:
    return Handovers(monkeypatch)


@asynccontextmanager
async def cluster(directory: Path, size: int, replicas: int = 1, **flags: str) -> AsyncIterator[list[NodeCore]]:
    """Runs `size` nodes with one shard."""
    flags = OPTIONS | SMALL_FILES | LONG_TIMEOUTS | {"cluster-follow-clients": "no"} | flags
    if size == 1:
        configs = [single_node_config(directory, **flags, **{"cluster-shards": "1"})]
    else:
        layout = ClusterFlags(nodes=size, shards=1, replicas=replicas, port=free_ports(size), hosts=None)
        assert write_cluster(directory, layout, init_only=True) == 0
        configs = [load(directory / f"node-{i + 1}" / "respkv.toml", environ={}, flags=flags) for i in range(size)]
    async with asyncio.timeout(240), running_nodes(*configs) as nodes:
        yield nodes


class Raw:
    """A connection that sends commands without waiting, and reads the raw bytes of their replies."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def send(self, *commands: str) -> None:
        self.writer.write(encode_commands([command.encode().split() for command in commands]))

    async def until(self, end: str) -> str:
        """Returns the words of the replies up to the line `end`, without the lengths of strings and arrays."""
        lines = (await self.reader.readuntil(end.encode() + b"\r\n")).decode().split("\r\n")
        return " ".join(line for line in lines if line and (line[0] not in "*$" or line[1] == "-"))


@asynccontextmanager
async def raw_clients(port: int, number: int) -> AsyncIterator[list[Raw]]:
    clients = [Raw(*await asyncio.open_connection("127.0.0.1", port)) for _ in range(number)]
    try:
        yield clients
    finally:
        for client in clients:
            client.writer.close()


def waiters(node: NodeCore, shard: int) -> int:
    """Returns the number of the node's clients that the shard's leader has queued."""
    return sum(each.known >= 0 and not each.is_withdrawing for each in node.handles[shard].blocked._clients.values())


def held(node: NodeCore) -> int:
    return len(node.server.gate._held)


# --- under load

KEYS = [f"key:{number}" for number in range(6)]
UNDECLARED = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])"
Workload = Callable[[Redis, int], Awaitable[None]]


async def pipelined(client: Redis, round_: int) -> None:
    pipeline = client.pipeline(transaction=False)
    for key in KEYS:
        pipeline.set(f"plain{key}", round_).incr(f"count{key}").get(f"plain{key}")
    assert await pipeline.execute() == [True, round_, b"%d" % round_] * len(KEYS)


async def unpipelined(client: Redis, round_: int) -> None:
    for key in KEYS:
        assert await client.rpush(f"list{key}", round_) == round_
        assert await client.eval("return redis.call('INCR', KEYS[1])", 1, f"script{key}") == round_


async def cross_shard(client: Redis, round_: int) -> None:
    await client.mset(dict.fromkeys(KEYS, round_))
    assert await client.mget(KEYS) == [b"%d" % round_] * len(KEYS)
    transaction = client.pipeline()
    for key in KEYS:
        transaction.incr(f"multi{key}")
    assert await transaction.execute() == [round_] * len(KEYS)
    for key in KEYS[:3]:
        assert await client.eval(UNDECLARED, 1, f"declared{key}", f"undeclared{key}") == round_


async def queued(client: Redis, round_: int) -> None:
    queues = [f"queue{key}" for key in KEYS]
    queue = queues[round_ % len(queues)]
    for keys in ([queue], queues):
        popped, _ = await asyncio.gather(client.blpop(keys), client.rpush(queue, round_))
        assert tuple(popped) == (queue.encode(), b"%d" % round_)


async def scanning(client: Redis, _round: int) -> None:
    assert len({key async for key in client.scan_iter(count=40)}) == await client.dbsize() == 200


async def repeat(workload: Workload, client: Redis, is_over: asyncio.Event) -> None:
    for round_ in count(1):
        is_last = is_over.is_set()
        await workload(client, round_)
        if is_last:
            return


def test_a_cluster_grows_and_shrinks_under_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("respkv.cluster.map.MIGRATION_SLOTS_MAX", SLOTS)
    monkeypatch.setattr("respkv.cluster.slot_plans.MIGRATION_SLOTS_MAX", SLOTS)

    async def scenario() -> None:
        async with cluster(tmp_path, 3, replicas=2) as nodes, AsyncExitStack() as stack:
            scanner = await stack.enter_async_context(connect(nodes[2], db=1))
            await scanner.mset({f"present{number}": number for number in range(200)})
            is_over = asyncio.Event()
            async with asyncio.TaskGroup() as load_:
                load_.create_task(repeat(scanning, scanner, is_over))
                for node, workload in zip(nodes * 2, (pipelined, unpipelined, cross_shard, queued), strict=False):
                    load_.create_task(repeat(workload, await stack.enter_async_context(connect(node)), is_over))
                for words in (ADD, ADD, ["REMOVE-SHARD", "1"]):
                    assert await operate(nodes[0], words, wait=True) == 0
                is_over.set()
            assert [shard.id for shard in nodes[0].topology.live_shards] == [0, 2]
            # The change ends when the leaders have dropped the moved keys. Their followers do so slightly later.
            await until(lambda: not any(each.machine.db.hidden for node in nodes for each in node.replicas.values()))
            assert sum(node.server.migration_stats.slots_moved for node in nodes) > SLOTS

    asyncio.run(scenario())


def test_steps_follow_each_other_without_ticks(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("respkv.cluster.slot_plans.MIGRATION_SLOTS_MAX", SLOTS // 4)

    async def scenario() -> None:
        async with cluster(tmp_path, 2) as nodes, connect(nodes[0]) as client:
            await client.mset({f"key{number}": number for number in range(100)})
            await handovers.begin(nodes[0])
            await handovers.close_gates()
            for node in nodes:
                monkeypatch.setattr(node.server.migrations, "tick", lambda: None)
                monkeypatch.setattr(node.server, "changes", Mock(wraps=node.server.changes, tick=lambda: None))
            await handovers.complete(nodes)
            assert sum(node.server.migration_stats.handovers for node in nodes) == 2

    asyncio.run(scenario())


# --- one handover


def test_the_gate_holds_only_routed_commands_and_is_independent_of_client_pause(
    tmp_path: Path, handovers: Handovers
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as admin, raw_clients(node.config.port, 3) as clients:
            writer, reader, queuer = clients
            await handovers.begin(node)
            moving, other = keys_of_migration(node, 2)
            [staying] = keys_of_migration(node, 1, moving=False)
            await admin.mset({moving: 1, other: "value"})
            await until(lambda: node.server.changes.status().change.keys_copied == 2)
            queuer.send("MULTI", f"INCR {staying}", "ECHO queued")
            await handovers.close_gates()
            assert "handing over 8192 slots from shard 0" in (await admin.info("membership"))["change_waiting_for"]
            writer.send("ECHO before", f"INCR {moving}", f"INCR {moving}", "ECHO after")
            reader.send(f"GET {other}")
            queuer.send(f"GET {other}", "EXEC")
            assert await writer.until("before") == "before"
            await until(lambda: held(node) == 3)
            await admin.client_pause(60_000, all=False)
            await admin.client_unpause()
            assert held(node) == 3
            await admin.client_pause(60_000, all=False)
            await handovers.complete([node])
            assert await reader.until("value") == "value"
            assert len(node.server.pause.held) == 2
            await admin.client_unpause()
            assert await writer.until("after") == ":2 :3 after"
            assert await queuer.until("value") == "+OK +QUEUED +QUEUED +QUEUED :1 queued value"
            info = await admin.info("respkv")
            counters = [info[f"migration_{name}"] for name in ("handovers", "slots_moved", "keys_moved")]
            assert counters == [1, 8192, 2]
            assert info["migration_gate_closures"] == 1
            assert info["migration_gate_seconds"] > 0

    asyncio.run(scenario())


def test_blocked_clients_keep_their_order_stream_ids_and_deadline(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as admin, raw_clients(node.config.port, 7) as clients:
            second, first, streamer, spanning, retyped, unblocked, pusher = clients
            await handovers.begin(node)
            queue, stream, other_queue, retyped_key = keys_of_migration(node, 4)
            [staying] = keys_of_migration(node, 1, moving=False)
            await admin.xadd(stream, {"old": 1}, id="1-1")
            commands = [
                (first, f"BLPOP {queue} 0"),
                (second, f"BLPOP {queue} 0"),
                (streamer, f"XREAD BLOCK 0 STREAMS {stream} $"),
                (spanning, f"BRPOP {staying} {other_queue} 0"),
                (retyped, f"BLPOP {retyped_key} 0"),
                (unblocked, f"BLPOP {queue} 3600"),
            ]
            for number, (client, command) in enumerate(commands, 1):
                client.send(command)
                await until(lambda number=number: waiters(node, 0) == number)  # type: ignore[misc]
            await admin.set(retyped_key, "not a list")
            await handovers.close_gates()
            assert not len(node.handles[0].blocked)
            [with_timeout] = [each for each in node.server.clients.values() if each.blocked and each.blocked._timer]
            assert await admin.client_unblock(with_timeout.session.id)
            assert await unblocked.until("*-1") == "*-1"
            pusher.send(f"RPUSH {queue} a b c", f"RPUSH {other_queue} d", f"XADD {stream} 2-2 new value")
            pusher.send(f"DEL {retyped_key}", f"RPUSH {retyped_key} e")
            await until(lambda: held(node) == 1)
            await handovers.complete([node])
            assert await first.until("a") == f"{queue} a"
            assert await second.until("b") == f"{queue} b"
            assert await spanning.until("d") == f"{other_queue} d"
            assert await retyped.until("e") == f"{retyped_key} e"
            assert await streamer.until("value") == f"{stream} 2-2 new value"
            assert await admin.lrange(queue, 0, -1) == [b"c"]

    asyncio.run(scenario())


def test_watches_caches_notifications_and_scans_follow_the_move(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with (
            cluster(tmp_path, 1, **{"notify-keyspace-events": "K$g"}) as [node],
            connect(node) as client,
            raw_clients(node.config.port, 2) as (cache, listener),
            client.pipeline() as moved_watch,
            client.pipeline() as other_watch,
        ):
            await handovers.begin(node)
            keys = keys_of_migration(node, 50) + keys_of_migration(node, 50, moving=False)
            moving, staying = keys[0], keys[-1]
            await client.mset(dict.fromkeys(keys, "value"))
            await moved_watch.watch(moving)
            await other_watch.watch(staying)
            cache.send("HELLO 3", "CLIENT TRACKING ON", f"GET {moving}")
            listener.send("PSUBSCRIBE __keyspace@0__:*")
            await asyncio.gather(cache.until("value"), listener.until(":1"))
            cursor, found = await client.scan(count=50)
            await handovers.complete([node])
            while cursor:
                cursor, more = await client.scan(cursor, count=10)
                found += more
            assert sorted(found) == sorted(key.encode() for key in keys)
            other_watch.multi()
            assert await other_watch.get(staying).execute() == [b"value"]
            moved_watch.multi()
            with pytest.raises(WatchError):
                await moved_watch.set(moving, "lost").execute()
            assert await cache.until("_") == ">2 invalidate _"
            cache.send(f"GET {moving}")
            await cache.until("value")
            await client.set(moving, "new")
            assert await cache.until(moving) == f">2 invalidate {moving}"
            assert await listener.until("set") == f"pmessage __keyspace@0__:* __keyspace@0__:{moving} set"

    asyncio.run(scenario())


def test_commands_between_two_steps_continue_on_the_new_shard(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as admin, raw_clients(node.config.port, 2) as clients:
            reader, scripter = clients
            assert await operate(node, ADD, wait=True) == 0
            await handovers.begin(node, ["REMOVE-SHARD", "1"])
            moving, counter, queue = keys_of_migration(node, 3)
            staying = next(key for key in KEYS if node.server.router.shard_of(key.encode()) == 0)
            await admin.mset({moving: "moved", staying: "stayed"})
            source, delayed = node.handles[1], []

            def delay_outcome(submit: Any, caller: Any, *request: Any) -> None:
                caller.pending += 1
                submit(caller, *request)
                delayed.append(caller)

            with monkeypatch.context() as patch:
                patch.setattr(source, "read", partial(delay_outcome, source.read))
                patch.setattr(source, "write", partial(delay_outcome, source.write))
                reader.send(f"MGET {staying} {moving}")
                script = [b"EVAL", UNDECLARED.encode(), b"1", counter.encode(), b"{%b}n" % staying.encode()]
                scripter.writer.write(encode_commands([script]))
                await until(lambda: len(delayed) == 2)
            await handovers.close_gates()
            for caller in delayed:
                finish(caller)
            source.blocked.restore([b"RPUSH", queue.encode(), b"undelivered"])
            assert len(node.server.gate._deferred) == 3
            await handovers.complete([node])
            assert await reader.until("moved") == "stayed moved"
            assert await scripter.until(":1") == ":1"
            assert (await admin.get(counter), await admin.lpop(queue)) == (b"1", b"undelivered")

    asyncio.run(scenario())


def test_cluster_clients_are_redirected(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 2) as nodes:
            await handovers.begin(nodes[0])
            old, new = nodes if nodes[0].handles[0].leads else reversed(nodes)
            await until(lambda: new.handles[1].leads and old.maps.current.copying is not None)
            [moving], [staying] = keys_of_migration(old, 1), keys_of_migration(old, 1, moving=False)
            address = f"127.0.0.1:{new.config.cluster_port}"
            redirection = f"-MOVED {slot_of(moving.encode())} {address}"
            async with raw_clients(old.config.cluster_port, 4) as (writer, blocked, queuer, subscriber):
                blocked.send(f"BLPOP {moving} 0")
                queuer.send("MULTI", f"INCR {moving}")
                subscriber.send(f"SSUBSCRIBE {moving}", f"SSUBSCRIBE {staying}")
                await asyncio.gather(queuer.until("+QUEUED"), subscriber.until(":2"), until(lambda: waiters(old, 0)))
                await handovers.close_gates()
                writer.send(f"SET {moving} 1", f"SET {staying} 1")
                await until(lambda: held(old) == 1)
                await handovers.complete(nodes)
                queuer.send("EXEC")
                assert await writer.until("+OK") == f"{redirection} +OK"
                assert await blocked.until(address) == await queuer.until(address) == redirection
                assert await subscriber.until(":1") == f"sunsubscribe {moving} :1"

    asyncio.run(scenario())


# --- postponed handovers and failures


def test_a_long_script_postpones_the_gate(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as admin, raw_clients(node.config.port, 1) as [client]:
            await admin.config_set("busy-reply-threshold", 1)
            await handovers.begin(node)
            client.writer.write(encode_commands([[b"EVAL", b"while true do end", b"0"], [b"ECHO", b"killed"]]))
            await until(lambda: node.server.changes.view().leaders[0][1].is_busy)
            handovers.release()
            await until(lambda: "postponed because a script" in node.server.changes.status().change.waiting_for)
            assert node.server.migration_stats.gate_closures == 0
            await admin.script_kill()
            await client.until("killed")
            await handovers.complete([node])

    asyncio.run(scenario())


def test_a_command_in_flight_postpones_the_handover(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "FIRST_LIMIT_S", 0.01)

    async def scenario() -> None:
        async with cluster(tmp_path, 2) as nodes:
            leader, other = nodes if nodes[0].handles[0].leads else reversed(nodes)
            await handovers.begin(leader)
            [key] = keys_of_migration(leader, 1)
            async with connect(other) as delayed, connect(leader) as client:
                with monkeypatch.context() as patch:
                    patch.setattr(other.handles[0].forwarding, "forward_all", lambda _node: None)
                    write = asyncio.create_task(delayed.incr(key))
                    await until(lambda: bool(other.server.busy_clients()))
                    handovers.release()
                    await until(lambda: leader.server.migration_stats.handover_retries >= 2)
                    reason = f"postponed because commands are still in flight on {other.config.node}"
                    await until(lambda: reason in other.server.changes.status().change.waiting_for)
                    assert await client.incr(key) == 1
                    assert leader.server.migration_stats.handovers == 0
                await handovers.complete(nodes)
                assert await write == 2

    asyncio.run(scenario())


def test_a_node_that_misses_the_gate_reroutes_its_blocked_clients(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 2) as nodes:
            leader, other = nodes if nodes[0].handles[0].leads else reversed(nodes)
            monkeypatch.setattr(leader.server.migrations._coordinator, "_nodes", lambda: [leader.config.node])
            await handovers.begin(leader)
            [queue] = keys_of_migration(leader, 1)
            async with raw_clients(other.config.port, 1) as [client], connect(leader) as pusher:
                client.send(f"BLPOP {queue} 0")
                await until(lambda: waiters(other, 0) == 1)
                await handovers.complete(nodes)
                await pusher.rpush(queue, "job")
                assert await client.until("job") == f"{queue} job"
            assert other.server.migration_stats.gate_closures == 0

    asyncio.run(scenario())


def test_a_gate_ignores_a_deposed_coordinator_and_opens_at_its_timeout(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as client:
            await handovers.begin(node)
            gate, migration, term = node.server.gate, node.maps.current.copying.id, 1000
            gate.receive("next", CloseGate(0, term, 1, migration - 1, 3600))
            assert not gate.is_closed
            gate.receive("next", CloseGate(0, term, 2, migration, 3600))
            gate.receive("deposed", OpenGate(0, term - 1))
            write = asyncio.create_task(client.set("key", "value"))
            await until(lambda: held(node) == 1)
            gate.receive("next", CloseGate(0, term, 3, migration, 0))
            assert await write

    asyncio.run(scenario())


@pytest.mark.parametrize("is_committed", [False, True])
def test_the_next_coordinator_opens_the_gates(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch, is_committed: bool
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 3, replicas=3) as nodes:
            await handovers.begin(nodes[0])
            [key] = keys_of_migration(nodes[0], 1)
            await handovers.close_gates()
            failed, successor, bystander = sorted(nodes, key=lambda node: not node.handles[0].leads)
            monkeypatch.setattr(failed.server.migrations, "begin_iteration", lambda: None)
            monkeypatch.setattr(failed.server.changes, "tick", lambda: None)
            async with raw_clients(bystander.config.port, 1) as [client]:
                client.send(f"INCR {key}")
                await until(lambda: held(bystander) == 1)
                if is_committed:
                    handovers.release()
                    await until(lambda: successor.server.changes.is_map_pending)
                handovers.is_postponed = True
                assert bystander.server.gate.is_closed

                def has_transferred() -> bool:
                    group: Any = failed.handles[0].group
                    if group.leader and group.transferring is None:
                        group.transfer(successor.config.node)
                    return not bystander.server.gate.is_closed

                await until(has_transferred)
                assert bystander.server.router.shard_of(key.encode()) == int(is_committed)
                assert await client.until(":1") == ":1"

    asyncio.run(scenario())


def test_cancel_opens_the_gate_and_drops_the_staged_keys(tmp_path: Path, handovers: Handovers) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1) as [node], connect(node) as client:
            assert await operate(node, ADD, wait=True) == 0
            await client.mset({f"key{number}": number for number in range(100)})
            # Shard 1 may apply its part of the MSET after the reply.
            await until(lambda: sum(len(replica.engine) for replica in node.replicas.values()) == 100)
            stored = [len(replica.engine) for replica in node.replicas.values()]
            await handovers.begin(node, ["REMOVE-SHARD", "1"])
            await handovers.close_gates()
            await until(lambda: len(node.replicas[0].engine) == 100)
            size = asyncio.create_task(client.dbsize())
            await until(lambda: held(node) == 1)
            assert await operate(node, ["CANCEL"]) == 0
            assert await size == 100
            await handovers.complete([node])
            assert [len(replica.engine) for replica in node.replicas.values()] == stored
            assert node.server.migration_stats.handovers == 1

    asyncio.run(scenario())


def test_a_full_target_blocks_the_change_until_it_has_room(
    tmp_path: Path, handovers: Handovers, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(change, "BLOCKED_S", 0)

    async def scenario() -> None:
        async with cluster(tmp_path, 2) as nodes:
            source, target = nodes if nodes[0].handles[0].leads else reversed(nodes)
            async with connect(source) as client, connect(target) as target_client:
                await handovers.begin(source)
                keys = keys_of_migration(source, 20)
                await target_client.config_set("maxmemory", 1)
                await until(lambda: not source.server.changes.view().has_room(target.config.node))
                await client.mset(dict.fromkeys(keys, "value"))
                handovers.release()
                assert await operate(source, ADD, wait=True) == 1
                assert f"shard 1 has no room on {target.config.node}" in capsys.readouterr().err
                assert (source.server.migration_stats.gate_closures, len(target.replicas[1].engine)) == (0, 0)
                await target_client.config_set("maxmemory", 0)
                await handovers.complete(nodes)
                assert await client.mget(keys) == [b"value"] * 20
                assert (len(source.replicas[0].engine), len(target.replicas[1].engine)) == (0, 20)

    asyncio.run(scenario())
