"""Flushes of the source (shard 1) and the target (shard 2) during a slot migration."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from respkv.cluster.slots import slot_of
from respkv.keyspace.collections import pages
from respkv.keyspace.slots import Attempt, decode_slot_record, encode_slot_record
from respkv.reply import OK
from respkv.shard.migration import copy
from respkv.shard.migration.mover import Phase
from respkv.shard.protocol.migration import REFUSED, Chunk, Row, Stage, not_caught_up, request_args
from respkv.shard.state import migration as ops
from tests.support.shard_world import STEPS_PER_TICK, ShardWorld, shard_world

MOVING = frozenset((slot_of(b"a"), slot_of(b"b")))
NEIGHBOR = next(b"%d" % n for n in range(99_999) if slot_of(b"%d" % n) == slot_of(b"a") ^ 1)  # shares a bucket


class EarlierStage(msgspec.Struct, array_like=True, tag="Stage"):
    """`Stage` as release 0.2 decodes it."""

    attempt: Attempt
    number: int
    rows: list[Row]
    chunk: Chunk | None = None


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ShardWorld]:
    monkeypatch.setattr(pages, "PAGE_ITEMS_MAX", 8)
    monkeypatch.setattr(copy, "PART_ROWS", 4)
    monkeypatch.setattr(ops, "PURGE_KEYS", 2)
    with shard_world(tmp_path) as world:
        world.owners[slot_of(NEIGHBOR)] = 2
        yield world


def staged(world: ShardWorld) -> Attempt:
    world.begin(1, 2, MOVING)
    world.wait_for(Phase.READY)
    return world.machine(2).db.slot_record.attempt


def hand_over(world: ShardWorld) -> None:
    while (error := world.try_handover()) is not None:
        assert error == not_caught_up()
        world.step(STEPS_PER_TICK)


@pytest.mark.parametrize("shard", [1, 2])
@pytest.mark.parametrize(("flush", "database"), [("FLUSHALL", 0), ("FLUSHDB", 0), ("FLUSHDB", 3)])
def test_an_attempt_outlasts_a_flush_of_either_shard(world: ShardWorld, shard: int, flush: str, database: int) -> None:
    for each in (0, 3):
        world("MSET {a}1 v {a}2 v {a}3 v {b}1 v {b}2 v", each)
        world("SADD {a}set " + " ".join(map(str, range(40))), each)
        world([b"SET", NEIGHBOR, b"v"], each)
    attempt = staged(world)
    world.are_movers_running = False
    world.on(shard, flush, database)
    world("SET {a}later v", database)
    assert world.try_handover() == not_caught_up()
    world.are_movers_running = True
    world.until(lambda: world.status().phase is Phase.READY and not world.machine(2).db.slot_record.flushed)
    assert world.machine(2).db.slot_record.attempt == attempt
    hand_over(world)
    for each in (0, 3):
        flushed = shard if flush == "FLUSHALL" or each == database else None
        assert world("EXISTS {a}1 {a}2 {a}3 {b}1 {b}2", each) == (0 if flushed == 1 else 5)
        assert world("SMISMEMBER {a}set 0 20 39", each) == [int(flushed != 1)] * 3
        assert world([b"EXISTS", NEIGHBOR], each) == (flushed != 2)
    assert world("GET {a}later", database) == b"v"


@pytest.mark.parametrize("disturbance", ["FLUSHDB", "SWAPDB 1 2", "FLUSHALL"])
def test_the_copy_becomes_ready_under_constant_flushes(world: ShardWorld, disturbance: str) -> None:
    world("MSET " + " ".join(f"{{a}}{number} v" for number in range(200)))
    world.begin(1, 2, MOVING)
    for _ in range(300):
        world("SET {a}page v", 1)
        assert world(disturbance, 1) == OK
        if world.status().phase is Phase.READY:
            break
    assert world.status().phase is Phase.READY
    hand_over(world)
    assert world("DBSIZE") == (0 if disturbance == "FLUSHALL" else 200)
    assert disturbance.startswith("SWAPDB") or not world("EXISTS {a}page", 1)


def test_a_large_string_that_the_target_has_flushed_is_sent_whole_again(world: ShardWorld) -> None:
    value = b"v" * (2 * copy.LARGE_BYTES)
    world([b"SET", b"{a}large", value])
    staged(world)
    world.on(2, "FLUSHDB")
    world("APPEND {a}large tail")
    hand_over(world)
    assert world("GET {a}large") == value + b"tail"


def test_a_flush_of_the_target_makes_an_earlier_release_refuse_the_attempt(world: ShardWorld) -> None:
    attempt = staged(world)
    world.are_movers_running = False
    world.on(2, "FLUSHDB")
    record = world.machine(2).db.slot_record
    fields = msgspec.msgpack.decode(encode_slot_record(record))
    assert decode_slot_record(msgspec.msgpack.encode(fields[:-1])) == replace(record, flushed=frozenset())
    assert record.parts < 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(world.machine(2).db), "read_slot_record", lambda _: replace(record, flushed=frozenset()))
        assert world.on(2, request_args(Stage(attempt, record.part_count, []))) == REFUSED


def test_a_target_that_ignores_purges_gets_a_new_attempt_and_the_cause_is_reported(
    world: ShardWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decode_stage(encoded: bytes) -> Any:
        return Stage(*msgspec.structs.astuple(msgspec.msgpack.decode(encoded, type=EarlierStage)))

    monkeypatch.setattr(ops, "decode_stage", decode_stage)
    world("SET {a}kept v")
    staged(world)
    for _ in range(2):
        world("SET {a}flushed v", 1)
        world.until(lambda: len(world.machine(2).engine) == 2)
        attempt = world.machine(2).db.slot_record.attempt
        world.on(1, "FLUSHDB", 1)
        world.until(lambda: world.machine(2).db.slot_record.attempt != attempt)  # noqa: B023
    assert world.status().problem == (
        "the copy has started again 2 times, because a database was flushed, and the target shard's leader runs an"
        " earlier release"
    )
    assert world.wait_for(Phase.READY).problem == ""
    hand_over(world)
    assert (world("GET {a}kept"), world("GET {a}flushed", 1)) == (b"v", None)
