"""Recovery of shards that return to different moments of a slot migration."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from respkv.cli.recover import _refuse_lost_slots
from respkv.cluster import migration
from respkv.cluster.map import Change, ClusterMap, Migration
from respkv.cluster.planner import Refused
from respkv.cluster.slots import SLOTS, slot_of
from respkv.cluster.topology import Node, Topology
from respkv.keyspace.collections import pages
from respkv.keyspace.slots import SlotRecord
from respkv.keyspace.system import SLOT_RECORD_KEY, TIMERS_BUCKET
from respkv.node.recovery.plan import make_plan
from respkv.node.recovery.report import actions, warnings
from respkv.node.recovery.slot_owners import reconcile
from respkv.node.recovery.slot_state import SlotRewrite, SlotState, SlotSummary, open_data, rewrite_slots, slots_in
from respkv.node.recovery.survey import Contents, ReplicaSummary, Survivor
from respkv.raft.chunking import LAST, collect
from respkv.raft.journal import Journal
from respkv.shard.migration import copy, dropper
from respkv.shard.migration.mover import Phase
from respkv.shard.protocol.cross_shard import CROSS_OP
from respkv.shard.protocol.entry import columns_of, decode_entry, is_entry
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.machine import Machine
from tests.support.one_leader import T
from tests.support.shard_world import ShardWorld, _UnsyncedDisk, shard_world

SOURCE, TARGET = 1, 2
A, B = slot_of(b"a"), slot_of(b"b")
MOVED = tuple(sorted((A, slot_of(b"empty"))))
NODES = [Node("n1", "10.0.0.1", 6379, 7379, 16379)]
Log = list[tuple[bytes, int, int]]


def cluster_maps() -> tuple[ClusterMap, ClusterMap]:
    """Returns the maps before and after the handover that `ShardWorld` performs for its first migration."""
    topology = Topology.build(NODES, shards=3, replicas=1)
    tokens = ((0,), (SLOTS - 1,), ())
    shards = tuple(replace(shard, tokens=tokens[shard.id]) for shard in topology.shards)
    placement = (("n1",),) * 3
    change = Change(
        title="shard add", previous=placement, goal=placement, migration=Migration(1, SOURCE, TARGET, MOVED)
    )
    before = ClusterMap(revision=1, version=2, founding="", topology=replace(topology, epoch=9, shards=shards))
    before = replace(before, change=change)
    return before, replace(migration.after_handover(before, 1), revision=2)


BEFORE, AFTER = cluster_maps()


def log_of(world: ShardWorld, shard: int) -> Log:
    return list(world.nodes["a"].groups[shard].log[1:])


class Replicas:
    """Builds stopped replicas from log entries, and starts them again."""

    def __init__(self, root: Path) -> None:
        self._directories = (root / str(number) for number in count())

    @contextlib.contextmanager
    def stopped(self, entries: Log, applied: int) -> Iterator[tuple[Path, Any]]:
        """Yields the data directory and the log of a replica that has applied the first `applied` entries."""
        path = next(self._directories)
        path.mkdir()
        with contextlib.closing(Journal.open(path / "journal", [0], segment_bytes=1 << 16, disk=_UnsyncedDisk())) as j:
            for entry in entries:
                j.logs[0].add(*entry)
            with self.started(path / "data", j.logs[0], applied + 1):
                pass
            yield path / "data", j.logs[0]

    @contextlib.contextmanager
    def started(self, path: Path, log: Any, last_index: int) -> Iterator[Machine]:
        path.mkdir(exist_ok=True)
        with open_data(path) as engine:
            machine = Machine(engine, lambda: T)
            for command, index, term in log[max(1, engine.applied) : last_index]:
                whole = b"".join(collect(log, index)[1]) if command[0] == LAST else command
                if is_entry(whole):
                    entry = decode_entry(whole)
                    machine.apply(index, term, entry.now_ms, columns_of(entry.writes))
                else:
                    machine.apply_noop(index, term)
            yield machine

    def summary(self, entries: Log, map_epoch: int) -> SlotSummary:
        with self.stopped(entries, len(entries) // 2) as (path, log), open_data(path) as engine:
            return SlotState(engine, log).summary(map_epoch)

    @contextlib.contextmanager
    def recovered(self, entries: Log, rewrite: SlotRewrite | None) -> Iterator[Machine]:
        with self.stopped(entries, len(entries) // 2) as (path, log):
            for term in (100, 101) if rewrite is not None else ():  # an interrupted recovery repeats the step
                rewrite_slots(path, log, rewrite, term)
            with self.started(path, log, log.last_index) as machine:
                yield machine


@pytest.fixture
def replicas(tmp_path: Path) -> Replicas:
    (tmp_path / "replicas").mkdir()
    return Replicas(tmp_path / "replicas")


def survivor(cluster_map: ClusterMap, summaries: dict[int, SlotSummary]) -> Survivor:
    blank = ReplicaSummary(term=1, index=9, clock_ms=0, voters=(), is_intact=True)
    held = {shard: replace(blank, slots=slots) for shard, slots in ({0: SlotSummary()} | summaries).items()}
    return Survivor(node="n1", cluster="old", nonce="n", map=cluster_map, contents=Contents(replicas=held, term=1))


class Recovered(NamedTuple):
    record: SlotRecord
    is_prepared: bool
    moved: list[Any]
    staying: Any


READS = [b"GET {a}1", b"GET {a}2", b"SCARD {a}set", b"HGET {a}hash f"]
COMPLETE, EMPTY = [b"1", b"2", 20, b"v", b"other", 1], [None, None, 0, None, None, 0]


def inspect(machine: Machine) -> Recovered:
    assert machine.slot_epoch == machine.db.slot_record.epoch
    moved = [machine.read(command.split(), stale=True) for command in READS]
    moved += [machine.read(sent_by(3, b"", [b"GET", b"a"]), stale=True), machine.engine.bucket_size(TIMERS_BUCKET)]
    return Recovered(machine.db.slot_record, machine.locks.are_held, moved, machine.read([b"GET", b"b"], stale=True))


def test_every_combination_of_moments_leaves_one_owner_with_all_keys_or_none(
    tmp_path: Path, replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "PAGE_ITEMS_MAX", 8)
    monkeypatch.setattr(copy, "PART_ROWS", 4)
    monkeypatch.setattr(dropper, "DROP_KEYS", 3)
    with shard_world(tmp_path / "world") as world:
        for command in ("MSET {a}1 1 b stays", "HSET {a}hash f v", "HEXPIRE {a}hash 999 FIELDS 1 f", "SET {a}2 old"):
            world(command)
        world("SADD {a}set " + " ".join(f"member{number}" for number in range(20)))
        world("SET a other", 3)
        world.begin(SOURCE, TARGET, frozenset(MOVED))
        world.wait_for(Phase.READY)
        world.are_movers_running = False
        world("SET {a}2 2")  # only the handover carries it
        first = {SOURCE: len(log_of(world, SOURCE)), TARGET: 1}
        assert world.try_handover() is None
        world.are_movers_running = True
        world.end()
        logs = {shard: log_of(world, shard) for shard in first}
    moments = {shard: range(first[shard], len(logs[shard]) + 1) for shard in first}
    summaries = {
        (shard, moment, each.revision): replicas.summary(logs[shard][:moment], each.topology.shards[shard].slot_epoch)
        for shard in first
        for moment in moments[shard]
        for each in (BEFORE, AFTER)
    }
    results: dict[Any, Recovered] = {}
    outcomes = set()
    for cluster_map, *chosen in product((BEFORE, AFTER), moments[SOURCE], moments[TARGET]):
        at = dict(zip(first, chosen, strict=True))
        found = {shard: summaries[shard, at[shard], cluster_map.revision] for shard in first}
        survivors = [survivor(cluster_map, found)]
        plan = make_plan(survivors)
        topology = plan.map.topology
        plan.map.check()
        is_lost = found[SOURCE].epoch > 0 and not (found[TARGET].epoch or found[TARGET].acquiring)
        assert topology.slots[A] == (TARGET if found[SOURCE].epoch or found[TARGET].epoch else SOURCE)
        assert (A in slots_in(plan.slots.unclaimed.get(topology.slots[A], ()))) == is_lost
        outcomes.add((topology.slots[A], is_lost, bool(found[TARGET].acquiring)))
        for shard in first:
            key = shard, at[shard], plan.slots.rewrites.get(shard)
            if key not in results:
                with replicas.recovered(logs[shard][: at[shard]], key[2]) as machine:
                    results[key] = inspect(machine)
            result = results[key]
            assert replace(result.record, clock_ms=0) == SlotRecord(topology.shards[shard].slot_epoch)
            assert not result.is_prepared
            assert result.moved == (COMPLETE if topology.slots[A] == shard and not is_lost else EMPTY)
            assert result.staying == (b"stays" if shard == SOURCE else None)
        assert topology.slots[B] == SOURCE
    assert len(outcomes) == 5  # either owner, with and without a prepared target, and the loss


@pytest.mark.parametrize("command", [b"MSET a new b new", b"FLUSHALL"])
def test_a_prepared_transaction_cannot_undo_the_rewrite(tmp_path: Path, replicas: Replicas, command: bytes) -> None:
    with shard_world(tmp_path / "world") as world:
        world.migrate(SOURCE, TARGET, frozenset((slot_of(b"other"),)))
        world.submit(0, exec_args([], [command.split()], CROSS_OP))
        world.until(lambda: world.nodes["a"].machines[SOURCE].locks.are_held)
        entries = log_of(world, SOURCE)
    with replicas.recovered(entries, SlotRewrite(epoch=77, kept=((B, B),))) as machine:
        writes = machine.locks.intent.writes
        machine.apply(machine.applied + 1, 101, T, columns_of([writes]))
        assert (SLOT_RECORD_KEY in writes.keys) == (command == b"FLUSHALL")
        assert machine.slot_epoch == 77
        assert machine.read([b"MGET", b"a", b"b"], stale=True) == [None, None if command == b"FLUSHALL" else b"new"]


def test_a_large_prepared_handover_is_committed_in_chunks(tmp_path: Path, replicas: Replicas) -> None:
    value = bytes(600 << 10)
    with shard_world(tmp_path / "world") as world:
        world.begin(SOURCE, TARGET, frozenset(MOVED))
        world.wait_for(Phase.READY)
        world.are_movers_running = False
        for key in (b"{a}1", b"{a}2"):
            world([b"SET", key, value])
        world.start_handover()
        world.until(lambda: world.nodes["a"].machines[TARGET].locks.are_held)
        entries = log_of(world, TARGET)
    with replicas.stopped(entries, 0) as (path, log):
        rewrite_slots(path, log, SlotRewrite(epoch=77, kept=((A, A),)), 100)
        assert max(len(command) for command, _, _ in log[1:]) <= (1 << 20) + 1
        with open_data(path) as engine:
            summary = SlotState(engine, log).summary(0)
    assert (summary.epoch, summary.populated, summary.prepared_epoch) == (77, ((A, A),), None)


def report(cluster_map: ClusterMap, summaries: dict[int, SlotSummary]) -> str:
    survivors = [survivor(cluster_map, summaries)]
    plan = make_plan(survivors)
    return "\n".join(actions(plan, survivors) + warnings(plan, survivors))


HANDED_OVER = SlotSummary(has_record=True, epoch=10, handed_over=1)
MOVED_RANGES = tuple((slot, slot) for slot in MOVED)


def test_the_report_names_the_slots_that_are_lost() -> None:
    text = report(BEFORE, {SOURCE: HANDED_OVER, TARGET: SlotSummary(has_record=True)})
    assert f"no survivor has a complete copy of 2 slots of shard 2 ({MOVED[0]}, {MOVED[1]})" in text
    assert "shard 2 is from before a slot handover (slot epoch 0, not 10)" in text
    assert "need no recovery" not in text


def test_an_older_source_replaces_a_lost_target() -> None:
    text = report(AFTER, {SOURCE: SlotSummary(has_record=True, prepared_epoch=10, releasing=MOVED_RANGES)})
    assert "assign 2 slots of shard 2 to shard 1" in text
    assert "all of its keys are lost, except older copies" in text
    assert "no survivor has a complete copy" not in text


def test_a_handover_that_no_map_shows_loses_nothing() -> None:
    survivors = [survivor(BEFORE, {SOURCE: HANDED_OVER, TARGET: HANDED_OVER})]
    assert make_plan(survivors).map.topology.slots == AFTER.topology.slots
    assert "lost" not in report(BEFORE, {SOURCE: HANDED_OVER, TARGET: HANDED_OVER}).replace("the lost nodes", "")


def test_shard_0_keeps_a_slot() -> None:
    newer = SlotSummary(has_record=True, epoch=20, populated=((0, 5),))
    topology, plan = reconcile(BEFORE.topology, {0: SlotSummary(), TARGET: newer}, ())
    topology.check()
    assert (topology.ranges(0), topology.ranges(TARGET)) == (((6, 6),), ((0, 5),))
    assert plan.rewrites[0] == SlotRewrite(epoch=21, kept=())


def test_a_cluster_that_never_moved_slots_is_not_rewritten() -> None:
    topology = Topology.build(NODES, shards=3, replicas=1)
    reconciled = reconcile(topology, dict.fromkeys(range(3), SlotSummary()), ())
    assert (reconciled.topology, reconciled.slots.rewrites, reconciled.slots.unclaimed) == (topology, {}, {})


# -- survivors with maps of different ages

FOUR = [Node(f"n{number}", "host", number, 2, 3) for number in range(1, 5)]
FOUNDED = ClusterMap(revision=1, version=2, founding="", topology=Topology.build(FOUR, shards=2, replicas=3))
SECOND_SLOTS = sorted(slots_in(FOUNDED.topology.ranges(1)))
DRAINED = replace(FOUNDED, revision=2, topology=FOUNDED.topology.with_slots_moved(SECOND_SLOTS, 1, 0))
REMOVED = replace(FOUNDED, revision=3, topology=DRAINED.topology.with_replicas(1, ()))
ADDED = replace(
    FOUNDED, revision=3, topology=FOUNDED.topology.with_new_shard("n4").with_slots_moved(SECOND_SLOTS[:100], 1, 2)
)


def holder(node: str, cluster_map: ClusterMap, *shards: int) -> Survivor:
    """Returns a survivor whose replicas of `shards` are as old as its map."""
    replicas = {
        shard: ReplicaSummary(
            term=1,
            index=10 * cluster_map.revision,
            clock_ms=0,
            voters=(),
            is_intact=True,
            slots=SlotSummary(epoch=cluster_map.topology.shards[shard].slot_epoch),
        )
        for shard in shards
    }
    return Survivor(node=node, cluster="old", nonce=node, map=cluster_map, contents=Contents(replicas=replicas, term=1))


@pytest.mark.parametrize(
    "other",
    [holder("n2", REMOVED), holder("n2", DRAINED), holder("n2", DRAINED, 1), holder("n2", ADDED)],
    ids=["removed", "drained", "drained replica", "added"],
)
def test_a_survivor_with_a_newer_map_does_not_discard_the_keys_of_an_older_one(other: Survivor) -> None:
    survivors = [holder("n1", FOUNDED, 0, 1), other]
    plan = make_plan(survivors)
    plan.map.check()
    assert plan.map.topology.slots == FOUNDED.topology.slots
    assert [replicas[0] for replicas in plan.map.placement[:2]] == ["n1", "n1"]
    assert (plan.slots.unclaimed, plan.passed_over) == ({}, ())
    assert any("undo its removal" in line for line in actions(plan, survivors)) == (other.map is REMOVED)
    _refuse_lost_slots(plan)


def test_a_removed_shard_stays_removed_if_a_newer_replica_has_its_slots() -> None:
    plan = make_plan([holder("n1", FOUNDED, 0, 1), holder("n2", REMOVED, 0)])
    assert (plan.map.placement, plan.slots.unclaimed) == ((("n2", "n1"), ()), {})


def test_slots_that_only_a_discarded_replica_has_stop_the_recovery() -> None:
    # Shard 0 on n1 is from before it received the slots, and shard 1 on n2 from after it gave them away.
    moved = replace(FOUNDED, revision=2, topology=FOUNDED.topology.with_slots_moved(SECOND_SLOTS[:100], 1, 0))
    survivors = [holder("n1", FOUNDED, 0, 1), holder("n2", moved, 1)]
    plan = make_plan(survivors)
    assert "the older replica of shard 1 on n1 has 100 slots that will start empty" in warnings(plan, survivors)
    with pytest.raises(Refused, match="older replica on n1"):
        _refuse_lost_slots(plan)
