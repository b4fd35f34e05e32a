"""Slot migration on one node with three shards. `tests/property/test_migration.py` adds replicas and faults."""

from __future__ import annotations

import random
import re
from functools import partial
from unittest.mock import patch

import pytest

from respkv.admin.transfer.dumping import live_keys
from respkv.commands.core.table import Growth
from respkv.control.planning import planner
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.db import Db
from respkv.keyspace.events import Observer
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import CopyAttempt
from respkv.keyspace.system import PAGES_BUCKET, TIMERS_BUCKET
from respkv.keyspace.values import ChangeInFlight
from respkv.keyspace.victims import victims
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, OK
from respkv.shard.cross_shard.steps import TakeSnapshot, step_args
from respkv.shard.migration import copy
from respkv.shard.protocol.blocking import Block
from respkv.shard.protocol.cross_shard import CROSS_OP, VALIDATE_OP
from respkv.shard.protocol.migration import (
    ACCEPTED,
    REFUSED,
    AdoptEpoch,
    Import,
    not_caught_up,
    outdated_routing,
    request_args,
)
from respkv.shard.protocol.operations import EVICT_OP, EXPIRE_OP, SWEEP_OP
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import WATCH_OP, exec_args
from respkv.shard.state.restriction import Restriction
from respkv.storage.record import Record
from tests.scenarios.shard.migration.support import MigrationSim, movers_paused
from tests.sim.slot_moves import finish_move, submit_change
from tests.support.one_leader import watched
from tests.support.type_samples import UNKNOWN_TYPE

LIBRARY = b"#!lua name=%b\nredis.register_function('%b', function() return 7 end)"


@pytest.fixture
def sim():
    """Expired keys and orphaned pages stay until the test removes them."""
    with MigrationSim(page_items_max=8) as sim:
        sim("DEBUG SET-ACTIVE-EXPIRE 0")
        for replica in sim["a"].replicas.values():
            replica.cleanup.start = lambda: None
        yield sim


def add_members(sim, key):
    sim(f"SADD {key} " + " ".join(map(str, range(40))))


def orphans(sim, shard):
    return [key for keys in Orphans(sim.machine(shard).engine).find() for key in keys]


class Recording(Observer):
    def __init__(self):
        super().__init__()
        self.event_mask = -1
        self.seen = []

    def committed(self, term):
        events, writers, _ = self.take()
        self.seen += [*events, *(key for key in writers if b"{g}" in key)]


@pytest.mark.parametrize("database", [0, 7])
def test_staged_keys_are_invisible_until_the_handover(sim, database):
    for line in ("SET {two}k v EX 50", "SET {g}plain v", "SET {g}volatile v EX 100", "SET {g}expired v EX 2"):
        sim(line, database)
    sim.stage("g")
    sim.run(2)
    target = sim.machine(2)
    keys = target.db.database(database).keys
    assert len(target.engine) == 4
    assert sim.on(2, "KEYS *", database) == sim.on(2, "SCAN 0", database)[1] == [b"{two}k"]
    assert {sim.on(2, "RANDOMKEY", database) for _ in range(10)} == {b"{two}k"}
    assert sim.on(2, "DBSIZE", database) == len(keys) == keys.estimate_count() == keys.expiry_figures()[0] == 1
    assert (keys.by_slot(), keys.count_in_slot(slot_of(b"g"))) == ({slot_of(b"two"): 1}, 0)
    assert [key.name for key in live_keys(target.db.reader(), target.time.now_ms())] == [b"{two}k"]
    for policy in ("allkeys-random", "volatile-ttl"):
        assert victims(target.db, policy, 10, 5, random.Random(1)) == [target.db.database(database).stored(b"{two}k")]
    assert target.due(10) == []
    assert sim.try_handover() is None
    assert sorted(sim.on(2, "KEYS *", database)) == [b"{g}plain", b"{g}volatile", b"{two}k"]
    assert sim.on(1, "DBSIZE", database) == 0


def test_expired_staged_keys_do_not_starve_active_expiry(sim):
    sim("SET {two}k v PX 2100")
    for number in range(5):
        sim(f"SET {{g}}{number} v PX 1900")
    sim.stage("g")
    sim.run(2.1)
    assert sim.machine(2).due(2) == [b"{two}k"]
    for operation in (EXPIRE_OP, EVICT_OP):
        assert sim.on(2, [operation, b"{g}0"]) == 0


def test_field_timers_fire_on_the_owner_only(sim):
    sim("HSET {g}h f v g v")
    sim("HPEXPIRE {g}h 2000 FIELDS 1 f")
    sim.stage("g")
    sim.run(2)
    assert sim.machine(2).due(10) == []
    assert sim.try_handover() is None
    sim.wait_for_change()
    assert (len(sim.machine(2).due(10)), sim.machine(1).engine.bucket_size(TIMERS_BUCKET)) == (1, 0)


def test_staging_and_dropping_raise_no_events(sim):
    sim("SET {g}k v")
    add_members(sim, "{g}s")
    observers = [Recording() for _ in sim["a"].core.handles]
    for handle, observer in zip(sim["a"].core.handles, observers, strict=True):
        handle.state.observe(observer)
    sim.migrate("g")
    sim.migrate("g", target=0)
    assert [observer.seen for observer in observers] == [[], [], []]
    sim("DEL {g}k")
    assert observers[0].seen


def test_a_value_of_an_unknown_type_fails_its_commands_and_blocks_the_copy_until_it_is_deleted(sim):
    sim("SET {g}k v")
    with patch.object(Db, "copy", lambda db, *_: db.set_record(b"{g}unknown", Record(UNKNOWN_TYPE, 0, b"\x80"))):
        sim("COPY {g}k {g}unknown")
    sim.expects_internal_errors = True
    assert [str(sim(line)) for line in ("HLEN {g}unknown", "HSET {g}unknown f v")] == [errors.internal().text] * 2
    sim.begin("g")
    sim.run_until(lambda: f"unknown data type {UNKNOWN_TYPE}" in sim.problem)
    assert sim("DEL {g}unknown") == 1
    sim.wait_until_staged()


def test_the_source_frees_keys_and_pages(sim):
    add_members(sim, "{g}s")
    source = sim.machine(1).engine
    count = source.bucket_size(PAGES_BUCKET)
    sim.stage("g")
    assert sim.try_handover() is None
    sim.run_until("drop_end_proposed")
    sim.run_until(lambda: not sim.machine(1).db.slot_record.dropping)
    assert (len(source), source.bucket_size(PAGES_BUCKET)) == (0, 0)
    sim.run_until(lambda: source.reclaiming)
    assert sim.machine(2).engine.bucket_size(PAGES_BUCKET) == count > 2


def test_the_target_frees_the_space_of_a_cancelled_migration(sim):
    sim("SET {g}k v")
    sim.stage("g")
    with patch.object(sim.machine(2).engine, "reclaim") as reclaim:
        sim.cancel()
    reclaim.assert_called_with(wholly=True)


def test_staged_pages_are_swept_only_after_the_handover(sim):
    add_members(sim, "{g}s")
    sim.stage("g")
    sim("RENAME {g}s {s}s")
    sim.run_until(lambda: not len(sim.machine(2).engine))
    assert orphans(sim, 2) == []
    sim("RENAME {s}s {g}t")
    add_members(sim, "{g}deleted")
    sim.run_until(lambda: len(sim.machine(2).engine) == 2)
    sim("DEL {g}deleted")
    assert sim.try_handover() is None
    assert sim("SCARD {g}t") == 40
    found = orphans(sim, 2)
    assert sim.on(2, [SWEEP_OP, *found]) == len(found) > 2
    assert len(sim("SORT {g}t")) == 40


def test_the_target_removes_staged_orphans_by_itself(sim):
    del sim.replica(sim.leader(2), 2).cleanup.start
    add_members(sim, "{g}s")
    sim.stage("g")
    sim.run(1)
    sim("DEL {g}s")
    sim.run(1)
    assert sim.try_handover() is None
    sim.run_until(lambda: not sim.machine(2).engine.bucket_size(PAGES_BUCKET))


def test_a_delayed_sweep_does_not_hit_a_collection_that_has_returned(sim):
    add_members(sim, "{g}s")
    delayed = sim.machine(1).engine.keys_in(PAGES_BUCKET)
    sim.migrate("g")
    sim.migrate("g", target=1)
    assert sim.on(1, [SWEEP_OP, *delayed]) == 0
    assert len(sim("SORT {g}s")) == 40


def test_a_large_string_is_sent_once_in_chunks_and_then_as_deltas(sim):
    value = random.Random(1).randbytes(3 << 20)
    sim([b"SET", b"{g}k", value, b"EX", b"500"])
    expiry = sim("PEXPIRETIME {g}k")
    sim.begin("g")
    for _ in range(20):
        sim("APPEND {g}k x")
    sim.wait_until_staged()
    assert 3 << 20 < sim.machine(1).migration.copy.copied_bytes < 4 << 20
    sim("SETRANGE {g}k 0 new")
    assert sim.try_handover() is None
    assert (sim("GET {g}k") == b"new" + value[3:] + b"x" * 20, sim("PEXPIRETIME {g}k")) == (True, expiry)


def test_a_large_item_announces_a_stall_and_moves_whole():
    with MigrationSim(migration_slow_part_bytes=1 << 20) as sim:
        stalls, target = [], sim.machine(2).suspender
        bystander = sim.handle("a", 0)
        bystander.attachment.announce_stall = lambda seconds: seconds and stalls.append(target.expects_stall)
        sim([b"HSET", b"{g}h", b"f", bytes(2 << 20)])
        sim.migrate("g")
        assert stalls == [False, True]  # before the source reads it, and before the target on the same node stores it
        assert sim("HSTRLEN {g}h f") == 2 << 20


def test_only_a_shard_that_was_recreated_empty_adopts_the_maps_epoch(sim):
    assert sim("SET {two}k v") == b"OK"
    for shard in (1, 2):
        sim.act("a", partial(sim.handle("a", shard).route, 10))
    assert sim("SET {s}k v") == b"OK"
    assert sim.on(2, request_args(AdoptEpoch(10))) == ACCEPTED
    assert [sim.machine(shard).slot_epoch for shard in (1, 2)] == [10, 0]


def test_the_target_gets_the_scripts_and_libraries_that_it_lacks(sim):
    sha = sim.on(1, [b"SCRIPT", b"LOAD", b"return 5"])
    sim.on(1, [b"FUNCTION", b"LOAD", LIBRARY % (b"new", b"f")])
    sim.on(1, [b"FUNCTION", b"LOAD", LIBRARY % (b"both", b"old")])
    sim.on(0, [b"FUNCTION", b"LOAD", LIBRARY % (b"both", b"g")])  # a cluster client loads it on each shard in turn
    sim.on(0, [b"FUNCTION", b"LOAD", LIBRARY % (b"own", b"h")])
    sim.on(0, [b"EVAL", b"return 1", b"0"])  # fills the target's cache
    sim.migrate("g", target=0)
    assert sim.on(0, [b"EVALSHA", sha, b"0"]) == 5
    assert [sim.on(0, f"FCALL {name} 0") for name in "fgh"] == [7, 7, 7]


@pytest.mark.parametrize("error", [errors.oom(), errors.misconf("it is full")], ids=["memory", "disk"])
def test_a_full_target_stops_the_copy_until_it_has_room(sim, error):
    sim("SET {g}k v")
    target = sim.handle("a", 2)
    target.admission.resource_restriction = Restriction(error, Growth.ADDS)  # before any report shows the shortage
    sim.begin("g")
    assert sim.run_until(lambda: sim.problem) == f"the target shard has no room: {error.text}"
    assert (sim.is_staged, len(sim.machine(2).engine)) == (False, 0)
    target.admission.resource_restriction = None
    sim.wait_until_staged()


def test_a_cancelled_migration_leaves_nothing_and_cannot_be_handed_over(sim):
    add_members(sim, "{g}s")
    sim.stage("g")
    sim.cancel()
    target = sim.machine(2).engine
    assert (len(target), target.bucket_size(PAGES_BUCKET)) == (0, 0)
    assert "not copying" in sim.try_handover().text
    assert sim("SCARD {g}s") == 40


def test_transactions_on_all_shards_skip_a_drained_shard(sim):
    def on_all_shards(args):
        return sim.on(0, exec_args([], [args], CROSS_OP))

    sim("MSET {s}left v {two}k v")
    server = sim["a"].server
    server.router.ownership = server.router.ownership._replace(owning=(0, 2))
    replies = [on_all_shards(line.split())[1] for line in (b"DBSIZE", b"SWAPDB 0 1", b"FLUSHALL")]
    assert replies == [[1], [OK], [OK]]
    assert on_all_shards(step_args(TakeSnapshot()))[0] == [0, 2]
    server.cross_shard.cuts.close()
    assert sim.on(1, "DBSIZE") == 1


def test_a_handover_for_another_map_changes_nothing(sim):
    sim.stage("g")
    assert "cluster map has changed" in sim.try_handover(known_revision=sim.world.cluster_map.revision - 1).text
    assert [sim.machine(shard).slot_epoch for shard in (1, 2)] == [0, 0]


def test_a_handover_waits_for_a_backlog(sim):
    count = copy.FINAL_ROWS + 1
    sim.stage("g")
    with movers_paused():
        sim("MSET " + " ".join(f"{{g}}{number} v" for number in range(count)))
        assert "not copied enough" in sim.try_handover().text
    sim.run_until(lambda: len(sim.machine(2).engine) == count)
    assert sim.try_handover() is None


def test_a_migration_that_is_cancelled_before_its_first_request_ends_and_refuses_that_request(sim):
    with movers_paused():
        sim.begin("g")
        submit_change(sim, partial(planner.cancel, rolls_back=False))
        sim.run(1)
        assert sim.world.cluster_map.change is not None
    sim.wait_for_change()
    late = Import(CopyAttempt(sim.migration.id, 1, 1), frozenset(sim.migration.slots))
    assert sim.on(2, request_args(late)) == REFUSED


def test_shard_0_takes_over_slots_after_it_was_idle(sim):
    sim("MSET {a}1 v {g}1 v")
    sim.stage("g", target=0)
    with movers_paused():
        sim.run(2)
        assert sim.try_handover() is None


def test_a_handover_waits_for_the_pages_that_a_scan_has_yet_to_find():
    def refill_unless_pages_are_due(self):
        if not self._unscanned:
            refill(self)

    refill = copy.SlotCopy._refill
    with MigrationSim(page_items_max=8, migration_probed_pages_max=1) as sim:
        sim.stage("g")
        with patch.object(copy.SlotCopy, "_refill", refill_unless_pages_are_due):
            add_members(sim, "{g}s")
            sim.run_until(lambda: sim.machine(1).migration.copy._unscanned)
            assert sim.try_handover() == not_caught_up()
        finish_move(sim)
        assert len(sim("SMEMBERS {g}s")) == 40


def test_the_handover_includes_a_part_that_the_target_has_not_written(sim):
    sim.stage("g")
    sim.handle("a", 2).admission.resource_restriction = Restriction(errors.oom(), Growth.ADDS)
    sim("SET {g}k v")
    sim.run_until(lambda: sim.problem)
    assert sim.try_handover() is None
    assert sim("GET {g}k") == b"v"


def test_shard_0_executes_no_write_together_with_the_handover(sim):
    sim.stage("a")
    home, outcome, clients = sim.handle("a", 0), sim.start_handover(), []
    while not home.state.slot_epoch:
        assert b"{m}k" not in home.state.reader.engine
        assert len(home.inflight.proposals) <= 1
        clients.append(sim.send("a", "SET {m}k v"))
        sim.world.step_until(lambda: home.state.slot_epoch, 0.001)
    assert (b"{m}k" in home.state.reader.engine, home.inflight.proposals) == (False, {})
    assert sim.run_until(lambda: outcome) == [None]
    assert str(clients[0].reply()) == outdated_routing().text


def test_all_reads_wait_while_the_handover_is_prepared(sim):
    sim("SET {g}k v")
    sim.stage("g")
    source, handle = sim.machine(1), sim.handle("a", 1)
    assert source.read([b"GET", b"{g}k"]) == b"v"
    sim.start_handover()
    sim.run_until("prepare_committed", shard=1)
    with pytest.raises(ChangeInFlight):
        source.read([b"GET", b"{g}k"])
    assert (handle.state.get_cached(b"{g}k"), handle.state.get_plain(slot_of(b"g"), b"{g}k")) == (None, False)


def test_the_slot_epoch_is_reported_and_survives_a_restart(sim):
    state, seen = sim.handle("a", 2).state, []
    report = state.on_slot_epoch
    state.on_slot_epoch = lambda: (seen.append(state.slot_epoch), report())
    sim.migrate("g")
    epoch = sim.successor.topology.epoch
    sim.restart("a")
    assert (seen, [handle.state.slot_epoch for handle in sim["a"].core.handles]) == ([epoch], [0, epoch, epoch])


def test_watches_waiters_and_reads_of_moved_keys_end(sim):
    watches = watched((b"{g}k", b"{s}k"), sim.on(1, [WATCH_OP, b"{g}k", b"{s}k"]))
    for number, key in enumerate((b"{g}l", b"{s}l")):
        sim.on(1, Block("a", number, 0, -1, [b"BLPOP", key, b"0"]).encode())
    sim.stage("g")
    validation = [VALIDATE_OP, b"%d" % sim.machine(1).applied, b"%d" % sim.machine(1).time.now_ms(), b"{g}k"]
    assert sim.on(1, validation) == 1
    assert sim.try_handover() is None
    assert sim.on(1, validation) == 0
    assert list(sim.machine(1).wait_queues.of_key) == [b"{s}l"]
    sim.wait_for_change()
    sim.migrate("g", target=1)
    assert [sim.on(1, exec_args([each], [])) for each in watches] == [NULL_ARRAY, []]


@pytest.mark.parametrize("database", [0, 3])
def test_a_blocked_move_does_not_push_to_a_key_that_has_moved(sim, database):
    move = sent_by(database, b"", [b"BLMOVE", b"{s}from", b"{g}to", b"LEFT", b"LEFT", b"0"])
    _, known, *_ = sim.on(1, Block("a", 1, 0, -1, move).encode())
    sim.migrate("g")
    assert sim("RPUSH {s}from element", database) == 1
    assert sim("LRANGE {s}from 0 -1", database) == [b"element"]
    machine = sim.machine(1)
    again = Block("a", 1, 0, known, move).encode()
    reply = machine.wait_queues.block(again, machine.db, pytest.fail, owns=lambda keys: b"{g}to" not in keys)
    assert reply == outdated_routing()


def advance_clock_of_source(sim, by_ms):
    time = sim.machine(1).time
    time.advance_to(time.now_ms() + by_ms)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_key_that_expired_on_the_source_stays_expired(sim, restarts):
    sim("SET {g}k v EX 60")
    sim.stage("g")
    advance_clock_of_source(sim, 60_000)
    assert sim.try_handover() is None
    assert b"{g}k" in sim.machine(2).engine
    if restarts:
        sim.restart("a")
        sim.wait_caught_up()
    assert sim("GET {g}k") is None


def test_a_handover_waits_while_the_targets_own_keys_would_expire_early(sim):
    sim("SET {two}k v EX 10")
    sim.stage("g")
    advance_clock_of_source(sim, 60_000)
    assert re.search(r"source shard's clock is (599|600)\d\d ms ahead", sim.try_handover().text)
    sim("DEL {two}k")
    assert sim.try_handover() is None
