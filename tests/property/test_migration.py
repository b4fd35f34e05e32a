"""Random commands during slot migrations with faults give the same replies and data as one shard that never moves."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from functools import reduce
from itertools import count, product
from operator import xor
from pathlib import Path
from typing import Any

import hiredis
import pytest

from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.digest import digest
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.system import BUCKETS, PAGES_BUCKET, page_key
from respkv.resp.encoder import encode
from respkv.shard.protocol.entry import columns_of, decode_entry, is_entry
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.shard.protocol.runs import Ops, sent_by
from respkv.shard.replica.checksum import Checksum
from respkv.shard.state.machine import Machine
from tests.scenarios.shard.migration.support import SHARDS, MigrationSim
from tests.support.engines import compact
from tests.support.one_leader import Leader, leading

SEEDS = int(os.environ.get("RESPKV_MIGRATION_SEEDS", "1"))
TAGS = {0: ("a", "m", "d"), 1: ("g", "b", "s")}  # by their first shard; the slots of the first two move
DATABASES = (0, 0, 1, 15)

COMMANDS = {
    "string": ("SET K V", "SET K BIG", "SET K BIG PXAT T", "APPEND K V", "SETRANGE K N V", "GET K"),
    "list": ("RPUSH K MANY", "LPUSH K MANY", "LPOP K 7", "LSET K 3 V", "LRANGE K 0 -1"),
    "set": ("SADD K MANY", "SADD K MANY", "SREM K MANY", "SCARD K"),
    "zset": ("ZADD K PAIRS", "ZADD K PAIRS", "ZREM K MANY", "ZRANGE K 0 -1 WITHSCORES"),
    "hash": ("HSET K PAIRS", "HSET K PAIRS", "HDEL K MANY", "HPEXPIREAT K T FIELDS 3 N N N", "HLEN K"),
    "stream": (
        "XADD K ID PAIRS",
        "XADD K ID PAIRS",
        "XGROUP CREATE K g 0 MKSTREAM",
        "XREADGROUP GROUP g N COUNT 2 STREAMS K >",
        "XPENDING K g",
    ),
}
GENERIC = (
    "DEL K",
    "PEXPIREAT K T",
    "PERSIST K",
    "PEXPIRETIME K",
    "RENAME K K",
    "RENAME K K",
    "MOVE K DB",
    "COPY K K REPLACE",
)


class Scenario:
    """Drives a cluster and the reference shard with the same commands."""

    def __init__(self, sim: MigrationSim, reference: Leader, rng: random.Random, tags: tuple[str, ...]) -> None:
        self.sim, self.reference, self.rng, self.tags = sim, reference, rng, tags
        # The first slot shares its buckets with slots that stay, and the second does not.
        shared, whole = (slot_of(tag.encode()) for tag in tags[:2])
        self.moving = (shared, *range(whole & ~15, (whole | 15) + 1))
        self._stream_ids = count(1)

    @property
    def unix_s(self) -> float:
        return self.sim["a"].wall_s()

    def _words(self, word: str, kind: str) -> list[str]:
        rng = self.rng
        numbers = [str(rng.randrange(60)) for _ in range(24)]
        return {
            "K": [f"{{{rng.choice(self.tags)}}}{kind}"],
            "V": ["v" * rng.randrange(1, 40)],
            "BIG": [str(rng.random()) * rng.choice((80, 400))],
            "N": numbers[:1],
            "T": [str((int(self.unix_s) + rng.choice((1, 3, 100))) * 1000)],
            "ID": [str(next(self._stream_ids))],
            "DB": [str(rng.choice(DATABASES))],
            "MANY": [number * 20 for number in numbers],
            "PAIRS": [number * (1 + at % 2 * (kind == "hash") * 20) for at, number in enumerate(numbers)],
        }.get(word, [word])

    def wait_for_next_second(self) -> None:
        self.sim.run((0.1 - self.unix_s) % 1)

    def synchronize(self) -> None:
        """Keys expire only at whole seconds. This keeps clear of those, so that both sides see the same keys."""
        if not 0.05 < self.unix_s % 1 < 0.7:
            self.wait_for_next_second()
        self.reference.now_ms = int(self.unix_s * 1000)

    def compare(self, line: str, database: int = 0) -> None:
        self.synchronize()
        reply, args = self.sim(line, database), line.encode().split()
        if args[0] == b"XREADGROUP":  # the stream records when it was read
            self.reference.now_ms = max(self.reference.now_ms, self.written_at_ms(args[-2]))
        reader = hiredis.Reader()
        reader.feed(encode(self.reference.apply(Ops([sent_by(database, b"", args)]))[0], 2))
        assert _comparable(line, reply) == _comparable(line, reader.gets()), line

    def written_at_ms(self, key: bytes) -> int:
        """Returns the timestamp of the last log entry that wrote `key` in any database, or 0."""
        shard = self.sim.shard_of(key)
        commands = [command for command, _, _ in self.sim.replica(self.sim.leader(shard), shard).group.log[1:]]
        for entry in map(decode_entry, filter(is_entry, reversed(commands))):
            if any(each.endswith(key) for each in columns_of(entry.writes).keys):
                return entry.now_ms
        return 0

    def command(self) -> None:
        rng = self.rng
        kind = rng.choice(list(COMMANDS))
        template = rng.choice(GENERIC if rng.random() < 0.25 else COMMANDS[kind])
        self.compare(" ".join(w for word in template.split() for w in self._words(word, kind)), rng.choice(DATABASES))

    def fault(self) -> None:
        """Replaces a shard's leader, and waits until all nodes serve commands again."""
        sim, rng = self.sim, self.rng
        shard = rng.randrange(SHARDS)
        leader = sim.leader(shard)
        if rng.random() < 0.3:
            sim.restart(leader)
        else:
            sim.begin_transfer(leader, rng.choice("abc".replace(leader, "")), shard)
        sim.run(rng.uniform(0, 0.15))
        for each in range(SHARDS):
            sim.run_until(lambda each=each: sim.replica(sim.leader(each), each).group.transferring is None)
        sim.run_until(lambda: all(node.accepts_clients for node in sim.world.up()))

    def activity(self, commands: int, *, faults: bool) -> None:
        rng = self.rng
        for _ in range(commands):
            choice = rng.random()
            if choice < 0.03 and faults:
                self.fault()
            elif choice < 0.08:
                self.sim.run(rng.uniform(0, 0.4))
            elif choice < 0.13:
                self.compare(rng.choice(("DBSIZE", "KEYS *")), rng.choice(DATABASES))
            elif choice < 0.145:
                self.compare(rng.choice(("SWAPDB 0 1", "SWAPDB 1 15", "FLUSHDB")), 15)
            else:
                self.command()

    def migrate(self, target: int) -> None:
        sim = self.sim
        sim.begin(*self.moving, target=target)
        self.activity(50, faults=True)
        while not self.try_handover():
            pass
        self.activity(15, faults=True)
        sim.wait_for_change()
        self.check()

    def try_handover(self) -> bool:
        sim, rng = self.sim, self.rng
        while not sim.is_staged:
            self.activity(2, faults=False)
            sim.run(0.05)
        self.activity(rng.randrange(4), faults=False)
        outcome = sim.start_handover()
        if rng.random() < 0.6:
            sim.run(rng.uniform(0, 0.04))
            self.fault()
        sim.run_until(lambda: not any(n.server.cross_shard.coordinator.exclusive.is_active for n in sim.world.up()))
        sim.wait_caught_up()
        sim.run_until(lambda: not any(node.server.changes.is_map_pending for node in sim.world.up()))
        is_committed = sim.world.cluster_map.copying is None
        if outcome and not (outcome[0] is not None and outcome[0].text.startswith("TIMEOUT")):
            assert is_committed == (outcome[0] is None)
        return is_committed

    def check(self) -> None:
        sim = self.sim
        self.wait_for_next_second()  # so that nothing expires during the check
        for tag, database in product(self.tags, set(DATABASES)):
            self.compare(f"HLEN {{{tag}}}hash", database)  # removes expired fields, which the digest would include
        sim.wait_caught_up()
        machines = [sim.machine(shard) for shard in range(SHARDS)]
        assert reduce(xor, map(_digest, machines)) == _digest(self.reference.machine)
        sim.world.slot_ownership.check_converged()

    def check_replicas(self) -> None:
        sim = self.sim
        for shard in range(SHARDS):
            sim.on(shard, [SWEEP_OP, *(key for keys in Orphans(sim.machine(shard).engine).find() for key in keys)])
        sim.wait_caught_up()
        for shard in range(SHARDS):
            machine, engines = sim.machine(shard), [replica.engine for replica in sim.world.replicas_of(shard)]
            engines[0].reclaim(wholly=True)
            compact(engines[0])
            assert len(set(map(_checksum, engines))) == 1
            assert set(machine.engine.keys_in(PAGES_BUCKET)) == set(_reachable_pages(machine))


def _comparable(line: str, reply: Any) -> Any:
    if isinstance(reply, hiredis.ReplyError):
        return str(reply)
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
    def below(root: Root, order: int, node: TreeNode) -> Iterator[bytes]:
        for at, number in enumerate(node.numbers):
            yield page_key(root.collection_id, number)
            if node.height:
                yield from below(root, order, cache.child(root, order, node, at))

    cache = PageCache(machine.engine)
    for root in map(cache.applied, machine.engine):
        if isinstance(root, Root):
            yield page_key(root.collection_id, 0)
            for order, top in enumerate(root.tops):
                yield from below(root, order, top)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0), (1, 2)])
def test_slots_move_and_return_under_random_commands_and_faults(
    tmp_path: Path, source: int, target: int, seed: int
) -> None:
    rng = random.Random(f"{source} {target} {seed}")
    sim = MigrationSim(
        nodes=3,
        seed=seed,
        page_items_max=rng.choice((4, 16)),
        slot_scan_step_keys=3,
        migration_part_rows=6,
        migration_large_key_bytes=5000,
        migration_probed_pages_max=8,
        migration_delete_keys=2,
    )
    with sim, leading(tmp_path, tunables=sim.world.parameters.tunables) as reference:
        scenario = Scenario(sim, reference, rng, TAGS[source])
        scenario.activity(100, faults=False)
        sim.begin(*scenario.moving, target=target)
        scenario.activity(rng.randrange(5, 30), faults=True)
        sim.cancel()
        scenario.migrate(target)
        scenario.migrate(source)
        scenario.check_replicas()
