"""Directed scripts: schedules in which one rule of `docs/internals/membership.md` matters.

Random faults rarely produce these schedules. Each script runs in place of them, with the usual clients, invariants and
final checks; the seed still determines all delays. Node `a` holds shard 0 and is left alone, so that the map can always
be changed. The script works on shard 1, which is founded on `b` and may use `b` to `f`.

Scripts write shard 1's target into the map directly. The planner would refuse some of these targets or wait with them,
but the shard must be safe with any sequence of targets.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.control.planning.planner import Decision, Plan
from respkv.keyspace.hash_slot import slot_of
from respkv.raft.messages import (
    REPLICA_KIND_MAX,
)
from tests.sim.clients import Client
from tests.sim.invariants import Broken

if TYPE_CHECKING:
    from tests.sim.changes import Operator
    from tests.sim.replica import SimReplica
    from tests.sim.world import World

SHARD = 1
ALL = "bcdef"
WAIT_S = 6.0
WRITE_S = 0.3  # the latency limit of `Stage.write`, which is below the minimum election timeout

# The parameters that the scripts expect.
PARAMETERS: dict[str, Any] = {
    "nodes": 6, "shards": 2, "replicas": 1, "read_mode": "lease", "leader_stays": False, "return_after_s": 1e9,
    "drop": 0.0, "duplicate": 0.0, "reorder": 0.0, "again": 0.0, "drift": 0.0, "wall_skew_s": 0.0,
    "sync_s": (0.0005, 0.004), "latency_s": (0.0005, 0.003), "timeout_ms": 1000, "segment_bytes": 1 << 16,
    "journal_keep_bytes": 1 << 20, "window_bytes": 8 << 20, "message_bytes": 1 << 20, "value_bytes": (1,),
    "clients": 2, "think_s": 0.1, "pipeline_max": 1, "keys": 8, "kinds": ("counter",),
}  # fmt: skip


class Stage:
    """The controls of a script. Sets of nodes are strings of their names."""

    def __init__(self, world: World, operator: Operator) -> None:
        self.world = world
        self._operator = operator
        self._drops: list[tuple[str, str, tuple[int, ...]]] = []
        self._latest: dict[tuple[str, int], tuple[str, Any]] = {}  # by receiver and kind: the sender and the message
        world.network.passes = self._passes
        world.change_step = self._check_marks
        self.wait(lambda: world.cluster_map.version == NEWEST_VERSION, "the cluster is founded")
        world.change_step = lambda _node, _kind: None

    def _check_marks(self, _node: object, _kind: str) -> None:
        if unmarked := [
            name for name, node in self.world.nodes.items() if node.core.maps.marked_version < NEWEST_VERSION
        ]:
            raise Broken(f"the version is being raised, but an older release could still open {unmarked}")

    def replica(self, name: str) -> SimReplica:
        return self.world.nodes[name].replicas[SHARD]

    def has_replica(self, name: str) -> bool:
        return SHARD in self.world.nodes[name].replicas

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        self.world.run_until(condition, WAIT_S, what)

    # -- messages

    def _passes(self, source: str, target: str, message: Any) -> bool:
        kind = message[0]
        if kind > REPLICA_KIND_MAX or message[1] != SHARD:
            return True
        self._latest[target, kind] = source, message
        return not any(
            source in sources and target in targets and (not kinds or kind in kinds)
            for sources, targets, kinds in self._drops
        )

    def drop(self, sources: str, targets: str, *kinds: int) -> None:
        """Drops the shard's Raft messages of these kinds, or all of them. The links stay up."""
        self._drops.append((sources, targets, kinds))

    def isolate(self, names: str) -> None:
        """Drops the shard's Raft messages between these nodes and all others."""
        rest = "".join(name for name in ALL if name not in names)
        self.drop(names, rest)
        self.drop(rest, names)

    def heal(self) -> None:
        self._drops.clear()

    def capture(self, target: str, kind: int) -> Callable[[], None]:
        """Returns a function that delivers the latest message of this kind to `target`, whether or not it arrived."""
        self.wait(lambda: (target, kind) in self._latest, f"{target} is sent a message of kind {kind}")
        world, node, (source, message) = self.world, self.world.nodes[target], self._latest[target, kind]
        return lambda: world.at(world.now, node, lambda: node.deliver(source, message))

    # -- members and leaders

    def set_target(self, names: str) -> None:
        """Assigns the shard to these nodes in the map."""

        def request(current: ClusterMap, _view: object) -> Decision:
            topology = current.topology.with_replicas(SHARD, tuple(names))
            return Decision(Plan(title=f"target {names}", lines=()), replace(current, topology=topology))

        self._operator.submit(self.world.nodes["a"], request)

    def wait_for_voters(self, names: str) -> None:
        def is_committed() -> bool:
            leader = self.world.leader_of(SHARD)
            return leader is not None and leader.group.committed_configuration.voters.keys() == set(names)

        self.wait(is_committed, f"the voters are {names}")

    def change_to(self, names: str) -> None:
        """Assigns the shard to these nodes, and waits until exactly they hold it."""
        self.set_target(names)
        self.wait_for_voters(names)
        self.wait(lambda: self.world.is_at_target(SHARD), f"the replicas are {names}")

    def change_until(self, names: str, step: str, then: Callable[[], None]) -> None:
        """Starts a change, and calls `then` as soon as the leader has taken `step`, before it has sent anything."""
        taken = []

        def on_step(node: object, kind: str) -> None:
            if kind == step and not taken:
                taken.append(kind)
                then()

        self.world.change_step = on_step
        self.set_target(names)
        self.wait(lambda: bool(taken), step)

    def wait_for_leader(self, names: str) -> None:
        self.wait(lambda: any(self.replica(name).group.leader for name in names), f"one of {names} leads")

    def expect_commits(self) -> None:
        """Checks that the shard is available: after a leader without a majority has stepped down, one is left."""
        self.world.run(1.0)
        self.wait(
            lambda: any(replica.group.readable for replica in self.world.replicas_of(SHARD)), "the shard is available"
        )

    def write(self, through: str, value: bytes = b"value") -> None:
        """Sets a new key of the shard through this node, and checks that the write is acknowledged within `WRITE_S`."""
        world = self.world
        client = Client(world, len(world.clients))
        client.stopped = True
        client.connect(world.nodes[through])
        world.clients.append(client)
        keys = (b"directed%d.%d" % (client.number, number) for number in itertools.count())
        client.send([[b"SET", next(key for key in keys if world.topology.slots[slot_of(key)] == SHARD), value]])
        (operation,) = client.waiting
        world.run_until(lambda: operation.outcome == "applied", WRITE_S, "a write is acknowledged")

    def lose_data(self, name: str) -> None:
        """Makes a replica discard its data and its log, as it does when it finds corruption."""
        replica = self.replica(name)
        self.world.act(self.world.nodes[name], lambda: replica._start_over(replica.store.quarantine))


SCRIPTS: dict[str, Callable[[Stage], None]] = {}


def script(function: Callable[[Stage], None]) -> Callable[[Stage], None]:
    SCRIPTS[function.__name__] = function
    return function


def run(world: World, operator: Operator) -> None:
    """Runs the script that the parameters name."""
    stage = Stage(world, operator)
    SCRIPTS[world.parameters.script](stage)
    stage.heal()
