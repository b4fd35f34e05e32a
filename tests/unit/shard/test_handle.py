"""The shard handle: batches apply in order, each has one correct outcome, and each caller is answered once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv import errors
from respkv.commands.core.table import Growth
from respkv.keyspace.events import Observer
from respkv.raft.messages import ACK, APPEND, TIMEOUT_NOW
from respkv.shard.handle import EXPIRED_MAX
from respkv.shard.pipeline.admission import Restriction
from respkv.shard.pipeline.forward_server import Forwarded
from respkv.shard.pipeline.inflight import IN_FLIGHT_MAX
from respkv.shard.protocol.large_values import LARGE_BYTES
from respkv.shard.protocol.messages import FORWARD, FORWARD_LARGE, FORWARDED, READ, ForwardResponse
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandHitCorruption
from respkv.storage.errors import Damaged
from tests.support.raft_world import Client, World, WorldNode, reads, writes
from tests.support.worlds import idle, outcome, watch, worlds


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., World]]:
    yield from worlds(tmp_path, monkeypatch, handles=True)


# --- writes ---


def test_writes_on_the_leader_are_applied_in_order_and_answered_with_their_replies(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    clients = [writes(world, leader, [b"%d" % n, b"%d'" % n]) for n in range(5)]
    world.settle(0.3)
    assert [client.answers for client in clients] == [{0: 2 * n + 1, 1: 2 * n + 2} for n in range(5)]
    assert leader.machine.ops == [b"%d%s" % (n, mark) for n in range(5) for mark in (b"", b"'")]
    idle(world)


def test_writes_of_one_loop_iteration_form_one_entry(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    before = leader.handle.leader_role.proposed
    for n in range(50):
        writes(world, leader, [b"%d" % n], plain=n % 3 == 0)
    world.settle(0.3)
    assert leader.handle.leader_role.proposed == before + 1
    assert leader.machine.ops == [b"%d" % n for n in range(50)]


@pytest.mark.parametrize("does_lookups", ["nobody", "a read", "a command", "a subscriber"])
def test_plain_sets_are_acknowledged_before_they_are_applied_if_nothing_depends_on_them(
    make: Callable[..., World], does_lookups: str
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    index = leader.group.log[-1][1] + 1
    seen: list[tuple[int, list[bytes]]] = []
    reported: list[list[bytes]] = []
    flush = leader.journal.flush

    def look() -> None:
        seen.append((client.ended, list(leader.machine.ops)))
        if client.ended:
            leader.group.confirm()  # like a heartbeat that is due now
        flush()

    def hear(source: str, target: str, message: Any) -> bool:
        if message[0] == APPEND and message[3] >= index:
            reported.append(list(leader.machine.ops))
        return message[0] != ACK or message[3] > index  # the ACK that commits the entry renews the lease

    leader.journal.flush = look  # type: ignore[method-assign]
    world.intercept = hear
    client = writes(world, leader, [b"x"], plain=True)
    if does_lookups == "a read":
        world.run(0.0001)  # so that it is not in the entry
        leader.group.lease_until = float("-inf")
        reader = reads(leader)
    elif does_lookups == "a command":
        world.run(0.0001)
        writes(world, leader, [b"y"])
    elif does_lookups == "a subscriber":
        leader.handle.observe(Observer())
    world.settle(0.3)
    assert ((1, []) in seen) is (does_lookups == "nobody")
    assert ([] in reported) is (does_lookups == "nobody")
    assert does_lookups != "a read" or reader.answers == {0: 1}
    assert (client.ended, leader.machine.ops) == (1, [b"x", b"y"] if does_lookups == "a command" else [b"x"])
    idle(world)


def test_at_most_three_entries_of_plain_sets_are_in_flight_and_the_rest_is_batched(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK
    for n in range(10):
        writes(world, leader, [b"%d" % n], plain=True)
        world.run(0.002)
    assert len(leader.handle.inflight.proposals) == 3
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert leader.machine.ops == [b"%d" % n for n in range(10)]


def test_the_active_expiry_limit_grows_while_a_backlog_remains(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    left = 5 * EXPIRED_MAX
    taken = []

    def due(limit: int) -> list[bytes]:
        nonlocal left
        taken.append(min(limit, left))
        left -= taken[-1]
        return [b"k"] * taken[-1]

    leader.machine.due = due  # type: ignore[method-assign]
    while left:
        leader.handle.remove_expired()
        world.settle(0.1)
    leader.handle.remove_expired()
    assert taken[:6] == [256, 512, 1024, 2048, 4096, 4096]
    assert taken[-1] == 0
    assert leader.handle.expiry_limit_hits == len(taken) - 2


@pytest.mark.parametrize("plain", [True, False])
def test_commands_execute_only_after_all_earlier_entries_are_applied(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, plain: bool
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    seen: list[list[bytes]] = []
    run = leader.machine.run

    def look(*args: Any, **options: Any) -> Any:
        seen.append(list(leader.machine.ops))
        return run(*args, **options)

    monkeypatch.setattr(leader.machine, "run", look)
    clients = []
    for n in range(20):
        clients.append(writes(world, leader, [b"%d" % n], plain=plain and n % 2 == 0))
        world.run(0.001)
    world.settle(0.3)
    assert {outcome(client) for client in clients} == {"applied"}
    assert leader.machine.ops == [b"%d" % n for n in range(20)]
    assert len(seen) > 2
    for client in clients[1::2]:  # the reply is the number of applied commands
        assert client.answers == {0: int(client.ids[0]) + 1}


def test_a_slow_execution_is_split_between_entries(make: Callable[..., World]) -> None:
    """A batch that another node forwarded is never split."""
    world = make()
    leader, other = world.leader(), world.followers()[0]
    world.settle(0.3)
    leader.machine.is_slow = True
    before = leader.handle.leader_role.proposed
    clients = [writes(world, leader, [b"%d %d" % (n, command) for command in range(3)]) for n in range(4)]
    world.settle(0.3)
    assert leader.handle.leader_role.proposed == before + 12
    clients.append(writes(world, other, [b"4 %d" % command for command in range(3)]))
    world.settle(0.3)
    assert leader.handle.leader_role.proposed == before + 13
    assert leader.machine.ops == [b"%d %d" % (n, command) for n in range(5) for command in range(3)]
    assert [client.answers for client in clients] == [{m: 3 * n + m + 1 for m in range(3)} for n in range(5)]
    idle(world)


@pytest.mark.parametrize("send", [lambda world, node: writes(world, node, [b"x"]), lambda world, node: reads(node)])
def test_a_forwarding_node_waits_while_the_leader_reports_a_delay(
    make: Callable[..., World], send: Callable[[World, WorldNode], Client]
) -> None:
    world = make()
    leader, other = world.leader(), world.followers()[0]
    world.settle(0.3)
    asked: list[Any] = []

    def keep(source: str, target: str, message: Any) -> bool:
        if message[0] not in {FORWARD, READ}:
            return True
        asked.append(message)
        return False

    world.intercept = keep
    client = send(world, other)
    world.run_until(lambda: asked)
    busy = Forwarded(leader.handle.requests._responder, other.name, ForwardResponse, asked[0][2], 1)
    for _ in range(20):
        world.run(1.3)  # a busy node reports late
        busy.postpone()
    assert client.ended == 0
    world.run(2 * world.timeout_s)
    assert outcome(client) in {"TIMEOUT", "CLUSTERDOWN"}


def test_a_new_leader_executes_nothing_before_an_entry_of_its_term_is_applied(make: Callable[..., World]) -> None:
    world = make()
    old = world.leader()
    world.settle(0.3)
    new = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != ACK or target != new.name
    old.group.transfer(new.name)
    world.run_until(lambda: new.group.leader)
    client = writes(world, new, [b"x"])
    world.run(0.05)
    assert not new.handle.inflight.proposals
    world.intercept = lambda source, target, message: True
    world.settle(0.3)
    assert client.answers == {0: 1}
    idle(world)


def corrupted_for(world: World, node: WorldNode, monkeypatch: pytest.MonkeyPatch, corrupt_key: bytes) -> None:
    """Gives `node` a corrupt record that the command with this key needs."""
    run = node.machine.run

    def fails(now_ms: int, runs: list[Any], body: list[memoryview], **_: Any) -> Any:
        commands = [args for each in runs if isinstance(each, Ops) for args in each.commands]
        if [b"ADD", corrupt_key] in commands:
            raise CommandHitCorruption(commands.index([b"ADD", corrupt_key]), Damaged(world.root, 7, "it is damaged"))
        return run(now_ms, runs, body)

    monkeypatch.setattr(node.machine, "run", fails)


def test_on_a_single_replica_only_the_command_that_needs_a_corrupt_record_fails(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make(1)
    leader = world.leader()
    world.settle(0.3)
    corrupted_for(world, leader, monkeypatch, b"bad")
    clients = [writes(world, leader, ids) for ids in ([b"1", b"2"], [b"3", b"bad", b"4"], [b"5"])]
    plain = writes(world, leader, [b"6"], plain=True)
    world.settle(0.3)
    assert leader.machine.ops == [b"1", b"2", b"3", b"4", b"5", b"6"]
    assert "it is damaged" in str(clients[1].answers.pop(1))
    assert [client.answers for client in clients] == [{0: 1, 1: 2}, {0: 3, 2: 4}, {0: 5}]
    assert outcome(plain) == "applied"
    idle(world)


def test_a_bug_in_a_read_fails_only_that_read(make: Callable[..., World], monkeypatch: pytest.MonkeyPatch) -> None:
    world = make(3)
    leader = world.leader()
    other = next(node for node in world.nodes.values() if node is not leader)

    def faulty(_args: list[bytes]) -> None:
        raise AssertionError("a fault of ours")

    monkeypatch.setattr(leader.machine, "read", faulty)
    clients = [reads(leader), reads(other)]
    world.settle(0.3)
    assert [str(client.answers[0]) for client in clients] == [errors.internal().text] * 2
    assert world.leader() is leader


def test_a_command_that_hits_corruption_is_executed_by_the_next_leader(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    corrupted_for(world, leader, monkeypatch, b"bad")
    clients = [writes(world, node, [node.name.encode(), b"bad"]) for node in world.nodes.values()]
    world.run(0.1)
    late = writes(world, leader, [b"late"])
    world.run(0.1)
    assert not any(client.ended for client in (*clients, late))
    leader.group.transfer(world.followers()[0].name)  # as `Replica` does
    world.settle(1.5)
    assert {outcome(client) for client in (*clients, late)} == {"applied"}
    assert sorted(leader.machine.ops) == sorted([b"a", b"b", b"c", b"bad", b"bad", b"bad", b"late"])
    idle(world)


def test_versions_of_watched_keys_end_with_the_leadership(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    watch(leader, b"k")
    leader.group.transfer(world.followers()[0].name)
    world.run_until(lambda: not leader.group.leader)
    world.run(0.1)
    assert leader.machine.watches.watch_versions == {}


def test_writes_on_other_nodes_reach_the_leader_in_order_and_are_answered(make: Callable[..., World]) -> None:
    world = make(seed=8)
    world.leader()
    world.settle(0.3)
    clients = []
    for n in range(60):
        clients += [writes(world, node, [node.name.encode() + b"%d" % n]) for node in world.followers()]
        world.run(0.001)
    world.settle(0.5)
    assert {outcome(client) for client in clients} == {"applied"}
    for name in (b"b", b"c"):
        own = [op for op in world.leader().machine.ops if op.startswith(name)]
        assert own == [name + b"%d" % n for n in range(60)]
    idle(world)


def test_the_local_log_shows_that_a_forwarded_batch_was_applied_when_the_leader_dies(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    follower = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARDED
    client = writes(world, follower, [b"x"])
    world.run_until(lambda: leader.machine.ops == [b"x"])
    leader.crash()
    world.settle(1.9)
    assert client.answers == {0: 1}
    assert follower.machine.ops == [b"x"]
    idle_nodes = [node for node in world.nodes.values() if node.up]
    assert all(node.handle.pending_bytes == 0 for node in idle_nodes)


@pytest.mark.parametrize("first", ["the log", "the link"])
def test_replies_too_large_for_the_log_are_lost_with_the_link_to_the_leader(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    monkeypatch.setattr("respkv.shard.protocol.entry.REPLIES_BYTES_MAX", 1)
    world = make()
    leader = world.leader()
    world.settle(0.3)
    follower = world.followers()[0]
    heard = writes(world, follower, [b"heard"])
    world.settle(0.3)
    assert heard.answers == {0: 1}, "the leader's answer has them"
    held = {FORWARDED} if first == "the log" else {FORWARDED, APPEND}
    world.intercept = lambda source, target, message: message[0] not in held or target != follower.name
    client = writes(world, follower, [b"x"])
    world.run_until(lambda: leader.machine.ops == [b"heard", b"x"])
    if first == "the log":
        world.run_until(lambda: follower.machine.ops == [b"heard", b"x"])
    assert client.ended == 0
    world.relink(leader.name, follower.name)
    world.intercept = lambda source, target, message: True
    world.run_until(lambda: follower.machine.ops == [b"heard", b"x"])
    assert outcome(client) == "TIMEOUT"
    idle(world)


def test_a_batch_lost_with_its_leader_is_retried_only_by_its_origin(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    follower = world.followers()[0]
    world.intercept = lambda source, target, message: not (message[0] == APPEND and message[7])
    client = writes(world, follower, [b"x"])
    world.run(0.05)
    assert leader.group.log[-1][0][0] == 0, "the leader has it in its log"
    leader.crash()
    world.intercept = lambda source, target, message: True
    world.run(1.0)
    leader.start()
    world.settle(2)
    assert outcome(client) == "applied"
    assert all(node.machine.ops == [b"x"] for node in world.nodes.values())
    idle(world)


def test_a_batch_forwarded_to_a_leader_that_steps_down_before_it_proposes_is_applied_once(
    make: Callable[..., World],
) -> None:
    world = make()
    old = world.leader()
    world.settle(0.3)
    other = world.followers()[0]
    other.handle.timeout_s = 10.0

    def deaf(source: str, target: str, message: Any) -> bool:
        return not (old.group.term == 1 and old.name in {source, target} and message[0] in {ACK, APPEND})

    world.intercept = deaf
    for n in range(2):  # fills the pipeline
        writes(world, old, [b"own %d" % n], plain=True)
        world.run(0.01)
    client = writes(world, other, [b"x"])
    world.run(0.05)
    assert len(old.handle.inflight.queue) == 1
    world.settle(4)
    assert outcome(client) == "applied"
    assert all(node.machine.ops.count(b"x") == 1 for node in world.nodes.values())
    idle(world)


def test_batches_keep_their_order_across_a_leader_change(make: Callable[..., World]) -> None:
    for seed in range(5):
        world = make(seed=seed)
        world.timeout_s = 5.0
        for node in world.nodes.values():
            node.handle.timeout_s = 5.0
        leader = world.leader()
        world.settle(0.3)
        origin = world.followers()[1]
        clients = []
        for n in range(40):
            clients.append(writes(world, origin, [b"%02d" % n]))
            world.run(0.004)
            if n == 15:
                leader.group.transfer(world.followers()[0].name)
            if n == 25:
                leader.crash()
        world.settle(3)
        assert {outcome(client) for client in clients} == {"applied"}
        assert origin.machine.ops == [b"%02d" % n for n in range(40)]


def test_batches_keep_their_order_across_a_failed_leadership_transfer(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != TIMEOUT_NOW
    leader.group.transfer("c")
    clients = []
    for n in range(80):
        clients.append(writes(world, origin, [b"%02d" % n]))
        world.run(0.01)
    world.settle(1)
    assert leader.group.leader
    assert origin.machine.ops == [b"%02d" % n for n in range(80)]
    assert {outcome(client) for client in clients} == {"applied"}


def test_a_batch_lost_with_its_link_is_never_applied_after_a_later_one(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARD
    first = writes(world, origin, [b"first"])
    world.run(0.02)
    world.relink(leader.name, origin.name)
    world.intercept = lambda source, target, message: True
    second = writes(world, origin, [b"second"])
    world.run(0.3)
    leader.group.transfer("c" if origin.name == "b" else "b")
    world.settle(4)
    assert outcome(second) == "applied"
    assert origin.machine.ops in ([b"second"], [b"first", b"second"])
    if origin.machine.ops == [b"second"]:
        assert outcome(first) in {"CLUSTERDOWN", "TIMEOUT"}


def test_a_smaller_batch_does_not_wait_for_one_lost_with_its_link(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARD
    writes(world, origin, [b"%d" % n for n in range(20)])
    world.run(0.02)
    world.relink(leader.name, origin.name)
    world.intercept = lambda source, target, message: True
    behind = writes(world, origin, [b"behind"])
    world.run(0.1)
    assert outcome(behind) == "applied"


def test_a_batch_lost_with_its_link_is_not_retried_after_a_large_one_found_in_the_log(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARD
    first = writes(world, origin, [b"first"])
    world.run(0.02)
    world.relink(leader.name, origin.name)
    world.intercept = lambda source, target, message: message[0] != FORWARDED
    second = Client(origin.name, [b"second"], first)
    origin.handle.batcher.join(second)
    origin.handle.batcher.put(0, b"second", b"v" * LARGE_BYTES)
    world.run_until(lambda: second.ended == 1)
    world.intercept = lambda source, target, message: True
    leader.group.transfer("c" if origin.name == "b" else "b")
    world.settle(4)
    assert origin.machine.ops == [b"second"]
    assert (outcome(first), outcome(second)) == ("CLUSTERDOWN", "applied")
    idle(world)


def test_a_large_batch_lost_with_its_link_is_not_retried_after_one_that_timed_out(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] not in {FORWARD, FORWARD_LARGE}
    first = Client(origin.name, [b"first"])
    origin.handle.batcher.join(first)
    origin.handle.batcher.put(0, b"first", b"v" * (30 << 20))  # a larger batch has a later deadline
    world.run(0.02)
    world.relink(leader.name, origin.name)
    held = {FORWARDED, APPEND}  # so that it is not found in the log, either
    world.intercept = lambda source, target, message: message[0] not in held or target != origin.name
    second = writes(world, origin, [b"second"], behind=first)
    world.run_until(lambda: second.ended == 1)
    assert outcome(second) == "TIMEOUT"
    assert first.ended == 0
    assert leader.machine.ops == [b"second"]
    world.intercept = lambda source, target, message: True
    leader.group.transfer("c" if origin.name == "b" else "b")
    world.settle(8)
    assert origin.machine.ops == [b"second"]
    assert outcome(first) == "CLUSTERDOWN"


def test_batches_lost_with_their_link_do_not_block_later_ones(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARD
    for number in range(IN_FLIGHT_MAX):
        writes(world, origin, [b"%d" % number] * 2**number)
        world.run(0.004)
    assert len(origin.handle.inflight.forwards) == IN_FLIGHT_MAX
    world.relink(leader.name, origin.name)
    world.intercept = lambda source, target, message: True
    behind = writes(world, origin, [b"behind"])
    world.run(0.1)
    assert outcome(behind) == "applied"


def test_a_batch_lost_with_its_leader_is_still_retried_after_a_later_one_was_refused(
    make: Callable[..., World],
) -> None:
    """The leader restarts before anyone notices, and refuses the next batch that is sent to it as the leader."""
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARD
    first = writes(world, origin, [b"first"])
    world.run(0.02)
    leader.crash()
    leader.start()
    world.intercept = lambda source, target, message: True
    second = writes(world, origin, [b"second"])
    world.run(0.02)
    assert origin.group.leader_id == leader.name, "the origin has not noticed yet"
    assert first.ended == second.ended == 0
    world.settle(3)
    assert [outcome(first), outcome(second)] == ["applied", "applied"]
    assert all(node.machine.ops == [b"first", b"second"] for node in world.nodes.values())
    idle(world)


@pytest.mark.parametrize("failure", ["killed", "killed twice", "hanging"])
def test_scripts_are_retried_after_one_leader_crash_but_not_after_a_hang(
    make: Callable[..., World], failure: str
) -> None:
    world = make(5)
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    origin.handle.timeout_s = 5.0
    world.intercept = lambda source, target, message: message[0] != FORWARD
    client = Client(origin.name, [b"before", b"script", b"behind"])
    for token, name in enumerate((b"ADD", b"EVAL", b"ADD")):
        origin.handle.write(client, token, [name, client.ids[token]])
    world.run(0.02)
    if failure == "hanging":
        leader.pause(10)
    else:
        leader.crash()
    if failure == "killed twice":
        world.settle(1.5)
        assert world.leader() is not origin
        world.leader().crash()
    world.intercept = lambda source, target, message: True
    world.settle(3)
    is_run = failure == "killed"
    assert origin.machine.ops == [b"before", *[b"script"] * is_run, b"behind"]
    assert client.ended == 1
    assert str(client.answers[1]).startswith("CLUSTERDOWN") is not is_run


# --- deadlines ---


def test_without_a_leader_a_write_waits_and_then_fails_as_not_applied(make: Callable[..., World]) -> None:
    world = make()
    world.leader()
    world.settle(0.3)
    world.partition("a", "b", "c")
    world.run(2.0)
    clients = [writes(world, node, [b"x"], plain=plain) for node in world.nodes.values() for plain in (True, False)]
    world.run(1.0)
    assert all(client.ended == 0 for client in clients)
    world.run(1.5)
    assert {outcome(client) for client in clients} == {"CLUSTERDOWN"}
    world.heal()
    world.settle(2)
    assert world.leader().machine.ops == []
    idle(world)


def test_a_write_that_waits_for_a_leader_is_applied_when_there_is_one(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    leader.crash()
    world.run(0.05)
    clients = [writes(world, node, [node.name.encode()]) for node in world.nodes.values() if node.up]
    world.settle(1.9)
    assert {outcome(client) for client in clients} == {"applied"}


def test_a_proposal_without_a_majority_times_out_and_may_still_be_applied(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK or source == "x"
    client = writes(world, leader, [b"x"])
    plain = writes(world, leader, [b"y"], plain=True)
    world.run(0.05)
    world.isolate(leader.name)
    world.run(2.2)
    assert {outcome(client), outcome(plain)} == {"TIMEOUT"}
    world.intercept = lambda source, target, message: True
    world.heal()
    world.settle(2)
    assert all(node.machine.ops == [b"x", b"y"] for node in world.nodes.values()), "the followers had it"
    idle(world)


def test_a_forwarded_batch_without_a_response_times_out(make: Callable[..., World]) -> None:
    world = make()
    world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    world.intercept = lambda source, target, message: message[0] != FORWARD
    client = writes(world, origin, [b"x"])
    world.run(2.3)
    assert outcome(client) == "TIMEOUT"
    idle(world)


def test_a_leader_tracks_that_other_nodes_await_outcomes(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK
    writes(world, leader, [b"own"])
    world.run(0.02)
    assert not leader.handle.inflight.has_pending_responses
    client = writes(world, world.followers()[0], [b"f"])
    world.run(0.02)
    assert leader.handle.inflight.has_pending_responses
    world.intercept = lambda source, target, message: True
    world.run_until(lambda: client.ended == 1)
    assert not leader.handle.inflight.has_pending_responses


@pytest.mark.parametrize("resource", ["disk", "files"])
def test_admission_control_on_the_leader_refuses_forwarded_writes(make: Callable[..., World], resource: Any) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    leader.handle.refuse(resource, Restriction(errors.misconf("no room"), Growth.FEW_BYTES))
    origin = world.followers()[0]
    client = writes(world, origin, [b"x"])
    world.settle(0.3)
    assert outcome(client) == "MISCONF"
    assert origin.machine.ops == []
    idle(world)


def test_a_nearly_full_leader_refuses_additions_and_admits_the_rest_of_the_batch(
    make: Callable[..., World],
) -> None:
    """Admitted commands keep their order, in one message or many, whether sent together or one after the other."""
    world = make()
    leader = world.leader()
    world.settle(0.3)
    leader.handle.refuse("disk", Restriction(errors.misconf("no room"), Growth.ADDS))
    origin = world.followers()[0]
    adds, removes = [], []
    for n in range(20):  # "ADD" is not a client command, so it has the small growth of internal removals
        adds.append(writes(world, origin, [b"put %d" % n], plain=True))
        removes.append(writes(world, origin, [b"%d" % n]))
        if n:  # the first refusal arrives before any later batch is sent
            world.run(0.0005)
        else:
            world.settle(0.3)
    world.settle(0.5)
    assert {outcome(client) for client in adds} == {"MISCONF"}
    assert {outcome(client) for client in removes} == {"applied"}
    assert origin.machine.ops == [b"%d" % n for n in range(20)]
    idle(world)
    leader.handle.refuse("disk", None)
    client = writes(world, origin, [b"after"], plain=True)
    world.settle(0.3)
    assert outcome(client) == "applied"


# --- snapshots ---


def test_a_snapshot_ends_in_flight_batches_with_an_unknown_outcome(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK
    own = writes(world, leader, [b"own"])
    world.run(0.02)
    world.isolate(leader.name)
    world.intercept = lambda source, target, message: True
    world.run_until(lambda: any(node.group.readable for node in world.nodes.values() if node is not leader))
    new = next(node for node in world.leaders_now() if node is not leader)
    for n in range(20):
        writes(world, new, [b"%d" % n])
        world.run(0.01)
    new.group.log.trim(new.group.applied)
    queued = writes(world, leader, [b"queued"])
    world.heal()
    world.run(0.3)
    if new.group.needs_snapshot:
        world.supply_snapshots()
    world.settle(2.5)
    assert outcome(own) in {"TIMEOUT", "applied"}
    assert outcome(queued) == "applied"
    assert leader.machine.ops == new.machine.ops
    idle(world)


def test_a_snapshot_ends_local_proposals_while_forwarded_batches_await_the_leader(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    held: list[tuple[str, str, Any]] = []
    world.intercept = lambda source, target, message: message[0] != ACK and not _hold(held, source, target, message)
    follower = world.followers()[0]
    forwarded, proposed = writes(world, follower, [b"f"]), writes(world, leader, [b"p"])
    world.run(0.02)
    follower.handle.installed()
    assert forwarded.ended == 0
    world.intercept = lambda source, target, message: True
    world.run(0.02)
    for source, target, message in held:
        world.nodes[target].handle.receive(source, message)
    world.settle(0.3)
    assert (outcome(forwarded), outcome(proposed)) == ("applied", "applied")
    own = writes(world, leader, [b"own"])
    world.run(0.0001)
    leader.handle.installed()
    assert outcome(own) == "TIMEOUT"
    world.settle(3)
    idle(world)


def test_a_leader_that_lost_its_state_does_not_respond_to_forwarding_replicas(
    make: Callable[..., World],
) -> None:
    """Those nodes find the outcome in their own logs, as after a leader crash, so their clients see no error."""
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != ACK
    forwarded, own = writes(world, world.followers()[0], [b"f"]), writes(world, leader, [b"own"])
    world.run(0.02)
    assert leader.handle.inflight.proposals
    leader.handle.installed()
    assert outcome(own) == "TIMEOUT"
    assert forwarded.ended == 0
    world.intercept = lambda source, target, message: True
    world.settle(0.5)
    assert outcome(forwarded) == "applied"
    idle(world)


@pytest.mark.parametrize("first", ["the snapshot", "the link"])
def test_a_forwarded_batch_fails_immediately_when_no_node_can_know_its_outcome(
    make: Callable[..., World], first: str
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] not in {FORWARDED, APPEND}
    follower = world.followers()[0]
    client = writes(world, follower, [b"f"])
    world.run(0.02)
    steps = [follower.handle.installed, lambda: follower.handle.link_lost(leader.name)]
    for step in steps if first == "the snapshot" else reversed(steps):
        assert client.ended == 0
        step()
    assert outcome(client) == "TIMEOUT"
    world.intercept = lambda source, target, message: True
    world.settle(3)
    idle(world)


def test_a_forwarded_batch_that_a_snapshot_may_contain_is_not_retried_in_a_later_term(
    make: Callable[..., World],
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    world.intercept = lambda source, target, message: message[0] != FORWARDED
    follower = world.followers()[0]
    client = writes(world, follower, [b"f"])
    world.run_until(lambda: leader.machine.ops == [b"f"] and follower.handle.inflight.forwards)
    follower.handle.installed()
    follower.handle.inflight.resolve_older(leader.group.term + 1)
    assert outcome(client) == "TIMEOUT"
    assert not follower.handle.inflight.queue
    world.intercept = lambda source, target, message: True
    world.settle(3)
    assert leader.machine.ops == [b"f"]
    idle(world)


def _hold(held: list[tuple[str, str, Any]], source: str, target: str, message: Any) -> bool:
    if message[0] == FORWARDED:
        held.append((source, target, message))
    return message[0] == FORWARDED


@pytest.mark.parametrize("leads", [True, False])
def test_a_second_batch_is_in_flight_only_if_it_is_as_large_as_the_first(
    make: Callable[..., World], leads: bool
) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    node = leader if leads else next(node for node in world.nodes.values() if node is not leader)
    handle = node.handle
    assert handle is not None

    def in_flight() -> int:
        handle.pump()
        return len(handle.inflight.proposals if leads else handle.inflight.forwards)

    clients = [writes(world, node, [b"%d" % n for n in range(8)], plain=leads)]
    assert in_flight() == 1
    clients.append(writes(world, node, [b"little"], plain=leads))
    assert in_flight() == 1
    clients.append(writes(world, node, [b"%d" % n for n in range(8, 16)], plain=leads))
    assert in_flight() == 2
    clients.append(writes(world, node, [b"after all"], plain=leads))
    world.settle(0.3)
    assert {outcome(client) for client in clients} == {"applied"}
    idle(world)
