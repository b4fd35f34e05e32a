"""The faults that the simulation injects, chosen one at a time by the weights in the seed's parameters."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

from respkv.raft.timing import DEFAULT_TIMING
from respkv.storage.bitcask.chain import links
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, SIZE_MASK, offset_of
from tests.sim.faults.aimed_faults import aim_at_migration, aim_at_round, miss_the_gate
from tests.sim.faults.corrupt_replicas import CORRUPTION
from tests.sim.faults.data_loss import DATA_LOSS
from tests.sim.faults.degraded import degrade, free_disk
from tests.sim.faults.full_disk import FULL_DISKS
from tests.sim.faults.lost_copies import LOST_COPIES
from tests.sim.faults.operator_mistakes import MISTAKES, restore_own_directory
from tests.sim.faults.paused_leader import pause_leader
from tests.sim.node import SimNode
from tests.sim.world import World

Fault = Callable[[World, random.Random], None]


def inject_fault(world: World, rng: random.Random, name: str = "") -> None:
    """Injects the named fault, or a randomly chosen one."""
    weights = world.parameters.faults
    name = name or rng.choices(list(weights), list(weights.values()))[0]
    if name in _FAULTS and (len(world.names) > 1 or name not in _NETWORK_FAULTS):
        world.event_log.record("", "fault", name)
        _FAULTS[name](world, rng)


def _some_node(world: World, rng: random.Random) -> SimNode | None:
    """Returns a running node, preferring a leader half of the time."""
    up = world.up()
    leaders = [node for node in up if any(replica.group.leader for replica in node.replicas.values())]
    chosen = leaders if leaders and rng.random() < 0.5 else up
    return rng.choice(chosen) if chosen else None


def _split(world: World, rng: random.Random) -> tuple[str, str]:
    names = list(world.names)
    rng.shuffle(names)
    node = _some_node(world, rng)
    if node is not None and rng.random() < 0.4:
        rest = [name for name in names if name != node.name]
        return node.name, "".join(rest)
    at = rng.randint(1, len(names) - 1)
    return "".join(names[:at]), "".join(names[at:])


def _cut(world: World, rng: random.Random) -> None:
    world.network.partition(*_split(world, rng), notice=True)


def _silent_cut(world: World, rng: random.Random) -> None:
    world.network.partition(*_split(world, rng), notice=False)


def _one_way_cut(world: World, rng: random.Random) -> None:
    world.network.partition(*_split(world, rng), notice=False, both=False)


def _bridge(world: World, rng: random.Random) -> None:
    """Partitions the cluster into two halves that share one node."""
    names = list(world.names)
    rng.shuffle(names)
    middle, rest = names[0], names[1:]
    half = len(rest) // 2
    one, other = "".join(rest[:half]), "".join(rest[half:])
    world.network.partition(one + middle, middle + other, notice=rng.random() < 0.5)


def _isolated_leader(world: World, rng: random.Random) -> None:
    """Silently isolates a leader in both directions."""
    leaders = [node for node in world.up() if any(replica.group.leader for replica in node.replicas.values())]
    if leaders:
        one = rng.choice(leaders).name
        world.network.partition(one, world.names.replace(one, ""), notice=False)


def _leader_in_a_minority(world: World, rng: random.Random) -> None:
    """Partitions a leader with one follower. It cannot commit unless those two are a majority."""
    leaders = [node for node in world.up() if any(replica.group.leader for replica in node.replicas.values())]
    if leaders:
        one = rng.choice(leaders).name
        kept = one + rng.choice(world.names.replace(one, ""))
        world.network.partition(kept, "".join(name for name in world.names if name not in kept), notice=False)


def _short_terms(world: World, rng: random.Random) -> None:
    """Lets this leader, and each of the next few as soon as it is elected, reach only one follower.

    Each of them leaves uncommitted entries behind.
    """
    terms_left = iter(range(rng.randint(2, 6)))

    def end_term(leader: SimNode) -> None:
        if next(terms_left, None) is None or leader.name not in world.nodes:
            world.elected = _nothing
            return
        world.network.heal()
        deaf = world.names.replace(leader.name, "")
        both = rng.random() < 0.5
        for name in rng.sample(deaf, max(0, len(deaf) - 1)):
            world.network.cut_off(leader.name, name, notice=False, both=both)

    world.elected = end_term
    leaders = [node for node in world.up() if any(replica.group.leader for replica in node.replicas.values())]
    if leaders:
        end_term(rng.choice(leaders))


def _nothing(node: SimNode) -> None: ...


def _leader_and_follower(world: World, rng: random.Random) -> tuple[str, str] | None:
    """Returns a leader and another node, or None if there is no leader or a link is already cut."""
    leaders = [node for node in world.up() if any(replica.group.leader for replica in node.replicas.values())]
    if not leaders or world.network.cut:
        return None
    leader = rng.choice(leaders).name
    return leader, rng.choice(world.names.replace(leader, ""))


def _half_deaf_leader(world: World, rng: random.Random) -> None:
    """Drops everything that a leader sends. It still receives from one node, whose messages may be in flight."""
    if pair := _leader_and_follower(world, rng):
        leader, reachable = pair
        for name in world.names.replace(leader, ""):
            world.network.cut_off(leader, name, notice=False, both=name != reachable)


def _deaf_follower(world: World, rng: random.Random) -> None:
    """Drops the leader's messages to one follower."""
    if pair := _leader_and_follower(world, rng):
        world.network.cut_off(*pair, notice=False, both=False)


def _isolated_follower(world: World, rng: random.Random) -> None:
    """Isolates a follower in one direction or both."""
    followers = [n for n in world.up() if not any(replica.group.leader for replica in n.replicas.values())]
    if len(followers) == len(world.names) - 1 and not world.network.cut:
        one = rng.choice(followers).name
        rest = world.names.replace(one, "")
        world.network.partition(one, rest, notice=rng.random() < 0.5, both=rng.random() < 0.5)
        if rng.random() < 0.6:  # the next fault would usually heal it before the follower campaigns
            world.run(3 * DEFAULT_TIMING.election_min)
            world.invariants.follower_isolated()


def _flaky_link(world: World, rng: random.Random) -> None:
    _reset(world, *sorted(rng.sample(world.names, 2)))


def _reset(world: World, one: str, other: str) -> None:
    if world.faults_ended:
        return
    world.network.unlink(one, other)
    world.network.redial()


def _slow_link(world: World, rng: random.Random) -> None:
    """Slows down a leader's large responses to one node, and often resets that link while one is on its way."""
    if pair := _leader_and_follower(world, rng):
        seconds = world.network.slow[pair] = rng.choice((0.1, 1.5, 4.0))
        if rng.random() < 0.7:
            world.at(world.now + seconds * rng.random(), None, partial(_reset, world, *pair))


def _stalled_link(world: World, rng: random.Random) -> None:
    """Delays all that one node sends to a leader, mostly for longer than the cluster timeout."""
    if pair := _leader_and_follower(world, rng):
        world.network.stall(pair[1], pair[0], rng.uniform(0.5, 3.0))


def _late_acks(world: World, rng: random.Random) -> None:
    """Delays the acknowledgements to every leader, for less than an election timeout."""
    for node in world.up():
        if any(replica.group.leader for replica in node.replicas.values()):
            world.network.late_acks[node.name] = world.now + rng.uniform(0.5, 3.0), rng.choice((0.01, 0.04, 0.1))


def _heal(world: World, rng: random.Random) -> None:
    world.network.heal()


def _kill(world: World, rng: random.Random) -> None:
    node = _some_node(world, rng)
    if node is not None:
        node.kill()


def _lasting_failure(world: World, rng: random.Random) -> None:
    """Leaves one node down in an otherwise connected cluster, until its replacement has begun or could have."""
    world.network.heal()
    for node in list(world.nodes.values()):
        node.resume()
        node.start()
    world.run(2.0)
    if holders := [node for node in world.up() if node.replicas]:
        rng.choice(holders).kill(power=rng.random() < 0.5)
    world.step_until(lambda: (change := world.cluster_map.change) is not None and change.replaced is not None, 5.0)
    world.run(rng.random() * 3)


def _power(world: World, rng: random.Random) -> None:
    node = _some_node(world, rng)
    if node is not None:
        node.kill(power=True)


def _power_everywhere(world: World, rng: random.Random) -> None:
    for node in world.up():
        node.kill(power=True)


def _die_at_a_step(world: World, rng: random.Random) -> None:
    """Kills a node at one of its next disk operations."""
    node = _some_node(world, rng)
    if node is not None:
        node.dies_by_power = rng.random() < 0.6
        node.disk.dies_in = rng.choice((rng.randint(1, 10), rng.randint(1, 100)))


def _start(world: World, rng: random.Random) -> None:
    down = [node for node in world.nodes.values() if not node.up]
    for node in rng.sample(down, rng.randint(0, len(down))):
        if node.own_directory is not None and rng.random() < 0.7:  # otherwise the mistake is repeated
            restore_own_directory(node)
        if rng.random() < 0.1:
            node.dies_by_power = True
            node.disk.dies_in = rng.randint(1, 40)  # during startup
        node.start()


def _pause(world: World, rng: random.Random) -> None:
    node = _some_node(world, rng)
    if node is not None:
        node.pause(rng.choice((0.05, 0.5, 1.5, 5.0)) * rng.random() * 2)


def _transfer(world: World, rng: random.Random) -> None:
    for node in world.up():
        for replica in node.replicas.values():
            if replica.group.leader and replica.group.nodes and not node.is_paused:
                world.act(node, partial(replica.group.transfer, rng.choice(list(replica.group.nodes))))


def _wall_clock(world: World, rng: random.Random) -> None:
    node = world.wrong_clock if world.parameters.one_wrong_clock else rng.choice(list(world.nodes.values()))
    node.wall_offset_s += rng.choice((-1, 1)) * rng.choice((0.1, 2, 1000, 1e6)) * rng.random()


def _slow_disk(world: World, rng: random.Random) -> None:
    node = rng.choice(list(world.nodes.values()))
    node.sync_s = rng.choice(((0.0005, 0.004), (0.05, 0.3), (0.3, 1.5)))


def _disk_error(world: World, rng: random.Random) -> None:
    node = _some_node(world, rng)
    if node is not None:
        node.disk.fails[rng.choice(("sync", "sync", "write", "rename", "create"))] = rng.randint(1, 20)


def _low_disk(world: World, rng: random.Random) -> None:
    node = _some_node(world, rng)
    if node is not None:
        degrade(node, rng.choice((0.9, 0.9, 0.4, 0.1)))


def _disk_freed(world: World, rng: random.Random) -> None:
    free_disk(rng.choice(list(world.nodes.values())))


def _corrupt_record(world: World, rng: random.Random) -> None:
    """Corrupts a live record on disk, unless a new shard has no other voter yet, so that nothing could repair it."""
    node = world.bad_disk
    if not node.replicas:
        return
    replica = rng.choice(list(node.replicas.values()))
    cask = replica.engine
    places = [place for bucket in cask.buckets for place in bucket.values()]
    if places and not cask.closed and not replica.store.is_only_replica:
        location = rng.choice(links(rng.choice(places)))
        file = cask.numbered[location >> NUMBER_SHIFT]
        assert file is not None
        node.disk.flip_bit(file.path, offset_of(location) + rng.randrange(location & SIZE_MASK))


_NETWORK_FAULTS: dict[str, Fault] = {
    "cut": _cut,
    "silent cut": _silent_cut,
    "one-way cut": _one_way_cut,
    "bridge": _bridge,
    "flaky link": _flaky_link,
    "slow link": _slow_link,
    "stalled link": _stalled_link,
    "late acks": _late_acks,
    "isolated leader": _isolated_leader,
    "leader in a minority": _leader_in_a_minority,
    "half-deaf leader": _half_deaf_leader,
    "deaf follower": _deaf_follower,
    "isolated follower": _isolated_follower,
    "short terms": _short_terms,
}

_FAULTS: dict[str, Fault] = {
    "heal": _heal,
    "kill": _kill,
    "lasting failure": _lasting_failure,
    "power": _power,
    "power everywhere": _power_everywhere,
    "die at a step": _die_at_a_step,
    "start": _start,
    "pause": _pause,
    "paused leader": pause_leader,
    "transfer": _transfer,
    "wall clock": _wall_clock,
    "slow disk": _slow_disk,
    "disk error": _disk_error,
    "low disk": _low_disk,
    "disk freed": _disk_freed,
    "corruption": _corrupt_record,
    "round step": aim_at_round,
    "migration step": aim_at_migration,
    "missed gate": miss_the_gate,
    **_NETWORK_FAULTS,
    **CORRUPTION,
    **DATA_LOSS,
    **FULL_DISKS,
    **LOST_COPIES,
    **MISTAKES,
}
