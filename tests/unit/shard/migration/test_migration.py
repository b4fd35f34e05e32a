"""Slot migration on one node with three shards. `tests/property/test_migration.py` adds replicas and faults."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv import errors
from respkv.admin.transfer.dumping import live_keys
from respkv.cluster.slots import slot_of
from respkv.commands.core.table import Growth
from respkv.keyspace.collections import pages
from respkv.keyspace.events import Observer
from respkv.keyspace.system import PARTS_BUCKET, TIMERS_BUCKET
from respkv.keyspace.values import ChangeInFlight
from respkv.keyspace.victims import victims
from respkv.reply import NULL_ARRAY, OK
from respkv.shard.cross_shard.steps import TakeSnapshot, step_args
from respkv.shard.migration import copy
from respkv.shard.migration.mover import Phase
from respkv.shard.pipeline.batcher import DiscardingCaller
from respkv.shard.protocol.blocking import Block
from respkv.shard.protocol.cross_shard import CROSS_OP, VALIDATE_OP
from respkv.shard.protocol.migration import ACCEPTED, AdoptEpoch, outdated_routing, request_args
from respkv.shard.protocol.operations import EVICT_OP, EXPIRE_OP, SWEEP_OP
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import WATCH_OP, exec_args
from respkv.shard.state.restriction import Restriction
from tests.support.one_leader import watched
from tests.support.shard_world import ShardWorld, shard_world

A = frozenset((slot_of(b"a"),))
LIBRARY = b"#!lua name=%b\nredis.register_function('%b', function() return 7 end)"


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ShardWorld]:
    """Shard 1 owns all slots except that of `{own}`, which shard 2 owns."""
    monkeypatch.setattr(pages, "PAGE_ITEMS_MAX", 8)
    with shard_world(tmp_path) as world:
        world.owners[slot_of(b"own")] = 2
        yield world


def staged(world: ShardWorld, source: int = 1, target: int = 2) -> None:
    world.begin(source, target, A)
    world.wait_for(Phase.READY)


def add_members(world: ShardWorld, key: str, count: int = 40) -> None:
    world(f"SADD {key} " + " ".join(map(str, range(count))))


def orphans(world: ShardWorld, shard: int) -> list[bytes]:
    return [key for keys in world.machine(shard).orphans.find() for key in keys]


class Recording(Observer):
    def __init__(self) -> None:
        super().__init__()
        self.event_mask = -1
        self.seen: list[Any] = []

    def committed(self, term: int) -> None:
        events, writers, _ = self.take()
        self.seen += [*events, *(key for key in writers if b"{a}" in key)]


@pytest.mark.parametrize("database", [0, 7])
def test_staged_keys_are_invisible_until_the_handover(world: ShardWorld, database: int) -> None:
    for line in ("SET {own}k v EX 50", "SET {a}plain v", "SET {a}volatile v EX 100", "SET {a}expired v PX 10"):
        world(line, database)
    staged(world)
    world.now_ms += 20
    target = world.machine(2)
    keys = target.db.database(database).keys
    assert len(target.engine) == 4
    assert world.on(2, "KEYS *", database) == world.on(2, "SCAN 0", database)[1] == [b"{own}k"]
    assert {world.on(2, "RANDOMKEY", database) for _ in range(10)} == {b"{own}k"}
    assert world.on(2, "DBSIZE", database) == len(keys) == keys.estimate_count() == keys.expiry_figures()[0] == 1
    assert (keys.by_slot(), keys.count_in_slot(slot_of(b"a"))) == ({slot_of(b"own"): 1}, 0)
    assert [name for _, name, _, _ in live_keys(target.db.reader(), world.now_ms)] == [b"{own}k"]
    for policy in ("allkeys-random", "volatile-ttl"):
        assert victims(target.db, policy, 10, 5, random.Random(1)) == [target.db.database(database).stored(b"{own}k")]
    assert target.due(10) == []
    assert world.try_handover() is None
    assert sorted(world.on(2, "KEYS *", database)) == [b"{a}plain", b"{a}volatile", b"{own}k"]
    assert world.on(1, "DBSIZE", database) == 0


def test_expired_staged_keys_do_not_starve_active_expiry(world: ShardWorld) -> None:
    world("SET {own}k v PX 20")
    for number in range(5):
        world(f"SET {{a}}{number} v PX 10")
    staged(world)
    world.now_ms += 30
    assert world.machine(2).due(2) == [b"{own}k"]
    for operation in (EXPIRE_OP, EVICT_OP):
        assert world.on(2, [operation, b"{a}0"]) == 0


def test_field_timers_fire_on_the_owner_only(world: ShardWorld) -> None:
    world("HSET {a}h f v g v")
    world("HPEXPIRE {a}h 10 FIELDS 1 f")
    staged(world)
    world.now_ms += 20
    assert world.machine(2).due(10) == []
    assert world.try_handover() is None
    world.end()
    assert (len(world.machine(2).due(10)), world.machine(1).engine.bucket_size(TIMERS_BUCKET)) == (1, 0)


def test_staging_and_dropping_raise_no_events(world: ShardWorld) -> None:
    world("SET {a}k v")
    add_members(world, "{a}s")
    observers = [Recording() for _ in world.nodes["a"].handles]
    for handle, observer in zip(world.nodes["a"].handles, observers, strict=True):
        handle.observe(observer)
    world.migrate(1, 2, A)
    world.migrate(2, 0, A)
    assert [observer.seen for observer in observers] == [[], [], []]
    world("DEL {a}k")
    assert observers[0].seen


def test_the_source_frees_keys_and_pages(world: ShardWorld) -> None:
    add_members(world, "{a}s")
    source = world.machine(1).engine
    count = source.bucket_size(PARTS_BUCKET)
    world.migrate(1, 2, A)
    assert (len(source), source.bucket_size(PARTS_BUCKET), source.reclaiming) == (0, 0, True)
    assert world.machine(2).engine.bucket_size(PARTS_BUCKET) == count > 2


def test_staged_pages_are_swept_only_after_the_handover(world: ShardWorld) -> None:
    add_members(world, "{a}s")
    orphans(world, 2)
    staged(world)
    world("RENAME {a}s {b}s")
    world.until(lambda: not len(world.machine(2).engine))
    assert orphans(world, 2) == []
    world("RENAME {b}s {a}t")
    add_members(world, "{a}deleted")
    world.until(lambda: len(world.machine(2).engine) == 2)
    world("DEL {a}deleted")
    assert world.try_handover() is None
    assert world("SCARD {a}t") == 40
    found = orphans(world, 2)
    assert world.on(2, [SWEEP_OP, *found]) == len(found) > 2
    assert len(world("SORT {a}t")) == 40


def test_a_delayed_sweep_does_not_hit_a_collection_that_has_returned(world: ShardWorld) -> None:
    add_members(world, "{a}s")
    delayed = world.machine(1).engine.keys_in(PARTS_BUCKET)
    world.migrate(1, 2, A)
    world.migrate(2, 1, A)
    assert world.on(1, [SWEEP_OP, *delayed]) == 0
    assert len(world("SORT {a}s")) == 40


def test_a_large_string_is_sent_once_in_chunks_and_then_as_deltas(world: ShardWorld) -> None:
    value = random.Random(1).randbytes(3 << 20)
    world([b"SET", b"{a}k", value, b"PX", b"5000"])
    world.begin(1, 2, A)
    for _ in range(20):
        world("APPEND {a}k x")
    assert 3 << 20 < world.wait_for(Phase.READY).copied_bytes < 4 << 20
    world("SETRANGE {a}k 0 new")
    assert world.try_handover() is None
    assert (world("GET {a}k") == b"new" + value[3:] + b"x" * 20, world("PTTL {a}k")) == (True, 5000)


def test_a_large_item_announces_a_stall_and_moves_whole(world: ShardWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy, "SLOW_PART_BYTES", 1 << 20)
    stalls: list[None] = []
    monkeypatch.setattr(world.nodes["a"].handles[1].leadership, "extend_election_timeout", lambda: stalls.append(None))
    world([b"HSET", b"{a}h", b"f", bytes(2 << 20)])
    world.migrate(1, 2, A)
    assert (len(stalls), world("HSTRLEN {a}h f")) == (1, 2 << 20)


def test_only_a_shard_that_was_recreated_empty_adopts_the_maps_epoch(world: ShardWorld) -> None:
    assert world.on(2, "SET key value") == OK
    for handle in world.nodes["a"].handles[1:]:
        handle.route(10)
    assert world.on(1, "SET key value") == OK
    assert world.on(2, request_args(AdoptEpoch(10))) == ACCEPTED
    assert [world.machine(shard).slot_epoch for shard in (1, 2)] == [10, 0]


def test_the_target_gets_the_scripts_and_libraries_that_it_lacks(world: ShardWorld) -> None:
    sha = world.on(1, [b"SCRIPT", b"LOAD", b"return 5"])
    world.on(1, [b"FUNCTION", b"LOAD", LIBRARY % (b"new", b"f")])
    world.on(1, [b"FUNCTION", b"LOAD", LIBRARY % (b"both", b"old")])
    world.on(0, [b"FUNCTION", b"LOAD", LIBRARY % (b"both", b"g")])  # a cluster client loads it on each shard in turn
    world.on(0, [b"FUNCTION", b"LOAD", LIBRARY % (b"own", b"h")])
    world.on(0, [b"EVAL", b"return 1", b"0"])  # fills the target's cache
    world.migrate(1, 0, A)
    assert world.on(0, [b"EVALSHA", sha, b"0"]) == 5
    assert [world.on(0, f"FCALL {name} 0") for name in "fgh"] == [7, 7, 7]


@pytest.mark.parametrize(("resource", "error"), [("memory", errors.oom()), ("disk", errors.misconf("it is full"))])
def test_a_full_target_stops_the_copy_until_it_has_room(world: ShardWorld, resource: Any, error: Any) -> None:
    world("SET {a}k v")
    target = world.nodes["a"].handles[2]
    target.refuse(resource, Restriction(error, Growth.ADDS))
    world.begin(1, 2, A)
    status = world.until(lambda: (status := world.status()).problem and status)
    assert status.phase is Phase.COPYING
    assert status.problem == f"the target shard has no room: {error.text}"
    assert len(world.machine(2).engine) == 0
    target.refuse(resource, None)
    assert world.wait_for(Phase.READY).problem == ""


def test_a_cancelled_migration_leaves_nothing_and_cannot_be_handed_over(world: ShardWorld) -> None:
    add_members(world, "{a}s")
    staged(world)
    world.cancel()
    world.wait_for(Phase.DONE)
    target = world.machine(2).engine
    assert (len(target), target.bucket_size(PARTS_BUCKET)) == (0, 0)
    assert "not copying" in world.try_handover().text
    assert world("SCARD {a}s") == 40


def test_transactions_on_all_shards_skip_a_drained_shard(world: ShardWorld) -> None:
    world.on(1, "SET {own}left v")
    world("SET {own}k v")
    cross_shard = world.nodes["a"].cross_shard
    world.ownership = world.ownership._replace(owning=(0, 2))
    cross_shard.follow(world.ownership)
    assert [world(line) for line in ("DBSIZE", "SWAPDB 0 1", "FLUSHALL")] == [1, OK, OK]
    assert world.on(0, exec_args([], [step_args(TakeSnapshot())], CROSS_OP))[0] == [0, 2]
    cross_shard.cuts.close()
    assert world.on(1, "DBSIZE") == 1


def test_a_handover_for_another_map_changes_nothing(world: ShardWorld) -> None:
    staged(world)
    world.revision = 5
    outcome = world.start_handover()
    assert "cluster map has changed" in world.until(lambda: outcome)[0].text
    assert [world.machine(shard).slot_epoch for shard in (1, 2)] == [0, 0]


def test_a_handover_waits_for_a_backlog(world: ShardWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy, "FINAL_ROWS", 2)
    staged(world)
    world.are_movers_running = False
    world("MSET {a}1 v {a}2 v {a}3 v")
    assert "not copied enough" in world.try_handover().text
    world.are_movers_running = True
    world.until(lambda: len(world.machine(2).engine) == 3)
    assert world.try_handover() is None


def test_the_handover_includes_a_part_that_the_target_has_not_written(world: ShardWorld) -> None:
    staged(world)
    world.nodes["a"].handles[2].refuse("memory", Restriction(errors.oom(), Growth.ADDS))
    world("SET {a}k v")
    world.until(lambda: world.status().problem)
    assert world.try_handover() is None
    assert world("GET {a}k") == b"v"


def test_shard_0_executes_no_write_together_with_the_handover(world: ShardWorld) -> None:
    world.migrate(1, 0, A)
    staged(world, 0, 2)
    home, epochs = world.nodes["a"].handles[0], []
    home.state.on_slot_epoch = lambda: epochs.append((home.state.slot_epoch, home.inflight.proposals.copy()))
    outcome = world.start_handover()
    while not outcome:
        assert b"{b}k" not in world.machine(0).engine
        home.batcher.join(DiscardingCaller())
        home.batcher.put(slot_of(b"{b}k"), b"{b}k", b"v")
        world.step()
    assert (outcome, epochs) == ([None], [(20, {})])


def test_all_reads_wait_while_the_handover_is_prepared(world: ShardWorld) -> None:
    world("SET {a}k v")
    staged(world)
    source, handle = world.machine(1), world.nodes["a"].handles[1]
    assert source.read([b"GET", b"{a}k"]) == b"v"
    world.start_handover()
    world.until(lambda: source.locks.are_held)
    with pytest.raises(ChangeInFlight):
        source.read([b"GET", b"{a}k"])
    assert (handle.get_cached(b"{a}k"), handle.get_plain(slot_of(b"a"), b"{a}k")) == (None, False)


def test_the_slot_epoch_is_reported_and_survives_a_restart(world: ShardWorld) -> None:
    state, seen = world.nodes["a"].handles[2].state, []
    state.on_slot_epoch = lambda: seen.append(state.slot_epoch)
    world.migrate(1, 2, A)
    world.restart("a")
    assert (seen, [handle.state.slot_epoch for handle in world.nodes["a"].handles]) == ([10], [0, 10, 10])


def test_watches_waiters_and_reads_of_moved_keys_end(world: ShardWorld) -> None:
    watches = watched((b"{a}k", b"{b}k"), world.on(1, [WATCH_OP, b"{a}k", b"{b}k"]))
    for number, key in enumerate((b"{a}l", b"{b}l")):
        world.on(1, Block("a", number, 0, -1, [b"BLPOP", key, b"0"]).encode())
    staged(world)
    validation = [VALIDATE_OP, b"%d" % world.machine(1).applied, b"%d" % world.now_ms, b"{a}k"]
    assert world.on(1, validation) == 1
    assert world.try_handover() is None
    assert world.on(1, validation) == 0
    assert list(world.machine(1).wait_queues.of_key) == [b"{b}l"]
    world.end()
    world.migrate(2, 1, A)
    assert [world.on(1, exec_args([each], [])) for each in watches] == [NULL_ARRAY, []]


@pytest.mark.parametrize("database", [0, 3])
def test_a_blocked_move_does_not_push_to_a_key_that_has_moved(world: ShardWorld, database: int) -> None:
    move = sent_by(database, b"", [b"BLMOVE", b"{b}from", b"{a}to", b"LEFT", b"LEFT", b"0"])
    _, known, *_ = world.on(1, Block("a", 1, 0, -1, move).encode())
    world.migrate(1, 2, A)
    assert world("RPUSH {b}from element", database) == 1
    assert world("LRANGE {b}from 0 -1", database) == [b"element"]
    machine = world.machine(1)
    again = Block("a", 1, 0, known, move).encode()
    reply = machine.wait_queues.block(again, machine.db, pytest.fail, owns=lambda keys: b"{a}to" not in keys)
    assert reply == outdated_routing()


@pytest.mark.parametrize("restarts", [False, True])
def test_a_key_that_expired_on_the_source_stays_expired(world: ShardWorld, restarts: bool) -> None:
    world("SET {a}k v PX 500")
    staged(world)
    world.skew_ms[1] = 900
    assert world.try_handover() is None
    world.until(lambda: world.machine(2).slot_epoch)
    if restarts:
        world.restart("a")
    assert world("GET {a}k") is None


def test_a_handover_waits_while_the_targets_own_keys_would_expire_early(world: ShardWorld) -> None:
    assert world("SET {own}k v EX 10") == OK
    staged(world)
    world.skew_ms[1] = 60_000
    assert "clock is 60000 ms ahead" in world.try_handover().text
    world("DEL {own}k")
    assert world.try_handover() is None
