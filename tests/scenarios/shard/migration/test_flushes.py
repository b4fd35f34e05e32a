"""Flushes of the source (shard 1) and the target (shard 2) during a slot migration."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import decode_slot_record, encode_slot_record
from respkv.shard.protocol.migration import REFUSED, Stage, not_caught_up, request_args
from tests.scenarios.shard.migration.support import MigrationSim, movers_paused

MOVING = ("g", "c")  # both of shard 1
NEIGHBOR = next(str(n) for n in range(99_999) if slot_of(b"%d" % n) == slot_of(b"g") ^ 1)  # shares a bucket


@pytest.fixture
def sim():
    with MigrationSim(page_items_max=8, migration_part_rows=4, migration_delete_keys=2) as sim:
        yield sim


def staged(sim):
    sim.stage(*MOVING)
    return sim.machine(2).db.slot_record.attempt


def hand_over(sim):
    while (error := sim.try_handover()) is not None:
        assert error == not_caught_up()
        sim.run(0.1)


@pytest.mark.parametrize("shard", [1, 2])
@pytest.mark.parametrize(("flush", "database"), [("FLUSHALL", 0), ("FLUSHDB", 0), ("FLUSHDB", 3)])
def test_an_attempt_outlasts_a_flush_of_either_shard(sim, shard, flush, database):
    sim.migrate(NEIGHBOR)
    for each in (0, 3):
        sim("MSET {g}1 v {g}2 v {g}3 v {c}1 v {c}2 v", each)
        sim("SADD {g}set " + " ".join(map(str, range(40))), each)
        sim(f"SET {NEIGHBOR} v", each)
    attempt = staged(sim)
    with movers_paused():
        sim.on(shard, flush, database)
        sim("SET {g}later v", database)
        assert sim.try_handover() == not_caught_up()
    sim.run_until(lambda: sim.is_staged and not sim.machine(2).db.slot_record.flushed)
    assert sim.machine(2).db.slot_record.attempt == attempt
    hand_over(sim)
    for each in (0, 3):
        flushed = shard if flush == "FLUSHALL" or each == database else None
        assert sim("EXISTS {g}1 {g}2 {g}3 {c}1 {c}2", each) == (0 if flushed == 1 else 5)
        assert sim("SMISMEMBER {g}set 0 20 39", each) == [int(flushed != 1)] * 3
        assert sim(f"EXISTS {NEIGHBOR}", each) == (flushed != 2)
    assert sim("GET {g}later", database) == b"v"


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("disturbance", ["FLUSHDB", "SWAPDB 1 2", "FLUSHALL"])
def test_the_copy_becomes_ready_under_constant_flushes(sim, disturbance):
    sim("MSET " + " ".join(f"{{g}}{number} v" for number in range(200)))
    sim.begin(*MOVING)
    for _ in range(300):
        sim("SET {g}page v", 1)
        assert sim(disturbance, 1) == b"OK"
        if sim.is_staged:
            break
    assert sim.is_staged
    hand_over(sim)
    assert sim("DBSIZE") == (0 if disturbance == "FLUSHALL" else 200)
    assert disturbance.startswith("SWAPDB") or not sim("EXISTS {g}page", 1)


def test_a_large_string_that_the_target_has_flushed_is_sent_whole_again(sim):
    value = b"v" * (2 * DEFAULT_TUNABLES.migration_large_key_bytes)
    sim([b"SET", b"{g}large", value])
    staged(sim)
    sim.on(2, "FLUSHDB")
    sim("APPEND {g}large tail")
    hand_over(sim)
    assert sim("GET {g}large") == value + b"tail"


def test_a_flush_of_the_target_makes_an_earlier_release_refuse_the_attempt(sim, monkeypatch):
    attempt, db = staged(sim), sim.machine(2).db
    with movers_paused():
        sim.on(2, "FLUSHDB")
        record = db.slot_record
        fields = msgspec.msgpack.decode(encode_slot_record(record))
        assert decode_slot_record(msgspec.msgpack.encode(fields[:-1])) == replace(record, flushed=frozenset())
        assert record.parts < 0
        monkeypatch.setattr(type(db), "read_slot_record", lambda _: replace(record, flushed=frozenset()))
        assert sim.on(2, request_args(Stage(attempt, record.part_count, []))) == REFUSED
