"""Random commands during slot migrations with faults give the same replies and data as one shard that never moves."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from functools import reduce
from itertools import product
from operator import xor
from pathlib import Path
from typing import Any

import pytest

from respkv.cluster.slots import slot_of
from respkv.keyspace import slots
from respkv.keyspace.collections import pages
from respkv.keyspace.collections.memory import Pages
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.collections.tree import Node, Root
from respkv.keyspace.digest import digest
from respkv.keyspace.system import BUCKETS, PARTS_BUCKET, part_key
from respkv.reply import RespError
from respkv.shard.migration import copy, dropper
from respkv.shard.migration.mover import Phase
from respkv.shard.protocol.operations import EXPIRE_OP, SWEEP_OP
from respkv.shard.protocol.runs import Ops, sent_by
from respkv.shard.replica.checksum import Checksum
from respkv.shard.state.machine import Machine
from tests.support.engines import compact
from tests.support.one_leader import Leader, leading
from tests.support.shard_world import SHARDS, ShardWorld, shard_world

SEEDS = int(os.environ.get("RESPKV_MIGRATION_SEEDS", "1"))
TAGS = ("a", "b", "c")
DATABASES = (0, 0, 1, 15)
# The slot of `a` shares its buckets with slots that stay, that of `b` does not, and `c` stays.
MOVING = frozenset((slot_of(b"a"), *range(slot_of(b"b") & ~15, (slot_of(b"b") | 15) + 1)))

COMMANDS = {
    "string": ("SET K V", "SET K BIG", "SET K BIG PX T", "APPEND K V", "SETRANGE K N V", "GET K"),
    "list": ("RPUSH K MANY", "LPUSH K MANY", "LPOP K 7", "LSET K 3 V", "LRANGE K 0 -1"),
    "set": ("SADD K MANY", "SADD K MANY", "SREM K MANY", "SCARD K"),
    "zset": ("ZADD K PAIRS", "ZADD K PAIRS", "ZREM K MANY", "ZRANGE K 0 -1 WITHSCORES"),
    "hash": ("HSET K PAIRS", "HSET K PAIRS", "HDEL K MANY", "HPEXPIRE K T FIELDS 3 N N N", "HLEN K"),
    "stream": (
        "XADD K * PAIRS",
        "XADD K * PAIRS",
        "XGROUP CREATE K g 0 MKSTREAM",
        "XREADGROUP GROUP g N COUNT 2 STREAMS K >",
        "XPENDING K g",
    ),
}
GENERIC = ("DEL K", "PEXPIRE K T", "PERSIST K", "PTTL K", "RENAME K K", "RENAME K K", "MOVE K DB", "COPY K K REPLACE")


class Scenario:
    """Drives a cluster and the reference shard with the same commands."""

    def __init__(self, world: ShardWorld, reference: Leader, rng: random.Random) -> None:
        self.world, self.reference, self.rng = world, reference, rng

    def _words(self, word: str, kind: str) -> list[str]:
        rng = self.rng
        numbers = [str(rng.randrange(60)) for _ in range(24)]
        return {
            "K": [f"{{{rng.choice(TAGS)}}}{kind}"],
            "V": ["v" * rng.randrange(1, 40)],
            "BIG": [str(rng.random()) * rng.choice((80, 400))],
            "N": numbers[:1],
            "T": [str(rng.choice((500, 3000, 100_000)))],
            "DB": [str(rng.choice(DATABASES))],
            "MANY": [number * 20 for number in numbers],
            "PAIRS": [number * (1 + at % 2 * (kind == "hash") * 20) for at, number in enumerate(numbers)],
        }.get(word, [word])

    def compare(self, line: str, database: int = 0) -> None:
        args = line.encode().split()
        expected = self.reference.apply(Ops([sent_by(database, b"", args)]))[0]
        assert _comparable(line, self.world(args, database)) == _comparable(line, expected), line

    def command(self) -> None:
        rng = self.rng
        kind = rng.choice(list(COMMANDS))
        template = rng.choice(GENERIC if rng.random() < 0.25 else COMMANDS[kind])
        self.compare(" ".join(w for word in template.split() for w in self._words(word, kind)), rng.choice(DATABASES))

    def fault(self) -> None:
        world, rng = self.world, self.rng
        shard = rng.randrange(SHARDS)
        leader = world.leader(shard)
        if rng.random() < 0.3:
            world.restart(leader.name)
        else:
            leader.groups[shard].transfer(rng.choice([name for name in world.names if name != leader.name]))
        world.step(rng.randrange(30))

    def settle(self) -> None:
        """Waits out elections and transfers, so that the outcome of the next command is certain."""
        for shard in range(SHARDS):
            self.world.until(lambda shard=shard: self.world.leader(shard).groups[shard].transferring is None)

    def maintain(self) -> None:
        """Does what a leader's timer does: active expiry and the removal of orphans."""
        shard = self.rng.randrange(SHARDS)
        machine = self.world.machine(shard)
        self.world.on(shard, [EXPIRE_OP, *machine.due(100)])
        self.world.submit(shard, [SWEEP_OP, *(key for keys in machine.orphans.find() for key in keys)])

    def activity(self, count: int, *, faults: bool) -> None:
        rng, world = self.rng, self.world
        for _ in range(count):
            choice = rng.random()
            if choice < 0.03 and faults:
                self.fault()
                self.settle()
            elif choice < 0.1:
                self.maintain()
            elif choice < 0.15:
                world.now_ms = self.reference.now_ms = world.now_ms + rng.randrange(400)
            elif choice < 0.2:
                self.compare(rng.choice(("DBSIZE", "KEYS *")), rng.choice(DATABASES))
            elif choice < 0.215:
                self.compare(rng.choice(("SWAPDB 0 1", "SWAPDB 1 15", "FLUSHDB")), 15)
            else:
                self.command()

    def migrate(self, source: int, target: int) -> None:
        world, rng = self.world, self.rng
        world.begin(source, target, MOVING)
        self.activity(50, faults=True)
        while True:
            while (status := world.status()) is None or status.phase is not Phase.READY:
                self.activity(2, faults=False)
                world.step(10)
            self.activity(rng.randrange(4), faults=False)
            outcome, has_fault = world.start_handover(), rng.random() < 0.6
            if has_fault:
                world.step(rng.randrange(14))
                self.fault()
            coordinators = [node.cross_shard.coordinator for node in world.nodes.values()]
            world.until(lambda: not any(each.exclusive.is_active for each in coordinators))  # noqa: B023
            self.settle()
            is_committed = world.adopt_map()
            if outcome and not (outcome[0] is not None and outcome[0].text.startswith("TIMEOUT")):
                assert is_committed == (outcome[0] is None)
            if is_committed:
                break
        self.activity(15, faults=True)
        world.end()
        self.check()

    def check(self) -> None:
        world = self.world
        for tag, database in product(TAGS, set(DATABASES)):
            self.compare(f"HLEN {{{tag}}}hash", database)  # removes expired fields, which the digest would include
        machines = [world.machine(shard) for shard in range(SHARDS)]
        world.until(lambda: not any(machine.locks.are_held for machine in machines))
        assert reduce(xor, map(_digest, machines)) == _digest(self.reference.machine)
        for shard, machine in enumerate(machines):
            assert all(world.owners[slots.slot_of_stored(key)] == shard for key in machine.engine)
            assert not machine.db.hidden

    def check_replicas(self) -> None:
        world = self.world
        for shard in range(SHARDS):
            machine = world.machine(shard)
            world.on(shard, [SWEEP_OP, *(key for keys in Orphans(machine.engine, set()).find() for key in keys)])
            engines = [node.machines[shard].engine for node in world.nodes.values()]
            world.until(lambda engines=engines: len({engine.applied for engine in engines}) == 1)
            engines[0].reclaim(wholly=True)
            compact(engines[0])
            assert len(set(map(_checksum, engines))) == 1
            assert set(machine.engine.keys_in(PARTS_BUCKET)) == set(_reachable_pages(machine))


def _comparable(line: str, reply: Any) -> Any:
    if isinstance(reply, RespError):
        return reply.text
    return sorted(reply) if line.startswith("KEYS") else reply


def _digest(machine: Machine) -> int:
    machine.update_read_time()
    steps = digest(machine.db)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return int.from_bytes(end.value.value)


def _checksum(engine: Any) -> bytes:
    view = engine.freeze(range(BUCKETS))
    checksum = Checksum(view)
    for _ in checksum.steps:
        pass
    view.close()
    return checksum.value


def _reachable_pages(machine: Machine) -> Iterator[bytes]:
    def below(root: Root, order: int, node: Node) -> Iterator[bytes]:
        for at, number in enumerate(node.numbers):
            yield part_key(root.family, number)
            if node.height:
                yield from below(root, order, cache.child(root, order, node, at))

    cache = Pages(machine.engine)
    for root in map(cache.applied, machine.engine):
        if isinstance(root, Root):
            yield part_key(root.family, 0)
            for order, top in enumerate(root.tops):
                yield from below(root, order, top)


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0), (1, 2)])
def test_slots_move_and_return_under_random_commands_and_faults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: int, target: int, seed: int
) -> None:
    rng = random.Random(f"{source} {target} {seed}")
    monkeypatch.setattr(pages, "PAGE_ITEMS_MAX", rng.choice((4, 16)))
    monkeypatch.setattr(pages, "_JOINED_ITEMS", 2)
    monkeypatch.setattr(slots, "SCAN_STEP_KEYS", 3)
    monkeypatch.setattr(copy, "PART_ROWS", 6)
    monkeypatch.setattr(copy, "LARGE_BYTES", 5000)
    monkeypatch.setattr(copy, "PROBED_PAGES_MAX", 8)
    monkeypatch.setattr(dropper, "DROP_KEYS", 2)
    with shard_world(tmp_path, size=3, owner=source, seed=seed) as world, leading(tmp_path / "reference") as reference:
        scenario = Scenario(world, reference, rng)
        scenario.activity(100, faults=False)
        world.begin(source, target, MOVING)
        scenario.activity(rng.randrange(5, 30), faults=True)
        world.cancel()
        world.end()
        scenario.migrate(source, target)
        scenario.migrate(target, source)
        scenario.check_replicas()
