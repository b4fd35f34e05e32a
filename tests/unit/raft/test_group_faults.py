"""Groups of three and five under random faults: no seed may violate Raft's safety properties.

Messages are lost, duplicated and reordered, links break with and without notice, processes crash (losing unsynced data)
and pause, journals are trimmed, and leadership is transferred. After every event `World` checks that there is one
leader per term, that replicas apply the same entries, that leaders' logs are complete, that no lease coexists with
another leader, and that no replica is ahead of the lease holder.

To run more seeds: `RESPKV_SEEDS=100000 pytest tests/unit/raft/test_group_faults.py`.
"""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path

import pytest

from tests.unit.raft.world import Broken, World, WorldNode

SEEDS = int(os.environ.get("RESPKV_SEEDS", "400"))  # read at import, because RESPKV_ variables are hidden from tests
QUICK_SEEDS = 20
STEPS = 30
FAULTS = ("cut", "silent", "heal", "flap", "crash", "start", "lead", "trim", "pause")


def memory_directory(fallback: Path) -> Path:
    shm = Path("/dev/shm")
    return shm / f"respkv-{os.getpid()}" if shm.is_dir() else fallback / "world"


def disturb(world: World, rng: random.Random) -> None:
    """Performs one random action."""
    event = rng.choice(("write",) * 3 + tuple(fault for fault in FAULTS if fault != "flap"))
    if event == "write":
        for leader in world.leaders_now():
            size = rng.choice((1, 1, 50, 9000))
            world.write(*[b"%d" % rng.getrandbits(40) * size for _ in range(rng.randint(1, 5))], on=leader)
    else:
        inflict(world, rng, event)


def inflict(world: World, rng: random.Random, fault: str) -> None:
    """Injects one of `FAULTS`."""
    up = [node for node in world.nodes.values() if node.up]
    node, names = rng.choice(up), list(world.names)
    match fault:
        case "cut" | "silent" as kind:
            rng.shuffle(names)
            split = rng.randint(1, len(names) - 1)
            world.partition("".join(names[:split]), "".join(names[split:]), notice=kind == "cut")
        case "heal":
            world.heal()
        case "flap":
            world.relink(*rng.sample(names, 2))
        case "crash" if len(up) > 1:
            node.crash()
        case "start":
            restart(world, rng.sample(names, rng.randint(1, len(names))))
        case "lead":
            for leader in world.leaders_now():
                leader.group.transfer(rng.choice([name for name in names if name != leader.name]))
        case "trim":
            node.trim()
        case "pause":
            node.pause(rng.random() * 1.5)


def restart(world: World, names: list[str]) -> None:
    for name in names:
        if not world.nodes[name].up:
            world.nodes[name].start()


def recover(world: World) -> WorldNode:
    """Ends all faults and checks that the group elects a leader, accepts writes and converges."""
    world.drop = world.duplicate = world.reorder = 0.0
    restart(world, list(world.names))
    world.heal()
    for _ in range(8):
        world.run(0.5)
        world.supply_snapshots()
    leader = world.leader()
    index = world.write(b"the end", on=leader)
    world.run_until(lambda: all(node.group.applied >= index for node in world.nodes.values()))
    return leader


def one_seed(seed: int, root: Path) -> None:
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    rng = random.Random(seed)
    world = World(root, rng.choice((3, 5)), seed=seed)
    try:
        if rng.random() < 0.6:
            world.drop, world.duplicate, world.reorder = (rng.random() * 0.15 for _ in range(3))
        world.sync_s = rng.choice(((0.0005, 0.004), (0.001, 0.08)))
        world.run(rng.random() * 1.5)
        for _ in range(STEPS):
            disturb(world, rng)
            world.supply_snapshots()
            world.run(rng.choice((0, 0.003, 0.02, 0.2, 0.8)) * rng.random() * 2)
        leader = recover(world)
        for node in world.nodes.values():
            assert node.history == leader.history, f"{node.name} and {leader.name} differ"
    finally:
        world.close()
        shutil.rmtree(root, ignore_errors=True)


@pytest.mark.parametrize(
    "seeds",
    [range(QUICK_SEEDS), pytest.param(range(QUICK_SEEDS, SEEDS), marks=pytest.mark.campaign)],
    ids=["few", "many"],
)
def test_no_seed_violates_raft_safety(tmp_path: Path, seeds: range) -> None:
    root = memory_directory(tmp_path)
    for seed in seeds:
        try:
            one_seed(seed, root)
        except (Exception, Broken) as error:
            raise AssertionError(f"seed {seed}") from error
