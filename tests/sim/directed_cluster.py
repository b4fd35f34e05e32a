"""Directed scripts for the cluster map, the coordinator, joining and `respkv recover`.

They use the stage of `tests.sim.directed`, but make their requests through the planner, as an operator does.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from respkv.control.planning import planner
from respkv.control.planning.planner import Decision, Request
from respkv.fileio.disk import Disk
from respkv.node.recovery import plan, rewrite, survey
from respkv.raft.messages import APPEND
from respkv.raft.rejoin import is_voting
from respkv.reply import RespError
from tests.sim.data_loss import wipe
from tests.sim.directed import ALL, SHARD, Stage, script
from tests.sim.invariants import Broken
from tests.sim.node import address_of


def _send(stage: Stage, request: Request, through: str = "a") -> Callable[[], bool]:
    """Submits a request, and returns a function that waits for its outcome and returns whether it was accepted."""
    world, node = stage.world, stage.world.nodes[through]
    outcomes: list[Decision | RespError] = []
    world.at(world.now, node, lambda: node.server.changes.submit(request, outcomes.append))

    def is_accepted() -> bool:
        stage.wait(lambda: bool(outcomes), "the request has an outcome")
        return isinstance(outcomes[0], Decision)

    return is_accepted


def _request(stage: Stage, request: Request) -> None:
    if not _send(stage, request)():
        raise Broken(f"a valid request has failed: {request}")


def _wait_for_completion(stage: Stage) -> None:
    stage.wait(lambda: stage.world.cluster_map.change is None, "the change has ended")


def _move(source: str, target: str, shard: int = SHARD) -> Request:
    return partial(planner.move, shard=shard, source=source, target=target)


def _new_address(name: str) -> Request:
    return partial(planner.set_address, node=replace(address_of(name), host=f"new-{name}"))


# -- the map


@script
def concurrent_requests(stage: Stage) -> None:
    """Two nodes plan from the same revision. Both requests must take effect."""
    for is_accepted in [_send(stage, _new_address(name), through=name) for name in "cd"]:
        is_accepted()
    if any(stage.world.cluster_map.topology.node(name).host != f"new-{name}" for name in "cd"):
        raise Broken("one accepted request has overwritten another")


@script
def power_loss_after_a_new_map(stage: Stage) -> None:
    """All nodes lose power when only the coordinator has adopted a map. The others then change the map without it."""
    world = stage.world
    _request(stage, partial(planner.set_replicas, count=3))
    _wait_for_completion(stage)
    world.run(2.0)
    leader = world.leader_of(0)
    assert leader is not None
    first, others = leader.host, [node for node in world.nodes.values() if node is not leader.host]

    def lose_power() -> None:
        for node in world.nodes.values():
            node.kill(power=True)

    def on_step(_node: object, kind: str) -> None:
        if kind == "map_published":
            world.at(world.now, None, lose_power)

    world.change_step = on_step
    _send(stage, _new_address("e"), through=first.name)
    stage.wait(lambda: not first.up, "the map is published")
    world.change_step = lambda _node, _kind: None
    for node in others:
        node.start()
    world.run(3.0)
    _send(stage, _new_address("f"), through=others[0].name)()


@script
def restart_after_a_change(stage: Stage) -> None:
    stage.change_to("cd")
    for node in stage.world.nodes.values():
        node.kill()
    for node in stage.world.nodes.values():
        node.start()
    stage.expect_commits()


# -- the coordinator


@script
def only_replica_leaves(stage: Stage) -> None:
    """The node with a shard's only replica is removed while its successor gets no entries."""
    stage.drop("b", ALL, APPEND)
    _request(stage, partial(planner.remove, node="b"))
    stage.world.run(2.0)
    stage.heal()
    _wait_for_completion(stage)
    stage.wait(lambda: "b" not in stage.world.nodes, "b exits")
    stage.expect_commits()
    if _send(stage, partial(planner.join, node=address_of("b"), zone=""))():
        raise Broken("the id of a removed node is used again")


@script
def second_change_during_the_first(stage: Stage) -> None:
    stage.drop("b", ALL, APPEND)
    _request(stage, partial(planner.remove, node="b"))
    _send(stage, _move("a", "f", shard=0))()
    stage.heal()
    stage.wait(lambda: "b" in stage.world.cluster_map.removed, "the first change completes")


@script
def cancel_with_a_dead_target(stage: Stage) -> None:
    stage.isolate("c")
    _request(stage, _move("b", "c"))
    stage.wait(lambda: stage.world.cluster_map.placement[SHARD] == ("c",), "the step has begun")
    stage.world.nodes["c"].kill()
    _request(stage, partial(planner.cancel, rolls_back=False))
    _wait_for_completion(stage)


@script
def change_during_a_refill(stage: Stage) -> None:
    """A change of shard 0 runs while d, which has lost its disk, gets no entries of shard 1."""
    world, node = stage.world, stage.world.nodes["d"]
    stage.change_to("bcd")
    stage.drop("bc", "d", APPEND)
    wipe(node)
    node.start()
    stage.wait(lambda: stage.has_replica("d"), "d is invited")
    node.server.readiness.phase = None
    _request(stage, _move("a", "e", shard=0))
    world.run(3.0)
    if world.cluster_map.change is None or node.server.readiness.problem() is None:
        world.nodes["c"].kill()  # as a rolling restart would
        stage.expect_commits()
    stage.heal()
    _wait_for_completion(stage)
    if not is_voting(stage.replica("d").group):
        raise Broken("the change has completed before d votes")
    stage.wait(lambda: node.server.readiness.problem() is None, "d is ready")


@script
def zone_fails_after_growing(stage: Stage) -> None:
    """The shards grow to three replicas in three zones. Shard 1 must then survive the failure of its founder's zone."""
    world, zones = stage.world, stage.world.parameters.zones
    stage.wait(lambda: world.cluster_map.zones == zones, "the map has the zones")
    _request(stage, partial(planner.set_replicas, count=3))
    _wait_for_completion(stage)
    for name, zone in zones.items():
        if zone == zones["b"]:
            world.nodes[name].kill()
    stage.expect_commits()


# -- empty nodes


@script
def founder_returns_empty(stage: Stage) -> None:
    """The configuration of b makes it the only replica of a shard that has since moved."""
    stage.change_to("cde")
    wipe(stage.world.nodes["b"])
    stage.world.nodes["b"].start()
    stage.world.run(3.0)


@script
def shrink_onto_an_empty_replica(stage: Stage) -> None:
    """A wiped voter is being added again when its shard shrinks to two replicas. It restarts while a member is down."""
    world, node = stage.world, stage.world.nodes["d"]
    stage.change_to("bcd")
    world.nodes["f"].kill()
    stage.drop("bc", "d", APPEND)
    wipe(node)
    node.start()
    stage.wait_for_voters("bc")
    stage.set_target("bd")
    world.run(1.0)
    node.kill()
    node.start()
    stage.heal()
    stage.wait_for_voters("bd")


@script
def new_replica_restarts_empty(stage: Stage) -> None:
    """A joined node restarts with and without its disk before it has any entry, while a member is down.

    The dead member has never confirmed its directory, and the shard has one or two replicas.
    """
    world = stage.world
    if world.seed % 2:
        stage.change_to("bc")
    world.nodes["f"].kill()
    node = world.add_node()
    stage.wait(lambda: node.name in world.nodes["a"].core.peers.links, "the new node has joined")
    stage.drop("bc", node.name, APPEND)
    _request(stage, _move("b", node.name))
    for stop in (node.kill, partial(wipe, node), node.kill):
        stage.wait(lambda: stage.has_replica(node.name), "the new node is invited")
        world.run(0.3)
        stop()
        node.start()
    stage.heal()
    _wait_for_completion(stage)


# -- recovery


def _stop_all(stage: Stage) -> None:
    """Stops the clients and then the nodes, so that no entry is in flight."""
    world = stage.world
    for client in world.clients:
        client.stopped = True
    world.run(0.1)
    for node in world.nodes.values():
        node.kill()
    stage.heal()


def _recover(stage: Stage, survivors: str) -> None:
    """Does what `respkv recover` does with the directories of these stopped nodes."""
    nodes = [stage.world.nodes[name] for name in survivors]
    summaries = [survey.survey(node.disk.root, node.config()) for node in nodes]
    recovered = plan.make_plan(summaries)
    for node, summary in zip(nodes, summaries, strict=True):
        root, pending = node.disk.root, rewrite.Pending(recovered, node.name)
        rewrite.begin(root, pending, Disk())
        rewrite.finish(root, pending, summary.contents, Disk())
        node.disk.install(
            {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}
        )


@script
def survivor_restarts_empty(stage: Stage) -> None:
    """A recovery leaves two replicas. The one that is being refilled restarts while another survivor is still down."""
    world = stage.world
    stage.change_to("bcd")
    stage.isolate("d")
    world.run(0.3)
    _stop_all(stage)
    stage.drop("c", "d", APPEND)
    _recover(stage, "acde")
    for name in "bf":
        world.retire(world.nodes[name])
    for name in "acd":
        world.nodes[name].start()
    stage.wait(lambda: stage.has_replica("d"), "d is invited")
    world.run(0.3)
    world.nodes["d"].kill()
    world.nodes["d"].start()
    stage.heal()
    stage.wait_for_voters("cd")


@script
def majority_is_lost_and_returns(stage: Stage) -> None:
    """Of five voters, only c and d survive. Node c has every entry but has not applied the last ones, and d is behind.

    The recovery must therefore lose nothing. The other three then return, and are a majority of the old configuration.
    """
    world = stage.world
    stage.change_to("bcdef")
    stage.isolate("d")
    stage.replica("c").group.apply_committed = lambda: None  # type: ignore[method-assign]
    world.run(0.4)
    _stop_all(stage)
    _recover(stage, "acd")
    for name in "acd":
        world.nodes[name].start()
    stage.wait(lambda: world.is_at_target(SHARD), "d is refilled")
    for name in "bef":
        world.nodes[name].start()
    stage.wait(lambda: not any(world.nodes[name].up for name in "bef"), "the old members have stopped")
    for name in "bef":
        world.retire(world.nodes[name])
