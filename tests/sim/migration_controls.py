"""The controls of the scripts in `tests.sim.directed_migration` and `tests.sim.directed_gate`.

They use the cluster of `tests.sim.directed_cross_shard`: shards 0, 1 and 2 are on the nodes `a`, `b` and `c`, and `d`
has no replica. `tests.sim.slot_moves` lists the hash tags. Usually `{g}` goes to another shard, and `{s}` stays.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from respkv.control.planning import planner
from respkv.control.planning.planner import Request
from respkv.peers.messages import MAP
from respkv.shard.protocol.migration import SLOTS_OP, STAGE_OP
from respkv.shard.protocol.operations import SWEEP_OP
from tests.sim import directed, directed_cross_shard
from tests.sim.directed_cross_shard import STEP_S, Controls
from tests.sim.invariants import Broken
from tests.sim.linearizable import Operation
from tests.sim.network import Hold
from tests.sim.node import SimNode
from tests.sim.slot_moves import move_request
from tests.sim.sockets import LATENCY_S, Socket
from tests.sim.world import World
from tests.support.wire import Wire

PARAMETERS: dict[str, Any] = directed_cross_shard.PARAMETERS | {"migrates": True, "page_items": 4, "timeout_ms": 1000}
REPLICATED: dict[str, Any] = {"nodes": 3, "replicas": 3}  # every shard has a replica on `a`, `b` and `c`
GATE_TIMEOUT_S = 1.4  # by then, a gate has opened by itself


class RawClient(Wire):
    """A connection whose commands are not recorded in the history, so the script must check their replies."""

    def __init__(self, node: SimNode, *, cluster_view: bool) -> None:
        super().__init__(Socket(node, partial(node.server.connect, cluster_view)))
        self.socket.settimeout(directed.WAIT_S)

    def send(self, *commands: str) -> None:
        """Sends the commands, and returns when they have arrived."""
        super().send(*commands)
        self.socket.node.world.run(LATENCY_S)

    def execute(self, *commands: str) -> Any:
        """Sends a pipeline and returns its last reply."""
        self.send(*commands)
        return [self.reply() for _ in commands][-1]

    def close(self) -> None:
        self.socket.close()
        self.socket.node.world.run(LATENCY_S)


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
        self._delays = self._hold_delayed()

    def wait(self, condition: Callable[[], object], what: str) -> None:
        self.world.run_until(lambda: bool(condition()), directed.WAIT_S, what)

    # -- clients

    def connect(self, through: str, *, cluster_view: bool = False) -> RawClient:
        return RawClient(self.world.nodes[through], cluster_view=cluster_view)

    def expect_success(self, operation: Operation, seconds: float = directed.WAIT_S) -> None:
        self.world.run_until(lambda: operation.completed < math.inf, seconds, "a command is answered")
        if operation.outcome != "applied":
            raise Broken(f"a client sees the handover: {operation}")

    # -- migrations

    def submit(self, request: Request) -> None:
        node = self.world.nodes["a"]
        self.world.at(self.world.now, node, lambda: node.server.changes.submit(request, lambda _outcome: None))

    def copy(self, tag: str = "g", target: int = 2) -> None:
        """Starts to move a slot, and waits until its keys are staged. The handover waits for `allow_handover`."""
        self.world.delays_handover = True
        self.submit(move_request(tag, target=target))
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

    def wait_for_map(self, name: str) -> None:
        """Waits until a node has adopted the map of the handover."""
        self.wait(lambda: self.world.nodes[name].core.maps.current.copying is None, f"{name} has the new map")

    def move(self, tag: str = "g", target: int = 2) -> None:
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

    def begin_slow_handover(self, seconds: float = 0.2) -> None:
        """Starts a handover that takes `seconds` to commit. Returns when all gates are closed and drained."""
        self.run_until_step("release_proposed", partial(self.slow_disk, "a", seconds))
        self.world.run(STEP_S)
        self.repair_disk("a")

    # -- faults

    def kill_coordinator_during_handover(self) -> None:
        """Shard 0's followers `b` and `c` store the handover, but do not learn that it has committed."""
        self.run_until_step("handover_proposed", lambda: [self.hold(link) for link in ("ba", "ca")])
        self.world.run(STEP_S)
        self.world.nodes["a"].kill()
        self.drop_held("ba")
        self.drop_held("ca")

    def transfer_leadership(self, shard: int, name: str) -> None:
        leader = self.world.leader_of(shard)
        assert leader is not None
        self.world.act(leader.host, partial(leader.group.transfer, name))
        self.wait(lambda: self.world.nodes[name].replicas[shard].group.readable, f"{name} leads shard {shard}")

    def slow_command(self, shard: int, seconds: float) -> None:
        """Keeps the shard's next execution suspended for `seconds`. Commands otherwise take no simulated time."""
        world, leader = self.world, self.world.leader_of(shard)
        assert leader is not None
        role: Any = leader.leader_role
        run, wake = role._run, role._wake

        def run_slowly(*args: Any) -> Any:
            end, role._wake = world.now + seconds, lambda: None
            world.at(end, leader.host, wake)
            while world.now < end:
                leader.machine.suspender.before_slow_step()
            role._run, role._wake = run, wake
            return run(*args)

        role._run = run_slowly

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
        self.world.at(self.world.now, leader.host, partial(leader.host.core.handles[shard].submit, args))

    def disconnect_from_coordinator(self, name: str) -> None:
        """Makes a node miss the gate."""
        self.world.network.cut_off("a", name, notice=True)

    def withhold_maps(self, names: str) -> None:
        """Delays the messages from which these nodes could learn a new map."""
        self.is_delayed = lambda target, message: target in names and message[0] == MAP

    def _hold_delayed(self) -> list[Hold]:
        def is_delayed(target: str, message: Any) -> bool:
            return self.is_delayed(target, message)

        return [self.world.network.hold("", name, partial(is_delayed, name)) for name in self.world.names]

    def heal(self) -> None:
        self.withhold_maps("")
        for delay in self._delays:
            delay.release()
        self._delays = self._hold_delayed()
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
