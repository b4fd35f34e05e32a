"""Directed scenarios in which one rule of `docs/migration-design.md` matters.

They use the cluster of `tests.sim.directed_cross_shard`: shards 0, 1 and 2 are on the nodes `a`, `b` and `c`, and `d`
has no replica. In commands, the hash tags `{m}` and `{s}` stand for two slots of shard 1, of which `m` usually moves
and `s` stays. `{z}` is a slot of shard 0, and `{t}` one of shard 2.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import hiredis
from msgspec.structs import replace

from respkv.cluster import planner
from respkv.cluster.map import Change, ClusterMap, Transfer
from respkv.cluster.messages import MAP
from respkv.cluster.planner import Decision, Plan, Request
from respkv.raft.messages import PREVOTE
from respkv.server.membership import reports
from respkv.server.migration.messages import GateDrained, OpenGate
from respkv.shard.cross_shard.messages import Outcome
from respkv.shard.pipeline.batcher import SingleCaller
from respkv.shard.protocol.migration import SLOTS_OP, STAGE_OP, FinishDrop, decode_request
from respkv.shard.protocol.operations import SWEEP_OP
from tests.sim import directed, directed_cross_shard
from tests.sim.clients import Transport, encoded
from tests.sim.directed_cross_shard import STEP_S, Controls
from tests.sim.invariants import Broken
from tests.sim.linearizable import Operation
from tests.sim.node import SimNode
from tests.sim.seams import few_slots
from tests.sim.world import World

SCENARIO: dict[str, Any] = directed_cross_shard.SCENARIO | {"migrates": True, "page_items": 4, "timeout_ms": 1000}
GATE_TIMEOUT_S = 1.4  # by then, a gate has opened by itself
_SHARD_OF_TAG = {"z": 0, "m": 1, "s": 1, "t": 2}
_FIELDS = " ".join(f"{field} 0" for field in "abcdefghijkl")


class Migrations(Controls):
    """The controls of a script that moves single slots.

    Attributes:
        requests: the shard and arguments of every request that the migrations have submitted so far.
        is_delayed: selects, by receiver and content, the messages that arrive only when the script has ended.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.requests: list[tuple[int, list[bytes]]] = []
        self.is_delayed: Callable[[str, Any], bool] = lambda _target, _message: False
        self._withheld: list[tuple[str, str, Any]] = []
        self._slots: dict[str, int] = {}
        self._tags: dict[str, str] = {}
        for name, shard in _SHARD_OF_TAG.items():
            for tag in (f"{name}{number}" for number in itertools.count()):
                slot = few_slots(tag.encode())
                if world.topology.slots[slot] == shard and slot not in self._slots.values():
                    self._slots[name], self._tags[name] = slot, tag
                    break

    def wait(self, condition: Callable[[], object], what: str) -> None:
        self.world.run_until(lambda: bool(condition()), directed.WAIT_S, what)

    # -- clients

    def _expand(self, command: str) -> str:
        return command.format_map({name: f"{{{tag}}}" for name, tag in self._tags.items()})

    def send(self, through: str, *commands: str) -> Operation:
        return super().send(through, *map(self._expand, commands))

    def connect(self, through: str, *, cluster_view: bool = False) -> Callable[[str], Any]:
        """Returns a function that executes commands on one connection, without recording them in the history."""
        world, node, reader = self.world, self.world.nodes[through], hiredis.Reader()
        connection = node.server.connect(cluster_view=cluster_view)
        world.act(node, partial(connection.connection_made, Transport(reader.feed)))  # type: ignore[arg-type]

        def execute(command: str) -> Any:
            world.at(
                world.now, node, partial(connection.data_received, encoded(self._expand(command).encode().split()))
            )
            self.wait(reader.has_data, f"{command} is answered")
            return reader.gets()

        return execute

    # -- migrations

    def submit(self, request: Request) -> None:
        node = self.world.nodes["a"]
        self.world.at(self.world.now, node, lambda: node.server.changes.submit(request, lambda _outcome: None))

    def copy(self, tag: str = "m", target: int = 2) -> None:
        """Starts to move a slot, and waits until its keys are staged. The handover waits for `allow_handover`."""
        slot = self._slots[tag]

        def request(current: ClusterMap, _view: object) -> Decision:
            topology, placement = current.topology, current.placement
            transfer = Transfer(topology.slots[slot], target, ((slot, slot),))
            change = Change(title="move a slot", previous=placement, goal=placement, transfers=(transfer,))
            changed = replace(current, topology=replace(topology, epoch=topology.epoch + 1), change=change)
            return Decision(Plan(title=change.title, lines=()), changed)

        self.world.delays_handover = True
        self.submit(request)
        self.catch_up()

    def catch_up(self) -> None:
        """Waits until the target has staged all writes so far."""

        def is_copied() -> bool:
            migration = self.world.cluster_map.copying
            source = migration and self.world.leader_of(migration.source)
            copy: Any = source.machine.migration.copy if source else None
            return copy is not None and copy.is_ready and not copy.has_changes

        self.wait(is_copied, "the slot is copied")
        self.world.run(STEP_S)

    def allow_handover(self) -> None:
        self.world.delays_handover = False

    def hand_over(self) -> None:
        self.allow_handover()
        self.wait(lambda: self.world.cluster_map.copying is None, "the slot is handed over")

    def finish(self) -> None:
        self.allow_handover()
        self.wait(lambda: self.world.cluster_map.change is None, "the change has ended")
        self.world.run(2 * STEP_S)

    def move(self, tag: str = "m", target: int = 2) -> None:
        self.copy(tag, target)
        self.finish()

    def cancel(self) -> None:
        self.submit(partial(planner.cancel, rolls_back=False))
        self.wait(lambda: self.world.cluster_map.change is None, "the change is cancelled")

    def run_until_step(self, step: str, then: Callable[[], object] = lambda: None) -> None:
        """Allows the handover, calls `then` right after a node has taken `step`, and returns shortly afterwards."""
        awaited = [step]

        def on_step(_node: SimNode, kind: str) -> None:
            if kind in awaited:
                awaited.clear()
                then()

        self.world.migration_step = on_step
        self.allow_handover()
        self.wait(lambda: not awaited, step)

    # -- faults

    def record_requests(self) -> None:
        """Starts to fill `requests`."""

        def write(original: Any, shard: int, caller: Any, token: int, args: list[bytes]) -> None:
            if args[0] in (STAGE_OP, SLOTS_OP, SWEEP_OP):
                self.requests.append((shard, args))
            original(caller, token, args)

        for node in self.world.up():
            for handle in node.core.handles:
                handle.write = partial(write, handle.write, handle.shard)  # type: ignore[assignment]

    def repeat(self, shard: int, args: list[bytes]) -> None:
        """Submits an earlier request again, as if a deposed leader's copy of it had been delayed."""
        leader = self.world.leader_of(shard)
        assert leader is not None
        caller = SingleCaller(None, lambda _reply: None, lambda _error: None)
        self.world.at(self.world.now, leader.host, partial(leader.host.core.handles[shard].write, caller, 0, args))

    def disconnect_from_coordinator(self, name: str) -> None:
        """Makes a node miss the gate."""
        self.world.network.cut_off("a", name, notice=True)

    def withhold_maps(self, names: str) -> None:
        """Delays the messages from which these nodes could learn a new map."""
        self.is_delayed = lambda target, message: target in names and message[0] == MAP

    def _passes(self, source: str, target: str, message: Any) -> bool:
        if self.is_delayed(target, message):
            self._withheld.append((source, target, message))
            return False
        return super()._passes(source, target, message)

    def heal(self) -> None:
        world = self.world
        self.withhold_maps("")
        withheld, self._withheld = self._withheld, []
        for source, target, message in withheld:
            world.at(world.now, world.nodes[target], partial(world.nodes[target].deliver, source, message))
        self.release_all()
        self.world.network.heal()


def script(function: Callable[[Migrations], None]) -> Callable[[directed.Stage], None]:
    @wraps(function)
    def run(stage: directed.Stage) -> None:
        controls = Migrations(stage.world)
        function(controls)
        controls.allow_handover()
        controls.heal()

    return directed.script(run)


# -- copying


@script
def writes_during_the_copy(controls: Migrations) -> None:
    """A staged key is listed and rewritten."""
    controls.call("d", "SET s{m} 0")
    controls.copy()
    controls.call("d", "KEYS s{m}*", "SET s{m} 1")
    controls.catch_up()


@script
def source_restarts(controls: Migrations) -> None:
    """A staged key is deleted between two attempts."""
    source = controls.world.nodes["b"]
    controls.call("d", "MSET s1{m} 0 s2{m} 0")
    controls.copy()
    controls.hold("bc")
    controls.call("d", "DEL s1{m}")
    source.kill()
    controls.drop_held("bc")
    source.start()


@script
def flush_of_the_source(controls: Migrations) -> None:
    """In the cluster view, FLUSHALL empties only the shards that the node leads."""
    execute = controls.connect("d")
    execute("SET s{m} 0")
    controls.copy()
    controls.connect("b", cluster_view=True)("FLUSHALL")
    controls.finish()
    if execute("GET s{m}") is not None:
        raise Broken("a flushed key has reappeared")


@script
def flush_of_the_target(controls: Migrations) -> None:
    controls.call("d", "SET s{m} 0")
    controls.copy()
    controls.connect("c", cluster_view=True)("FLUSHALL")


@script
def collection_leaves_and_returns(controls: Migrations) -> None:
    """For one garbage collection round of the target, the staged pages have no root."""
    controls.call("d", f"HSET h{{m}} {_FIELDS}")
    controls.copy()
    controls.call("d", "RENAME h{m} h{s}")
    controls.world.run(2.2)
    controls.call("d", "RENAME h{s} h{m}")


# -- delayed requests


@script
def delayed_part(controls: Migrations) -> None:
    controls.record_requests()
    controls.call("d", "SET s{m} 0")
    controls.copy()
    parts = [(shard, args) for shard, args in controls.requests if args[0] == STAGE_OP]
    controls.call("d", "SET s{m} 1")
    controls.catch_up()
    for part in parts:
        controls.repeat(*part)
    controls.world.run(STEP_S)


@script
def requests_of_ended_migrations(controls: Migrations) -> None:
    """A migration is cancelled and then repeated. Afterwards, every request of both arrives once more."""
    controls.record_requests()
    controls.call("d", "SET s{m} 0", f"HSET h{{m}} {_FIELDS}")
    controls.copy()
    controls.cancel()
    controls.move()
    controls.call("d", "SET s{m} 1")
    for request in list(controls.requests):
        controls.repeat(*request)
        controls.world.run(0.01)


@script
def delayed_end_of_a_drop(controls: Migrations) -> None:
    """Shard 2 has dropped the keys of a cancelled migration. The last request returns as it hands over a slot."""
    controls.record_requests()
    controls.call("d", "MSET s{m} 0 s{t} 0")
    controls.copy()
    controls.cancel()
    (end,) = [
        args for _, args in controls.requests if args[0] == SLOTS_OP and type(decode_request(args[1])) is FinishDrop
    ]
    controls.copy("t", 1)
    controls.run_until_step("handover proposed", partial(controls.repeat, 2, end))


# -- the handover


@script
def cancellation_before_the_handover(controls: Migrations) -> None:
    """The handover is requested while the cancellation is being synced."""
    controls.call("d", "SET s{m} 0")
    controls.copy()
    controls.withhold_maps("bc")
    controls.hold("da", GateDrained)
    controls.run_until_step("gate closed")
    controls.slow_disk("a", 0.2)
    controls.submit(partial(planner.cancel, rolls_back=False))
    controls.world.run(STEP_S)
    controls.release("da")
    controls.repair_disk("a")
    controls.world.run(0.5)


@script
def write_during_a_slow_handover(controls: Migrations) -> None:
    """Shard 0 is the source, and the gate times out while it syncs the handover."""
    controls.copy("z")
    controls.run_until_step("acquire proposed", partial(controls.slow_disk, "a", GATE_TIMEOUT_S + 0.2))
    controls.world.run(GATE_TIMEOUT_S)
    controls.repair_disk("a")
    controls.begin("a", "SET s{z} 1")


@script
def source_stays_prepared(controls: Migrations) -> None:
    """The target accepts a write while the source has heard neither the outcome nor the new map."""
    controls.call("d", "SET s{m} 0")
    controls.copy()
    controls.withhold_maps("b")
    controls.hold("ab", Outcome)
    controls.hand_over()
    controls.call("c", "SET s{m} 1")
    controls.send("b", "GET s{m}")
    controls.world.run(GATE_TIMEOUT_S)


@script
def source_clock_is_ahead(controls: Migrations) -> None:
    source = controls.world.nodes["b"]
    source.kill()
    source.wall_offset_s += 0.9
    source.start()
    controls.call("d", "SET e{m} 0 EX 100")
    controls.copy()
    execute = controls.connect("a")
    before_ms = execute("PTTL e{m}")
    controls.hand_over()
    if (after_ms := execute("PTTL e{m}")) > before_ms:
        raise Broken(f"a key's time to live has grown from {before_ms} ms to {after_ms} ms")


@script
def watched_key_leaves_and_returns(controls: Migrations) -> None:
    """The key is created and deleted while another shard owns it."""
    execute = controls.connect("d")
    execute("WATCH s{m}")
    controls.move()
    controls.call("c", "SET s{m} 1", "DEL s{m}")
    controls.move(target=1)
    if [execute(command) for command in ("MULTI", "GET s{m}", "EXEC")][-1] is not None:
        raise Broken("EXEC succeeds although its watched key was written")


@script
def target_loses_power(controls: Migrations) -> None:
    """The keys fill many parts, so that a power failure is unlikely to spare all unsynced ones."""
    target = controls.world.nodes["c"]
    controls.call("d", *(f"SET s{number}{{m}} {'v' * 200}" for number in range(40)))
    controls.copy()
    controls.run_until_step("handover proposed", lambda: target.kill(power=True))
    target.start()


# -- routing


@script
def outdated_requests(controls: Migrations) -> None:
    """Node `d` misses the gate, and its requests reach the source after the keys are dropped."""
    controls.call("d", "MSET s1{m} 0 s2{m} 0")
    controls.copy()
    controls.call("d", "SET s1{m} 1")
    controls.disconnect_from_coordinator("d")
    controls.hold("db")
    controls.withhold_maps("d")
    controls.send("d", "GET s1{m}")
    controls.send("d", "SET s2{m} 1")
    controls.finish()
    controls.release("db")
    controls.world.run(STEP_S)


@script
def source_lacks_the_new_map(controls: Migrations) -> None:
    """The source has applied the handover, but its node still routes the slot to it when the gate times out."""
    controls.call("d", "MSET s1{m} 0 s2{m} 0")
    controls.copy()
    controls.withhold_maps("b")
    controls.hand_over()
    controls.world.run(GATE_TIMEOUT_S)
    controls.begin("b", "GET s1{m}")
    controls.begin("d", "SCRIPT_ONE_KEY - | GET s{s} | SET s2{m} 1")


def _kill_the_coordinator_during_the_handover(controls: Migrations) -> None:
    """Shard 0's followers `b` and `c` store the handover, but do not learn that it has committed."""
    controls.run_until_step("handover proposed", lambda: [controls.hold(link) for link in ("ba", "ca")])
    controls.world.run(STEP_S)
    controls.world.nodes["a"].kill()
    controls.drop_held("ba")
    controls.drop_held("ca")


def _fail_over_during_the_handover(controls: Migrations, tag: str, command: str) -> None:
    """Shard 0 has three replicas. Its next leader `c` gets `command` before it has applied the handover in its log.

    It cannot publish the new map either, because `b` does not report that it has synced it.
    """
    world = controls.world
    controls.call("a", "MSET s{t} 0 s{z} 0")
    controls.copy(tag, target=1)
    _kill_the_coordinator_during_the_handover(controls)
    controls.is_delayed = lambda _target, message: message[:2] == [PREVOTE, 0]
    world.run(GATE_TIMEOUT_S)
    for name in "bc":
        controls.slow_disk(name, 0.1)
    controls.is_delayed = lambda target, message: target == "c" and message[0] in (PREVOTE, *reports.SHAPES)
    unsent = [command]

    def on_elected(_node: SimNode) -> None:
        if unsent:
            controls.send("c", unsent.pop())

    world.elected = on_elected
    controls.wait(lambda: not unsent, "shard 0 has a new leader")
    world.run(1.0)


@script
def write_after_a_failover(controls: Migrations) -> None:
    _fail_over_during_the_handover(controls, "z", "SET s{z} 1")


@script
def transaction_after_a_failover(controls: Migrations) -> None:
    _fail_over_during_the_handover(controls, "t", "MSET s{t} 1 s{z} 1")


# -- the gate


def _expect_success(controls: Migrations, operation: Operation, seconds: float = directed.WAIT_S) -> None:
    controls.world.run_until(lambda: operation.completed < math.inf, seconds, "a command is answered")
    if operation.outcome != "applied":
        raise Broken(f"a client sees the handover: {operation}")


@script
def write_while_the_gate_is_closed(controls: Migrations) -> None:
    """The gate holds a write and an earlier leader's word to open arrives. The new map then releases the write."""
    world, node = controls.world, controls.world.nodes["d"]
    controls.copy()
    controls.run_until_step("release proposed", partial(controls.slow_disk, "a", 0.2))
    write = controls.begin("d", "SET s{m} 1")
    earlier_term = world.nodes["a"].replicas[0].group.term - 1
    world.at(world.now, node, partial(node.deliver, "a", OpenGate(0, earlier_term).wire()))
    controls.repair_disk("a")
    _expect_success(controls, write, 0.5)


@script
def write_in_flight_as_the_gate_closes(controls: Migrations) -> None:
    """The write delays the handover, and reaches the target only with it."""
    controls.copy()
    controls.hold("db")
    write = controls.send("d", "SET s{m} 1")
    controls.run_until_step("gate closed")
    controls.world.run(2 * STEP_S)
    controls.release("db")
    _expect_success(controls, write)


@script
def delayed_confirmation(controls: Migrations) -> None:
    """The coordinator reopens the gates without the confirmation of `d`, which arrives during the next closure."""
    world = controls.world
    controls.copy()
    controls.hold("da", GateDrained)
    controls.run_until_step("gate closed")
    _expect_success(controls, controls.send("d", "SET s{m} 0"), 0.6)
    world.run(0.5)
    controls.hold("db")
    write = controls.send("d", "SET s{m} 1")
    controls.run_until_step("gate closed")
    controls.release("da")
    world.run(2 * STEP_S)
    controls.release("db")
    _expect_success(controls, write)


@script
def coordinator_fails_with_the_gates_closed(controls: Migrations) -> None:
    controls.copy()
    controls.hold("da", GateDrained)
    controls.run_until_step("gate closed")
    controls.world.run(STEP_S)
    controls.world.nodes["a"].kill()
    controls.drop_held("da")
    _expect_success(controls, controls.send("b", "SET s{m} 1"), GATE_TIMEOUT_S + STEP_S)


@script
def failover_with_the_gates_closed(controls: Migrations) -> None:
    """Shard 0 has three replicas. Its next leader applies the handover, but lacks the report to publish the map."""
    world = controls.world
    controls.copy()
    _kill_the_coordinator_during_the_handover(controls)
    controls.is_delayed = lambda _target, message: message[0] in reports.SHAPES
    write = controls.send("b", "SET s{m} 1")
    controls.wait(lambda: world.leader_of(0), "shard 0 has a new leader")
    world.run(0.5)
    controls.heal()
    _expect_success(controls, write)


@script
def blocked_clients(controls: Migrations) -> None:
    """Clients of two nodes wait for a list that moves. One of the nodes misses the gate."""
    pops = [controls.begin(through, "BLPOP q{m} 0") for through in "cd"]
    controls.copy()
    controls.disconnect_from_coordinator("d")
    controls.finish()
    controls.call("c", "RPUSH q{m} one two")
    for pop in pops:
        _expect_success(controls, pop, 1.0)
