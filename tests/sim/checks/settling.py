"""The check that leadership settles while a fault persists."""

from __future__ import annotations

from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.world import World

SETTLE_S = 30.0
QUIET_S = 15.0  # longer than any pause between two transfers of a loop, with the shipped limits
POLL_S = 0.5


def check_leadership_settles(world: World, fault: str) -> None:
    """Checks that, within `SETTLE_S`, every shard gets a leader that then keeps its term for `QUIET_S`.

    `fault` is a clause for the message, such as "the disk of a is full".
    """
    deadline, since, leaders = world.now + SETTLE_S, world.now, _leaders(world)
    while world.now - since < QUIET_S:
        world.run(POLL_S)
        before, leaders = leaders, _leaders(world)
        if leaders != before or None in leaders.values():
            since = world.now
            if since > deadline:
                raise Broken(f"leadership does not settle while {fault}: it was {before}, and is {leaders}")
    world.checks[Check.LEADERSHIP_SETTLES] += 1


def _leaders(world: World) -> dict[int, tuple[str, int] | None]:
    """Returns each shard's leader and its term."""
    leaders = {shard: world.leader_of(shard) for shard in world.shards}
    return {shard: leader and (leader.node, leader.group.term) for shard, leader in leaders.items()}
