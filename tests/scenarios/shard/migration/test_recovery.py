"""Recovery of shards that return to different moments of a slot migration."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import SlotRecord
from respkv.keyspace.system import SLOT_RECORD_KEY, TIMERS_BUCKET
from respkv.node.recovery.plan import make_plan
from respkv.node.recovery.slot_state import SlotRewrite, SlotState, SlotSummary, open_data, rewrite_slots, slots_in
from respkv.node.recovery.survey import Contents, ReplicaSummary, Survivor
from respkv.raft.chunking import LAST, collect
from respkv.raft.journal import Journal
from respkv.shard.protocol.cross_shard import CROSS_OP
from respkv.shard.protocol.entry import columns_of, decode_entry, is_entry
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.machine import Machine
from tests.scenarios.shard.migration.support import MigrationSim, movers_paused
from tests.sim.executions import submit
from tests.support.clock import stopped_clock
from tests.support.fault_disk import FaultDisk

SOURCE, TARGET = 1, 2
GOES, STAYS = slot_of(b"g"), slot_of(b"s")
MOVED = ("g", "c")  # the second slot is empty
Log = list[tuple[bytes, int, int]]


def log_of(sim, shard):
    return list(sim.replica("a", shard).group.log[1:])


class Replicas:
    """Builds stopped replicas from log entries, and starts them again."""

    def __init__(self, root: Path) -> None:
        self._directories = (root / str(number) for number in count())

    @contextlib.contextmanager
    def stopped(self, entries: Log, applied: int) -> Iterator[tuple[Path, Any]]:
        """Yields the data directory and the log of a replica that has applied the first `applied` entries."""
        path = next(self._directories)
        path.mkdir()
        with contextlib.closing(Journal.open(path / "journal", [0], segment_bytes=1 << 16, disk=FaultDisk())) as j:
            for entry in entries:
                j.logs[0].add(*entry)
            with self.started(path / "data", j.logs[0], applied + 1):
                pass
            yield path / "data", j.logs[0]

    @contextlib.contextmanager
    def started(self, path: Path, log: Any, last_index: int) -> Iterator[Machine]:
        path.mkdir(exist_ok=True)
        with open_data(path) as engine:
            machine = Machine(engine, lambda: 0, stopped_clock())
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
    return Survivor(
        node="a", cluster=cluster_map.cluster, nonce="n", map=cluster_map, contents=Contents(replicas=held, term=1)
    )


class Recovered(NamedTuple):
    record: SlotRecord
    is_prepared: bool
    moved: list[Any]
    staying: Any


READS = [b"GET {g}1", b"GET {g}2", b"SCARD {g}set", b"HGET {g}hash f"]
COMPLETE, EMPTY = [b"1", b"2", 20, b"v", b"other", 1], [None, None, 0, None, None, 0]


def inspect(machine: Machine) -> Recovered:
    assert machine.slot_epoch == machine.db.slot_record.epoch
    moved = [machine.read(command.split(), stale=True) for command in READS]
    moved += [machine.read(sent_by(3, b"", [b"GET", b"g"]), stale=True), machine.engine.bucket_size(TIMERS_BUCKET)]
    return Recovered(machine.db.slot_record, machine.locks.has_intent, moved, machine.read([b"GET", b"s"], stale=True))


@pytest.mark.campaign
@pytest.mark.slow
def test_every_combination_of_moments_leaves_one_owner_with_all_keys_or_none(replicas):
    with MigrationSim(page_items_max=8, migration_part_rows=4, migration_delete_keys=3) as sim:
        for command in ("MSET {g}1 1 s stays", "HSET {g}hash f v", "HEXPIRE {g}hash 999 FIELDS 1 f", "SET {g}2 old"):
            sim(command)
        sim("SADD {g}set " + " ".join(f"member{number}" for number in range(20)))
        sim("SET g other", 3)
        sim.stage(*MOVED)
        maps = sim.world.cluster_map, sim.successor
        with movers_paused():
            sim("SET {g}2 2")  # only the handover carries it
            first = {SOURCE: len(log_of(sim, SOURCE)), TARGET: 1}
            assert sim.try_handover() is None
        sim.wait_for_change()
        logs = {shard: log_of(sim, shard) for shard in first}
    moments = {shard: range(first[shard], len(logs[shard]) + 1) for shard in first}
    summaries = {
        (shard, moment, each.revision): replicas.summary(logs[shard][:moment], each.topology.shards[shard].slot_epoch)
        for shard in first
        for moment in moments[shard]
        for each in maps
    }
    results: dict[Any, Recovered] = {}
    outcomes = set()
    for cluster_map, *chosen in product(maps, moments[SOURCE], moments[TARGET]):
        at = dict(zip(first, chosen, strict=True))
        found = {shard: summaries[shard, at[shard], cluster_map.revision] for shard in first}
        survivors = [survivor(cluster_map, found)]
        plan = make_plan(survivors)
        topology = plan.map.topology
        plan.map.check()
        is_lost = found[SOURCE].epoch > 0 and not (found[TARGET].epoch or found[TARGET].acquiring)
        assert topology.slots[GOES] == (TARGET if found[SOURCE].epoch or found[TARGET].epoch else SOURCE)
        assert (GOES in slots_in(plan.slots.unclaimed.get(topology.slots[GOES], ()))) == is_lost
        outcomes.add((topology.slots[GOES], is_lost, bool(found[TARGET].acquiring)))
        for shard in first:
            key = shard, at[shard], plan.slots.rewrites.get(shard)
            if key not in results:
                with replicas.recovered(logs[shard][: at[shard]], key[2]) as machine:
                    results[key] = inspect(machine)
            result = results[key]
            assert replace(result.record, clock_ms=0) == SlotRecord(topology.shards[shard].slot_epoch)
            assert not result.is_prepared
            assert result.moved == (COMPLETE if topology.slots[GOES] == shard and not is_lost else EMPTY)
            assert result.staying == (b"stays" if shard == SOURCE else None)
        assert topology.slots[STAYS] == SOURCE
    assert len(outcomes) == 5  # either owner, with and without a prepared target, and the loss


@pytest.mark.parametrize("command", [b"MSET g new s new", b"FLUSHALL"])
def test_a_prepared_transaction_cannot_undo_the_rewrite(replicas, command):
    with MigrationSim() as sim:
        sim.migrate("c")
        submit(sim, "a", exec_args([], [command.split()], CROSS_OP))
        sim.run_until("prepare_committed", shard=SOURCE)
        entries = log_of(sim, SOURCE)
    with replicas.recovered(entries, SlotRewrite(epoch=77, kept=((STAYS, STAYS),))) as machine:
        writes = machine.locks.intent.writes
        machine.apply(machine.applied + 1, 101, 0, columns_of([writes]))
        assert (SLOT_RECORD_KEY in writes.keys) == (command == b"FLUSHALL")
        assert machine.slot_epoch == 77
        assert machine.read([b"MGET", b"g", b"s"], stale=True) == [None, None if command == b"FLUSHALL" else b"new"]


def test_a_large_prepared_handover_is_committed_in_chunks(replicas):
    value = bytes(600 << 10)
    with MigrationSim() as sim:
        sim.stage(*MOVED)
        with movers_paused():
            sim([b"MSET", b"{g}1", value, b"{g}2", value])
            sim.start_handover()
            sim.run_until("prepare_committed", shard=TARGET)
        entries = log_of(sim, TARGET)
    with replicas.stopped(entries, 0) as (path, log):
        rewrite_slots(path, log, SlotRewrite(epoch=77, kept=((GOES, GOES),)), 100)
        assert max(len(command) for command, _, _ in log[1:]) <= (1 << 20) + 1
        with open_data(path) as engine:
            summary = SlotState(engine, log).summary(0)
    assert (summary.epoch, summary.populated, summary.prepared_epoch) == (77, ((GOES, GOES),), None)
