"""Tests one loop iteration of a node: what is synced by its end, and the order of syncs, replies and applies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.cli.cluster import ClusterFlags
from respkv.cli.cluster import run as write_cluster
from respkv.cluster.slots import slot_of
from respkv.config import Config, load
from respkv.node.core import NodeCore
from respkv.node.journal_sync import INLINE_SYNC_BYTES_MAX
from respkv.raft.clock import Clock
from respkv.raft.messages import ACK
from respkv.shard.pipeline import applier as applier_module
from respkv.shard.pipeline.applier import DECODED_MAX, Applier
from respkv.shard.pipeline.inflight import InFlightBatches
from respkv.shard.protocol import validation
from respkv.shard.protocol.entry import Entry, decode_entry, encode_entry
from respkv.shard.state import executor
from tests.support.cluster import free_ports
from tests.support.nodes import Waiter, running_nodes, single_node_config
from tests.support.running import TEST_OPTIONS
from tests.unit.cluster.test_peers import until


def cluster(tmp_path: Path) -> list[Config]:
    flags = ClusterFlags(nodes=3, shards=1, replicas=3, port=free_ports(3), hosts=None)
    assert write_cluster(tmp_path, flags, init_only=True) == 0
    options = TEST_OPTIONS | {"election-timeout-ms": "2000", "cluster-follow-clients": "no"}
    return [load(tmp_path / f"node-{i}" / "respkv.toml", environ={}, flags=options) for i in (1, 2, 3)]


def incr(node: NodeCore, key: bytes) -> Waiter:
    """Submits an INCR to the first shard."""
    part = Waiter()
    node.handles[0].write(part, 0, [b"INCR", key])
    return part


async def wait_until_applied(node: NodeCore) -> None:
    """Waits until every replica has applied its whole log, so that leaders can execute commands."""
    groups = [replica.group for replica in node.replicas.values()]
    await until(lambda: all(group.applied == group.log.last_index for group in groups))


@pytest.mark.parametrize(("key_bytes", "at_once"), [(1, True), (INLINE_SYNC_BYTES_MAX, False)])
def test_small_writes_to_a_fast_disk_are_synced_within_the_loop_iteration(
    tmp_path: Path, key_bytes: int, at_once: bool
) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            await wait_until_applied(node)
            node.journal_sync.syncer._is_fast = True
            part = incr(node, b"k" * key_bytes)
            node.scheduler.run()
            assert (node.journal.synced == node.journal.sequence) is at_once
            assert part.ended.is_set() is at_once  # a single node also replies within the iteration
            assert not (at_once and node.scheduler._dirty)
            await part.wait()
            assert part.replies == [1]

    asyncio.run(scenario())


def test_a_put_is_acknowledged_after_the_sync_and_before_it_is_applied(tmp_path: Path) -> None:
    events: list[str] = []

    class Put(Waiter):
        def done(self) -> None:
            events.append("answered")
            super().done()

    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            await wait_until_applied(node)
            node.journal_sync.syncer._is_fast = True
            sync_all, send = node.journal_sync.syncer._sync_all, node.server.writer.send_queued
            applier = node.replicas[0].handle.applier
            apply = applier.apply

            def recorded(what: str, call: Callable[..., Any]) -> Callable[..., Any]:
                def wrapper(*args: Any) -> Any:
                    events.append(what)
                    return call(*args)

                return wrapper

            node.journal_sync.syncer._sync_all = recorded("synced", sync_all)  # type: ignore[method-assign]
            node.server.writer.send_queued = recorded("sent", send)  # type: ignore[method-assign]
            applier.apply = recorded("applied", apply)  # type: ignore[method-assign]
            part = Put()
            node.handles[0].batcher.join(part)
            node.handles[0].batcher.put(0, b"key", b"value")
            node.scheduler.run()
            assert events == ["sent", "synced", "answered", "sent", "applied", "sent"]
            assert part.ended.is_set()
            assert node.handles[0].get_plain(0, b"key") == b"value"
            assert node.replicas[0].group.lease_until > Clock.now()  # the lease is valid after the apply

    asyncio.run(scenario())


@pytest.mark.parametrize("own", [True, False])
def test_cache_invalidations_are_sent_no_later_than_the_write_is_acknowledged(tmp_path: Path, own: bool) -> None:
    invalidation, sent = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$3\r\nkey\r\n", []

    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            port = node.config.port
            (reader, caching), (others_reader, other) = [await asyncio.open_connection("127.0.0.1", port) for _ in "12"]
            caching.write(b"HELLO 3\r\nCLIENT TRACKING ON\r\nGET key\r\n")
            await reader.readuntil(b"+OK\r\n_\r\n")
            send = node.server.writer.send_queued

            def recorded() -> None:
                sent.extend(data for _, data in node.server.writer.queued)
                send()

            node.server.writer.send_queued = recorded  # type: ignore[method-assign]
            (caching if own else other).write(b"SET key value\r\n")
            await (reader if own else others_reader).readuntil(b"+OK\r\n")
            await until(lambda: b"invalidate" in b"".join(sent))
            for writer in (caching, other):
                writer.close()

    asyncio.run(scenario())
    assert sent == ([b"+OK\r\n" + invalidation] if own else [invalidation, b"+OK\r\n"])


@pytest.mark.parametrize("is_suspended", [True, False])
def test_replies_are_sent_before_a_suspended_execution_resumes(tmp_path: Path, is_suspended: bool) -> None:
    events: list[str] = []

    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            await wait_until_applied(node)
            replica = node.replicas[0]
            pump, send, running = replica.pump, node.server.writer.send_queued, replica.leader_role.is_suspended
            replica.pump = lambda: events.append("execution resumes")  # type: ignore[method-assign]
            node.server.writer.send_queued = lambda: events.append("sent")  # type: ignore[method-assign]
            if is_suspended:
                replica.leader_role.is_suspended = True
            node.scheduler.wake(replica)
            node.scheduler.run()
            replica.pump, node.server.writer.send_queued = pump, send  # type: ignore[method-assign]
            replica.leader_role.is_suspended = running

    asyncio.run(scenario())
    assert events[:2] == (["sent", "execution resumes"] if is_suspended else ["execution resumes", "sent"])


def test_a_large_write_completes_over_several_loop_iterations(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            node.journal_sync.syncer._update_is_fast = lambda seconds: None  # keeps the disk classified as fast
            node.journal_sync.syncer._is_fast = True
            for value_bytes in (1 << 10, 9 << 20, 1 << 10):
                part = Waiter()
                node.handles[0].batcher.join(part)
                node.handles[0].batcher.put(slot_of(b"key"), b"key", b"v" * value_bytes)
                await part.wait()
                record = node.replicas[0].engine.get(b"key")
                assert record is not None
                assert len(record.value) == value_bytes

    asyncio.run(scenario())


def test_a_large_write_extends_its_deadline(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            await wait_until_applied(node)
            part, handle = Waiter(), node.handles[0]
            handle.write(part, 0, [b"SETRANGE", b"key", b"%d" % (32 << 20), b"end"])
            while not handle.inflight.proposals:
                node.scheduler.run()
            [proposal] = handle.inflight.proposals.values()
            assert proposal.batches[0].deadline > handle.batcher.now() + handle.timeout_s + 2
            await part.wait()
            assert part.replies == [(32 << 20) + 3]

    asyncio.run(scenario())


def test_a_write_that_arrives_during_a_sync_waits_for_the_next_iteration(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            await wait_until_applied(node)
            node.journal_sync.syncer._is_fast = True
            first, second = incr(node, b"a"), Waiter()
            sync_all = node.journal_sync.syncer._sync_all

            def interleave(descriptors: tuple[int, ...]) -> Any:
                node.handles[0].write(second, 0, [b"INCR", b"a"])
                return sync_all(descriptors)

            node.journal_sync.syncer._sync_all = interleave  # type: ignore[method-assign]
            node.scheduler.run()
            assert first.replies == [1]
            assert not second.ended.is_set()
            node.journal_sync.syncer._sync_all = sync_all  # type: ignore[method-assign]
            await second.wait()
            assert second.replies == [2]

    asyncio.run(scenario())


def test_appendfsync_no_skips_the_sync_in_the_loop_iteration(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path, appendfsync="no")) as (node,):
            node.journal_sync.syncer._is_fast = True
            synced = node.journal.synced
            await incr(node, b"key").wait()
            assert node.journal.synced == synced < node.journal.sequence
            node.live.set({"appendfsync": "always"})
            await incr(node, b"key").wait()
            assert node.journal.synced == node.journal.sequence
            node.live.set({"appendfsync": "no"})
            await incr(node, b"key").wait()
            assert node.journal.synced < node.journal.sequence

    asyncio.run(scenario())


def test_a_follower_with_a_fast_disk_acknowledges_an_entry_in_the_same_iteration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[tuple[Any, ...]] = []

    def follow(follower: NodeCore, leader: str) -> None:
        """Records the loop iterations, syncs and acknowledgements of `follower`."""
        turn, link = follower.scheduler.run, follower.peers.links[leader]
        sync_all = follower.journal_sync.syncer._sync_all
        send_now = link.send_now

        def recorded_iteration() -> None:
            events.append(("turn",))
            turn()
            events.append(("end",))

        def recorded_sync(descriptors: tuple[int, ...]) -> Any:
            events.append(("sync",))
            return sync_all(descriptors)

        def recorded_send(messages: list[Any]) -> None:
            events.extend(("ack", message[3]) for message in messages if message[0] == ACK)
            send_now(messages)

        monkeypatch.setattr(follower.scheduler, "run", recorded_iteration)
        monkeypatch.setattr(follower.journal_sync.syncer, "_sync_all", recorded_sync)
        monkeypatch.setattr(link, "send_now", recorded_send)

    async def scenario() -> None:
        async with running_nodes(*cluster(tmp_path)) as nodes:
            (leader,) = [node for node in nodes if node.handles[0].leads]
            follower = nodes[nodes.index(leader) - 1]
            follower.journal_sync.syncer._update_is_fast = lambda seconds: None  # keeps the disk classified as fast
            follower.journal_sync.syncer._is_fast = True
            follow(follower, leader.config.node)
            part = incr(leader, b"k" * (64 << 10))
            index = leader.replicas[0].group.log[-1][1] + 1
            await part.wait()
            await until(lambda: ("ack", index + 1) in events)
            at = events.index(("ack", index + 1))
            began = len(events[:at]) - events[:at][::-1].index(("turn",))
            assert ("sync",) in events[began:at]
            assert ("end",) not in events[began:at]

    asyncio.run(scenario())


def test_a_follower_decodes_an_entry_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    decoded: list[tuple[str, bytes]] = []
    for module in validation, applier_module:

        def recorded(command: bytes, name: str = module.__name__) -> Entry:
            decoded.append((name, command))
            return decode_entry(command)

        monkeypatch.setattr(module, "decode_entry", recorded)

    async def scenario() -> None:
        async with running_nodes(*cluster(tmp_path)) as nodes:
            (leader,) = [node for node in nodes if node.handles[0].leads]
            part = incr(leader, b"key")
            index = leader.replicas[0].group.log[-1][1] + 1
            await part.wait()
            await until(lambda: all(node.replicas[0].group.applied >= index for node in nodes))
            command = leader.replicas[0].group.log[index - leader.replicas[0].group.log[0][1]][0]
            assert [name for name, each in decoded if each == command] == [validation.__name__] * 2

    asyncio.run(scenario())


def test_a_decoded_entry_is_reused_only_for_the_same_command() -> None:
    machine = MagicMock()
    inflight = InFlightBatches(MagicMock(), MagicMock(), send=MagicMock(), wake=MagicMock())
    applier = Applier(
        "b", MagicMock(writer=machine), inflight, MagicMock(), wake=MagicMock(), offload=MagicMock(), fatal=MagicMock()
    )
    command, other = (encode_entry(now_ms, [], []) for now_ms in (1, 2))
    decoded = Entry(7, [], [])
    applier.keep_decoded(5, command, decoded)
    applier.keep_decoded(6, command, decoded)
    applier.apply(5, 1, command)
    assert machine.apply.call_args.args[2] == 7
    applier.apply(6, 1, other)  # a different leader's entry at the same index
    assert machine.apply.call_args.args[2] == 2
    assert not applier._decoded
    for index in range(7, 8 + DECODED_MAX):
        applier.keep_decoded(index, command, decoded)
        assert len(applier._decoded) <= DECODED_MAX
    applier.apply(7, 1, command)
    assert machine.apply.call_args.args[2] == 1


def test_queued_commands_do_not_time_out_while_slow_commands_make_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path)) as (node,):
            await wait_until_applied(node)
            monkeypatch.setattr(executor, "SLOW_RUN_S", 0.0)  # treats every command as slow
            handle, now, passed_s = node.handles[0], node.handles[0].batcher.now, 0.0
            handle.batcher.now = lambda: now() + passed_s

            class SlowCommand(Waiter):
                """Advances the clock as it completes, so that time passes only with progress."""

                def done(self) -> None:
                    nonlocal passed_s
                    passed_s += handle.timeout_s / 5
                    asyncio.get_running_loop().call_soon(handle.tick)
                    super().done()

            parts = [SlowCommand() for _ in range(20)]
            for part in parts:
                handle.write(part, 0, [b"INCR", b"k"])
                handle.inflight.close(handle.batcher)
            for part in parts:
                await part.wait()
            assert [part.replies for part in parts] == [[number] for number in range(1, 21)]

    asyncio.run(scenario())
