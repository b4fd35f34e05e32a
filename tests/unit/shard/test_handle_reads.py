"""Reads through the shard handle: none is stale, none overtakes another, and each is answered once."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.keyspace.values import ChangeInFlight, ReadNeedsLog
from respkv.raft.messages import ACK
from respkv.reply import LargeBulk, RespError
from respkv.shard.pipeline.forward_server import Forwarded, Responder
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.protocol.large_values import LARGE_BYTES
from respkv.shard.protocol.messages import (
    FAILED,
    FORWARDED,
    READ_DONE,
    REFUSED,
    ForwardResponse,
    ReadResponse,
    Response,
)
from tests.support.raft_world import Client, Recorder, World, WorldNode, reads, writes
from tests.support.worlds import idle, outcome, worlds


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., World]]:
    yield from worlds(tmp_path, monkeypatch, handles=True)


@pytest.mark.parametrize("lease", [True, False])
def test_a_read_on_any_node_sees_every_write_acknowledged_before_it(make: Callable[..., World], lease: bool) -> None:
    world = make(seed=3, lease=lease)
    world.leader()
    for n in range(30):
        nodes = list(world.nodes.values())
        client = writes(world, nodes[n % 3], [b"%d" % n])
        world.run_until(lambda client=client: client.ended == 1)
        asked = [reads(node) for node in nodes]
        world.run_until(lambda asked=asked: all(client.ended for client in asked))
        assert [client.answers for client in asked] == [{0: n + 1}] * 3
    idle(world)


def test_a_read_is_served_immediately_with_the_lease_and_after_a_quorum_check_without_it(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    assert reads(leader).ended == 1
    other = make(lease=False)
    leader = other.leader()
    other.settle(0.3)
    client = reads(leader)
    assert client.ended == 0
    before = other.now
    other.run_until(lambda: client.ended == 1)
    assert 0 < other.now - before < 0.02


def test_an_ack_sent_before_the_read_does_not_confirm_leadership(
    make: Callable[..., World],
) -> None:
    world = make(lease=False)
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: False
    sent = world.now
    world.now += 0.01
    client = reads(leader)
    leader.receive("b", [ACK, 0, leader.group.term, 2, True, False, sent])
    world.run(0.02)
    assert client.ended == 0
    leader.receive("b", [ACK, 0, leader.group.term, 2, True, False, world.now])
    world.run(0.02)
    assert client.ended == 1


@pytest.mark.parametrize("lease", [True, False])
def test_a_deposed_leader_that_does_not_know_it_yet_serves_no_read(make: Callable[..., World], lease: bool) -> None:
    world = make(lease=lease)
    old = world.leader()
    world.settle(0.3)
    old.handle.timeout_s = 10.0
    old.pause(3)
    world.run_until(lambda: any(node.group.readable for node in world.nodes.values() if node is not old), 2.5)
    new = next(node for node in world.leaders_now() if node is not old)
    client = writes(world, new, [b"x"])
    world.run(0.2)
    assert outcome(client) == "applied"
    stale = reads(old)  # it is paused, but would serve the read first on resuming
    assert stale.ended == 0
    world.settle(4)
    assert stale.answers[0] == 1


def test_a_waiting_read_joins_the_next_batch_ahead_of_its_writes(make: Callable[..., World]) -> None:
    world = make(lease=False)
    leader = world.leader()
    world.settle(0.3)
    read = reads(leader)
    write = writes(world, leader, [b"x"])
    after = Client(leader.name, [b"read"])
    leader.handle.write(after, 0, [b"READ"])
    world.settle(0.3)
    assert (read.answers, write.answers, after.answers) == ({0: 0}, {0: 1}, {0: 1})


def test_a_forwarded_read_stays_ahead_of_the_following_write(make: Callable[..., World]) -> None:
    for lease in (True, False):
        world = make(lease=lease)
        world.leader()
        world.settle(0.3)
        origin = world.followers()[0]
        for n in range(20):
            read = reads(origin)
            writes(world, origin, [b"%d" % n], behind=read)
            world.run(0.05)
            assert read.answers == {0: n}


@pytest.mark.parametrize("in_one_iteration", [True, False])
@pytest.mark.parametrize("plain", [True, False])
def test_a_read_whose_response_is_lost_does_not_see_the_following_write(
    make: Callable[..., World], in_one_iteration: bool, plain: bool
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] not in {READ_DONE, FORWARDED}
    read = reads(origin)
    if not in_one_iteration:
        world.run(0.01)
    write = writes(world, origin, [b"x"], plain=plain, behind=read)
    world.run_until(lambda: bool(leader.machine.ops), 1)
    leader.crash()
    world.intercept = lambda source, target, message: True
    world.settle(1.9)
    assert read.answers == {0: 0}
    assert outcome(write) == "applied"


def test_a_new_leader_serves_the_reads_that_it_had_forwarded(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = next(node for node in world.followers() if node.name != "a")
    world.intercept = lambda source, target, message: message[0] != READ_DONE
    read = reads(origin)
    world.run(0.01)
    assert read.ended == 0
    leader.group.transfer(origin.name)
    write = writes(world, origin, [b"x"], behind=read)
    world.run_until(lambda: origin.group.leader, 1)
    world.run(0.3)
    assert read.answers == {0: 0}
    assert outcome(write) == "applied"


def test_a_forwarded_request_may_fail_after_one_of_its_reads_was_served_elsewhere(make: Callable[..., World]) -> None:
    world = make(lease=False)
    leader = world.leader()
    world.settle(0.3)
    origin = next(node for node in world.followers() if node.name != "a")
    world.intercept = lambda source, target, message: message[0] != READ_DONE
    read = reads(origin)
    world.run(0.01)
    write = writes(world, origin, [b"x"], behind=read)
    world.run_until(lambda: write.ended == 1, 1)
    assert read.answers == {0: 0}
    leader.group.transfer(origin.name)
    world.run_until(lambda: origin.group.readable, 1)
    world.intercept = lambda source, target, message: message[0] != ACK
    late = writes(world, origin, [b"y"])
    world.run(0.1)
    world.partition("a", "b", "c")
    world.run(world.timeout_s + 1)
    assert outcome(late) == "TIMEOUT"


def test_a_large_write_waits_for_earlier_reads(make: Callable[..., World]) -> None:
    world = make(lease=False)
    leader = world.leader()
    world.settle(0.3)
    assert leader.handle is not None
    read = reads(leader)
    write = Client(leader.name, [b"x"], read)
    leader.handle.batcher.join(write)
    leader.handle.batcher.put(0, b"long", b"v" * LARGE_BYTES)
    world.intercept = lambda source, target, message: message[0] != ACK
    world.run(0.1)
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert read.answers == {0: 0}
    assert write.ended == 1
    assert write.ok_failed is None


@pytest.mark.parametrize("lease", [True, False])
@pytest.mark.parametrize("on_leader", [True, False])
def test_a_read_that_needs_the_log_is_served_in_order_by_an_entry(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, lease: bool, on_leader: bool
) -> None:
    world = make(lease=lease)
    leader = world.leader()
    world.settle(0.3)
    node = leader if on_leader else world.followers()[0]

    def needs_log(self: Recorder, args: list[bytes]) -> Any:
        raise ReadNeedsLog

    monkeypatch.setattr(Recorder, "read", needs_log)
    before = writes(world, leader, [b"1"])
    world.run_until(lambda: before.ended == 1, 1)
    read = reads(node, 2)
    world.run(0.01)
    behind = writes(world, node, [b"2"], behind=read)
    world.settle(0.5)
    assert read.answers == {0: 1, 1: 1}
    assert behind.answers == {0: 2}
    idle(world)


def test_a_waiting_read_that_needs_the_log_precedes_later_writes_of_its_client(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    certain = Recorder.read

    def needs_log(self: Recorder, args: list[bytes]) -> Any:
        if doubts:
            doubts.pop()
            raise ReadNeedsLog
        return certain(self, args)

    doubts = [True]
    monkeypatch.setattr(Recorder, "read", needs_log)
    leader.group.lease_until, until = float("-inf"), leader.group.lease_until
    read = reads(leader, 2)
    behind = writes(world, leader, [b"1"], behind=read)
    leader.group.lease_until = until
    world.settle(0.5)
    assert read.answers == {0: 0, 1: 0}
    assert behind.answers == {0: 1}
    idle(world)


def test_a_read_does_not_overtake_a_waiting_read(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    leader.group.lease_until, until = float("-inf"), leader.group.lease_until
    waiting = reads(leader)
    leader.group.lease_until = until
    behind = reads(leader)
    assert (waiting.ended, behind.ended) == (0, 0)
    world.run(0.001)
    assert waiting.answers == behind.answers == {0: 0}
    assert reads(leader).ended == 1


def test_forwarded_reads_do_not_overtake_one_that_needs_the_log(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    certain, doubts = Recorder.read, [True]

    def needs_log_once(self: Recorder, args: list[bytes]) -> Any:
        if doubts:
            doubts.pop()
            raise ReadNeedsLog
        return certain(self, args)

    monkeypatch.setattr(Recorder, "read", needs_log_once)
    world.intercept = lambda source, target, message: message[0] != ACK
    writes(world, leader, [b"1"])
    world.run(0.002)
    asked = reads(world.followers()[0], 2)
    world.run(0.01)
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert asked.answers == {0: 1, 1: 1}
    idle(world)


def hold_change_in_flight(world: World, leader: WorldNode, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Proposes a write that cannot commit yet. The next read raises `ChangeInFlight`.

    Returns a list that records the number of applied writes at each attempt to read.
    """
    attempts: list[int] = []

    def read(self: Recorder, args: list[bytes]) -> Any:
        attempts.append(len(self.ops))
        if attempts == [0]:
            raise ChangeInFlight
        return len(self.ops)

    monkeypatch.setattr(Recorder, "read", read)
    world.intercept = lambda source, target, message: message[0] != ACK
    writes(world, leader, [b"1"])
    world.run(0.002)
    return attempts


@pytest.mark.parametrize("on_leader", [True, False])
def test_a_read_of_a_collection_in_flight_is_answered_in_order_without_another_entry(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, on_leader: bool
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    attempts = hold_change_in_flight(world, leader, monkeypatch)
    last_index = leader.group.log.last_index
    asked = reads(leader if on_leader else world.followers()[0], 2)
    world.run(0.01)
    assert (asked.answers, attempts) == ({}, [0])
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert asked.answers == {0: 1, 1: 1}
    assert leader.group.log.last_index == last_index
    idle(world)


@pytest.mark.parametrize("plain", [True, False])
@pytest.mark.parametrize("on_leader", [True, False])
def test_a_read_of_a_collection_in_flight_does_not_see_later_writes_of_its_client(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, on_leader: bool, plain: bool
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    node = leader if on_leader else world.followers()[0]
    hold_change_in_flight(world, leader, monkeypatch)
    asked = reads(node)
    world.run(0.01)
    later = writes(world, node, [b"2"], plain=plain, behind=asked)
    world.run(0.01)
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert (asked.answers, outcome(later)) == ({0: 1}, "applied")
    idle(world)


def test_a_read_of_a_collection_in_flight_does_not_delay_reads_of_other_clients(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    hold_change_in_flight(world, leader, monkeypatch)
    deferred, other = reads(leader), reads(leader)
    world.run(0.001)
    assert (deferred.answers, other.answers) == ({}, {0: 0})


def test_a_read_of_a_collection_in_flight_moves_to_the_next_leader(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    hold_change_in_flight(world, leader, monkeypatch)
    asked = reads(leader)
    world.intercept = lambda source, target, message: (message[0], target) != (ACK, leader.name)
    world.settle(1.9)
    assert not leader.group.leader
    assert asked.answers == {0: 1}


def test_a_read_that_joins_an_entry_counts_as_in_flight(make: Callable[..., World]) -> None:
    """Otherwise a later read, answered immediately once the lease is back, would see an older state."""
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK
    leader.group.lease_until = float("-inf")
    read = reads(leader)
    writes(world, leader, [b"1"])
    world.run(0.002)
    assert read.ended == 0
    assert leader.handle in read.handles
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert read.answers == {0: 0}
    idle(world)


def test_a_read_without_a_leader_fails_at_its_deadline(make: Callable[..., World]) -> None:
    world = make()
    world.leader()
    world.settle(0.3)
    world.partition("a", "b", "c")
    world.run(1.5)
    clients = [reads(node, 2) for node in world.nodes.values()]
    world.run(2.5)
    assert {outcome(client) for client in clients} == {"CLUSTERDOWN"}
    idle(world)


def test_reads_sent_to_a_leader_that_dies_are_retried(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != READ_DONE
    client = reads(world.followers()[0])
    world.run(0.01)
    leader.crash()
    world.intercept = lambda source, target, message: True
    world.settle(1.9)
    assert outcome(client) == "applied"


def test_a_read_sent_to_a_paused_leader_is_retried_at_the_next_leader(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    leader.pause(30.0)
    client = reads(origin)
    world.run_until(lambda: origin.group.leader_id not in {None, leader.name})
    world.run(0.2)
    assert outcome(client) == "applied"
    assert world.has_link(origin.name, leader.name)


def test_reads_in_an_entry_with_an_unknown_outcome_are_retried(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens after corruption, for example. Writes then get `-TIMEOUT`, but reads can be retried."""
    world = make()
    leader = world.leader()
    world.settle(0.3)

    def needs_log(self: Recorder, args: list[bytes]) -> Any:
        raise ReadNeedsLog

    monkeypatch.setattr(Recorder, "read", needs_log)
    world.intercept = lambda source, target, message: message[0] != ACK
    asked = reads(world.followers()[0], 2)
    world.run_until(lambda: bool(leader.handle and leader.handle.inflight.proposals), 1)
    assert leader.handle is not None
    leader.handle.installed()
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert asked.answers == {0: 0, 1: 0}
    idle(world)


@pytest.mark.parametrize("lease", [True, False])
def test_a_missing_file_descriptor_fails_only_the_read_of_the_large_value(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, lease: bool
) -> None:
    world = make(lease=lease)
    leader = world.leader()
    world.settle(0.3)

    def refused(self: Recorder, args: list[bytes]) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patched:
        patched.setattr(Recorder, "large_value", refused)
        client = reads(leader)
        world.run_until(lambda: client.ended == 1)
    assert client.answers == {0: RespError("ERR the value cannot be read now: Too many open files; try again")}
    later = reads(leader)
    world.run_until(lambda: later.ended == 1)
    assert later.answers == {0: 0}
    idle(world)


@pytest.mark.parametrize(
    ("kind", "reported"),
    [(ForwardResponse, (FORWARDED, 0, 7, FAILED, "error")), (ReadResponse, (READ_DONE, 0, 7, REFUSED, ("b", 3)))],
    ids=["writes", "reads"],
)
def test_a_failure_response_carries_no_parts_of_large_values(kind: type[Response], reported: tuple[Any, ...]) -> None:
    leadership, send = MagicMock(shard=0), MagicMock()
    leadership.leader.return_value = ("b", 3)
    part = Forwarded(Responder(leadership, ServerHooks(), send), "c", kind, 7, 2)
    part.put(0, LargeBulk(5, [b"value"]))
    part.fail(b"", "error")  # type: ignore[arg-type]
    part.done()
    send.assert_called_once_with("c", reported)
