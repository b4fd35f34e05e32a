"""Requests that race with a handover, without a gate. Nodes a, b and c lead shards 0, 1 and 2."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.keyspace.slots import SlotRecord, encode_slot_record
from respkv.keyspace.system import SLOT_RECORD_KEY, TYPE, USERS, SystemRecord
from respkv.keyspace.values import ReadNeedsLog
from respkv.reply import NULL_ARRAY, OK, RespError
from respkv.shard.cross_shard.participant import Participant
from respkv.shard.handle import ShardHandle
from respkv.shard.migration.mover import Phase
from respkv.shard.pipeline.batcher import Caller, ClientBatch, finish
from respkv.shard.protocol.cross_shard import CROSS_OP, OUTCOME_OP, shard_unavailable
from respkv.shard.protocol.large_values import LARGE_BYTES
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.operations import system_op
from respkv.shard.protocol.runs import Ops
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.machine import Machine
from respkv.shard.state.script_calls import NoServer
from respkv.storage.batch import Batch
from tests.support.shard_world import STEPS_PER_TICK, ShardWorld, shard_world

A = frozenset((slot_of(b"a"),))
EPOCH = 10
OUTDATED = outdated_routing()


class Client(Caller):
    """Submits one request. `replies` gets its outcome, which for a plain SET is OK or an error."""

    def __init__(self, handle: ShardHandle, name: str = "") -> None:
        super().__init__()
        self.replies: list[Any] = []
        self._handle, self._name, self._reply = handle, name or self, OK

    @property
    def client(self) -> Any:
        return self._name

    def put(self, token: int, value: Any) -> None:
        self._reply = value

    def fail(self, ok: bytes, error: RespError) -> None:
        self._reply = error

    def done(self) -> None:
        self.replies.append(self._reply)

    def write(self, args: list[bytes]) -> list[Any]:
        self._handle.write(self, 0, args)
        return self.replies

    def set(self, key: bytes, value: bytes) -> list[Any]:
        self._handle.batcher.join(self)
        self._handle.batcher.put(slot_of(key), key, value)
        return self.replies

    def read(self, args: list[bytes]) -> list[Any]:
        self.pending += 1
        self._handle.read(self, 0, args)
        finish(self)
        return self.replies


REQUESTS = {
    "command": lambda client: client.write([b"APPEND", b"a", b"!"]),
    "plain SET": lambda client: client.set(b"a", b"new"),
    "large SET": lambda client: client.set(b"a", bytes(LARGE_BYTES)),
    "GET": lambda client: client.read([b"GET", b"a"]),
    "other read": lambda client: client.read([b"STRLEN", b"a"]),
}


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ShardWorld]:
    """The key `a` is ready to be handed over to shard 2. The source is shard 1, or the fixture's parameter."""
    source = getattr(request, "param", 1)
    with shard_world(tmp_path, size=3, owner=source) as world:
        world("SET a old")
        world.begin(source, 2, A)
        world.wait_for(Phase.READY)
        world.are_movers_running = False  # so that the source keeps its copy of the key
        yield world


def handle(world: ShardWorld, node: str, shard: int) -> ShardHandle:
    return world.nodes[node].handles[shard]


def hand_over(world: ShardWorld) -> None:
    """Completes the handover on all replicas, while no node adopts the new map."""
    assert world.move is not None
    outcome, shards = world.start_handover(), (world.move.source, world.move.target)
    world.until(lambda: all(handle(world, n, shard).state.slot_epoch == EPOCH for n in "abc" for shard in shards))
    assert world.until(lambda: outcome) == [None]


def results(world: ShardWorld, pending: dict[Any, list[Any]]) -> dict[Any, Any]:
    world.until(lambda: all(pending.values()))
    return {name: reply for name, (reply,) in pending.items()}


def stored(world: ShardWorld, shard: int) -> Any:
    return world.machine(shard).read([b"GET", b"a"])


@pytest.mark.parametrize("world", [0, 1], indirect=True)
@pytest.mark.parametrize("leader_has_map", [False, True])
def test_outdated_requests_are_refused(world: ShardWorld, leader_has_map: bool) -> None:
    source = world.move.source
    leader = world.leader(source).name
    hand_over(world)
    if leader_has_map:
        handle(world, leader, source).route(EPOCH)
    for node in "c" if leader_has_map else ("c", leader):
        for name, submit in REQUESTS.items():
            assert results(world, {name: submit(Client(handle(world, node, source)))}) == {name: OUTDATED}
    assert stored(world, source) == b"old"
    assert not any(handle(world, node, source).pending_bytes for node in "abc")


@pytest.mark.parametrize("node", "bc")
def test_requests_keep_their_epoch_when_the_node_adopts_the_map(world: ShardWorld, node: str) -> None:
    hand_over(world)
    local = handle(world, node, 1)
    pending = {name: submit(Client(local, "client")) for name, submit in REQUESTS.items()}
    world.nodes["b"].handles[1].route(EPOCH)
    local.route(EPOCH)
    pending["later read"] = Client(local, "other").read([b"GET", b"b"])
    pending["later write"] = Client(local, "client").write([b"INCR", b"b2"])
    assert results(world, pending) == {**dict.fromkeys(REQUESTS, OUTDATED), "later read": None, "later write": 1}
    assert stored(world, 1) == b"old"


def test_outdated_reads_stay_out_of_a_later_batch_of_their_client(world: ShardWorld) -> None:
    hand_over(world)
    sender = handle(world, "c", 1)
    pending = {"read": Client(sender, "client").read([b"GET", b"a"])}
    handle(world, "b", 1).route(EPOCH)
    sender.route(EPOCH)
    pending["write"] = Client(sender, "client").write([b"INCR", b"n"])
    pending["later read"] = Client(sender).read([b"GET", b"b"])
    assert results(world, pending) == {"read": OUTDATED, "write": 1, "later read": None}


def test_the_rest_of_a_batch_that_is_cut_keeps_its_epoch() -> None:
    client = Caller()
    batch = ClientBatch([Ops([[b"GET", b"a"]] * 2)], [(client, 0), (client, 1)], [client], b"", 0, 0, slot_epoch=EPOCH)
    assert batch.cut(1, 0).slot_epoch == EPOCH


@pytest.mark.parametrize("world", [0, 1], indirect=True)
def test_every_write_during_a_handover_reaches_the_target_or_is_refused(world: ShardWorld) -> None:
    source, pending = world.move.source, {}
    for number in range(40):
        if number == 8:
            outcome = world.start_handover()
        for node in "abc":
            key = b"{a}%b%d" % (node.encode(), number)
            pending[key] = Client(handle(world, node, source)).set(key, b"v")
        world.step()
    replies = results(world, pending)
    assert outcome == [None]
    assert set(replies.values()) == {OK, OUTDATED}
    world.adopt_map()
    assert {key: world([b"EXISTS", key]) for key in replies} == {key: replies[key] == OK for key in replies}


@pytest.mark.parametrize("world", [0], indirect=True)
def test_a_new_leader_applies_its_log_before_it_proposes_plain_sets(
    world: ShardWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Participant, "_ask", lambda *_: None)  # a queued outcome request would delay the SET too
    successor = world.nodes["b"]
    last_index = successor.groups[0].log.last_index
    world.start_handover()
    world.until(lambda: successor.groups[0].log.last_index > last_index)
    world.nodes["a"].close()
    world.nodes["a"] = Absent()
    world.messages.clear()
    for name in "bc":
        world.nodes[name].link_down("a")
    world.until(lambda: any(world.nodes[name].groups[0].leader for name in "bc"))
    leader = next(handle(world, name, 0) for name in "bc" if world.nodes[name].groups[0].leader)
    assert leader.state.slot_epoch == 0
    assert results(world, {"SET": Client(leader).set(b"a", b"new")}) == {"SET": OUTDATED}


class Absent:
    """Stands in for a node that is down."""

    is_up = False

    def receive(self, peer: str, message: Any) -> None: ...

    def step(self, number: int) -> None: ...

    def close(self) -> None: ...


def test_newer_requests_wait_until_the_leader_has_the_map(world: ShardWorld) -> None:
    hand_over(world)
    sender = handle(world, "a", 2)
    sender.route(EPOCH)
    pending = {
        "read": Client(sender).read([b"GET", b"a"]),
        "script": Client(sender).write([b"EVAL", b"return redis.call('INCR', '{a}n')", b"0"]),
        "plain SET": Client(sender).set(b"{a}k", b"v"),
    }
    world.step(2 * STEPS_PER_TICK)
    assert not any(pending.values())
    handle(world, "c", 2).route(EPOCH)
    assert results(world, pending) == {"read": b"old", "script": 1, "plain SET": OK}


def test_newer_requests_wait_until_the_replica_has_applied_the_handover(world: ShardWorld) -> None:
    for node in "abc":
        handle(world, node, 2).route(EPOCH)
    pending = {
        "local": Client(handle(world, "c", 2)).write([b"APPEND", b"{a}k", b"1"]),
        "forwarded": Client(handle(world, "a", 2)).read([b"GET", b"{a}absent"]),
    }
    world.step(STEPS_PER_TICK)
    assert not any(pending.values())
    hand_over(world)
    assert results(world, pending) == {"local": 1, "forwarded": None}


def test_a_request_that_waits_too_long_is_not_applied(world: ShardWorld) -> None:
    leader = handle(world, "b", 1)
    leader.timeout_s = 0.2
    leader.route(EPOCH)
    pending = {name: submit(Client(leader)) for name, submit in REQUESTS.items()}
    error = errors.cluster_down("the shard and the cluster map disagree about its slots")
    assert results(world, pending) == dict.fromkeys(REQUESTS, error)
    assert stored(world, 1) == b"old"


def test_immediate_reads_need_the_map_that_matches_the_replica(world: ShardWorld) -> None:
    leader, follower = handle(world, "b", 1), handle(world, "c", 1)

    def read_stale() -> Any:
        try:
            return follower.machine.read([b"GET", b"b"], stale=True)
        except ReadNeedsLog:
            return "refused"

    assert (leader.serves_reads, read_stale()) == (True, None)
    hand_over(world)
    assert (leader.serves_reads, read_stale()) == (False, "refused")
    assert leader.lease.lease_until < 0
    world.adopt_map()
    assert (leader.serves_reads, read_stale()) == (True, None)


def test_a_snapshot_that_replaces_the_record_disables_immediate_reads(world: ShardWorld) -> None:
    follower = handle(world, "c", 1)
    engine = follower.machine.engine
    batch = Batch(engine)
    batch.put(SLOT_RECORD_KEY, encode_slot_record(SlotRecord(epoch=EPOCH)), TYPE)
    engine.append(engine.applied + 1, 1, engine.clock_ms, batch.columns())
    follower.use(Machine(engine))
    with pytest.raises(ReadNeedsLog):
        follower.machine.read([b"GET", b"a"], stale=True)
    follower.route(EPOCH)
    assert follower.machine.read([b"GET", b"a"], stale=True) == b"old"


def internal_and_client_requests(sender: ShardHandle) -> dict[str, list[Any]]:
    return {
        "plain SET": Client(sender).set(b"b", b"v"),
        "users": Client(sender).write(system_op(USERS, 0, SystemRecord(1, b"users"))),
        "command": Client(sender).write([b"INCR", b"n"]),
        "outcome": Client(sender).write([OUTCOME_OP, b"1"]),
    }


@pytest.mark.parametrize("world", [0], indirect=True)
@pytest.mark.parametrize("node", "ab")
def test_internal_operations_in_an_outdated_batch_execute(world: ShardWorld, node: str) -> None:
    hand_over(world)
    replies = results(world, internal_and_client_requests(handle(world, node, 0)))
    assert replies == {"plain SET": OUTDATED, "users": 1, "command": OUTDATED, "outcome": None}
    assert world.machine(0).read([b"EXISTS", b"b", b"n"]) == 0


@pytest.mark.parametrize("world", [0], indirect=True)
def test_internal_operations_overtake_waiting_commands(world: ShardWorld) -> None:
    leader = handle(world, "a", 0)
    leader.route(EPOCH)
    pending = internal_and_client_requests(leader)
    internal = {name: pending.pop(name) for name in ("users", "outcome")}
    internal["forwarded"] = Client(handle(world, "b", 0)).write([OUTCOME_OP, b"1"])
    assert results(world, internal) == {"users": 1, "outcome": None, "forwarded": None}
    assert not any(pending.values())
    hand_over(world)
    assert results(world, pending) == {"plain SET": OK, "command": 1}


def test_a_withdrawal_waits_for_the_registration(world: ShardWorld) -> None:
    hand_over(world)
    sender, replies = handle(world, "a", 2), []
    sender.route(EPOCH)
    blocked = sender.blocked.block(None, 0, [b"BLPOP", b"{a}list", b"0"], replies.append)
    world.step(5)
    sender.blocked.give_up(blocked, NULL_ARRAY)
    world.step(STEPS_PER_TICK)
    assert replies == []
    world.adopt_map()
    assert world.until(lambda: replies) == [NULL_ARRAY]
    assert not world.machine(2).wait_queues.of_key


def test_a_client_that_registers_again_is_not_served_from_a_moved_key(world: ShardWorld) -> None:
    class Routing(NoServer):
        def has(self, keys: Sequence[bytes]) -> bool:
            return all(world.ownership.shard_of(key) == 1 for key in keys)

    world.machine(1).settings.script_server = Routing()
    blocked, moved, staying, leaving = handle(world, "a", 1).blocked, [], [], []
    blocked.block(None, 0, [b"BLPOP", b"{a}list", b"0"], moved.append)
    blocked.block(None, 0, [b"BLPOP", b"list", b"0"], staying.append)
    timed_out = blocked.block(None, 0, [b"BLPOP", b"{a}other", b"0"], leaving.append)
    world.until(lambda: timed_out.known >= 0)
    hand_over(world)
    blocked.give_up(timed_out, NULL_ARRAY)
    blocked.register_again()
    assert world.until(lambda: leaving) == [NULL_ARRAY]
    world.adopt_map()
    assert world.until(lambda: moved) == [OUTDATED]
    world("RPUSH list x")
    assert world.until(lambda: staying) == [[b"list", b"x"]]


def transaction(*command: bytes) -> list[bytes]:
    return exec_args([], [list(command)], CROSS_OP)


def test_a_participant_refuses_a_round_that_was_routed_by_the_old_map(world: ShardWorld) -> None:
    hand_over(world)
    assert world.on(0, transaction(b"MSET", b"a", b"new", b"b", b"new")) == shard_unavailable()
    assert stored(world, 1) == b"old"
    world.adopt_map()
    assert world("MSET a new b new") == OK
    assert stored(world, 1) == b"old"
    assert world("GET a") == b"new"


def test_a_round_keeps_the_epochs_of_the_map_that_routed_it(world: ShardWorld) -> None:
    class AdoptsMap(NoServer):
        def called(self, *_call: Any) -> None:
            handle(world, "a", 1).route(EPOCH)

    hand_over(world)
    world.machine(0).settings.script_server = AdoptsMap()
    script = b"redis.call('PING') return redis.call('SET', 'a', 'new')"
    assert world.on(0, transaction(b"EVAL", script, b"0")) == shard_unavailable()
    assert stored(world, 1) == b"old"


def test_a_handover_does_not_depend_on_the_epochs_of_the_coordinator(world: ShardWorld) -> None:
    world.are_movers_running = True
    assert world.try_handover() is None
    world.end()
    world.begin(2, 1, A)
    world.wait_for(Phase.READY)
    for shard in (1, 2):
        handle(world, "a", shard).route(0)
    assert world.try_handover() is None
    assert world("GET a") == b"old"
