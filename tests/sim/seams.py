"""The patches that replace what `Environment` does not inject: global clocks, randomness, tasks and size limits.

`installed(world)` points respkv's modules at a world for the duration of a `with` block. Patching a name that does not
exist fails immediately, so that no real clock or thread remains in the simulation unnoticed.
"""

from __future__ import annotations

import itertools
import logging
import math
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import structlog
from pysyncobj.node import Node as LibraryNode

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.cluster import map as map_module
from respkv.cluster import ring as ring_module
from respkv.cluster import slot_plans
from respkv.cluster import timeofday as timeofday_module
from respkv.cluster import topology as topology_module
from respkv.cluster.slots import slot_of
from respkv.cluster.topology import Topology
from respkv.keyspace import slots as slots_module
from respkv.keyspace.collections import memory as memory_module
from respkv.keyspace.collections import pages as pages_module
from respkv.keyspace.system import LAYOUT, RECORDS_BUCKET, bucket_of
from respkv.keyspace.write_txn import WriteTxn
from respkv.node import idle_journal as idle_module
from respkv.node import manifest as manifest_module
from respkv.raft import chunking as chunking_module
from respkv.raft import clock as clock_module
from respkv.raft import group as group_module
from respkv.raft import identity as identity_module
from respkv.raft import journal as journal_module
from respkv.raft import journal_files, journal_resizer
from respkv.raft import replication as sending_module
from respkv.raft.configuration import CONFIGURATION, Configuration
from respkv.raft.log import ShardLog
from respkv.server.membership.record import MapRecord
from respkv.server.migration.gate import Gate
from respkv.shard.cross_shard.coordinator import Coordinator
from respkv.shard.cross_shard.participant import Participant, Phase
from respkv.shard.migration import copy as copy_module
from respkv.shard.migration import dropper as dropper_module
from respkv.shard.migration import handover as handover_module
from respkv.shard.migration.sender import Sender
from respkv.shard.pipeline import batcher as batches_module
from respkv.shard.pipeline import leader as leader_module
from respkv.shard.pipeline import reads as reads_module
from respkv.shard.pipeline.batcher import ClientBatch
from respkv.shard.pipeline.inflight import InFlightBatches
from respkv.shard.pipeline.reads import Attempt, Read, Reads
from respkv.shard.protocol import entry as entry_module
from respkv.shard.protocol import large_values as large_values_module
from respkv.shard.protocol import migration as requests
from respkv.shard.replica import maintenance as maintenance_module
from respkv.shard.replica import placement as placement_module
from respkv.shard.replica import repair as repair_module
from respkv.shard.replica import replica as replica_module
from respkv.shard.replica import store as store_module
from respkv.shard.state import executor as executor_module
from respkv.shard.state import machine as machine_module
from respkv.shard.state.migration import MigrationOps
from respkv.shard.state.script_calls import Script
from respkv.storage import record as record_module
from respkv.storage.bitcask import bitcask as bitcask_module
from respkv.storage.bitcask import live as live_module
from respkv.storage.bitcask import maintenance as cask_maintenance_module
from respkv.storage.bitcask import reading as reading_module
from tests.sim.scenario import SLOTS, Scenario

if TYPE_CHECKING:
    from respkv.reply import RespError
    from tests.sim.world import World


JUMP_ACCEPTED_AFTER_S = 1.5
KNOWN_SEEDS = 1000  # the recorded seeds are below this, and must keep their behaviour
PAGES_BYTES = 5000  # the page cache of collections, in every third seed above KNOWN_SEEDS
_uncached_tokens = ring_module.tokens.__wrapped__


def few_slots(key: bytes) -> int:
    """Replaces `respkv.cluster.slots.slot_of`."""
    return slot_of(key) % SLOTS


def few_buckets(key: bytes) -> int:
    """Replaces `respkv.keyspace.system.bucket_of`."""
    bucket = bucket_of(key)
    return few_slots(key) if bucket < RECORDS_BUCKET else bucket


def live_locations(buckets: list[Any]) -> Iterator[list[int]]:
    """Replaces `respkv.storage.bitcask.live.locations`. It yields the same slices, but skips empty buckets in bulk.

    Nearly all buckets are empty here, and visiting them one by one would take a third of the simulation's time.
    """
    entries: list[int] = []
    start = number = 0
    while number < len(buckets):
        slice_end = start - (len(entries) - live_module.SLICE_KEYS) // live_module._BUCKET_COST
        window = buckets[number:slice_end]
        number = next(itertools.compress(itertools.count(number), window), number + len(window) - 1)
        entries += buckets[number].values()
        number += 1
        if len(entries) + (number - start) * live_module._BUCKET_COST >= live_module.SLICE_KEYS:
            yield from live_module._slices(entries)
            entries, start = [], number
    yield from live_module._slices(entries)


def slot_table_seams(*, migrates: bool) -> list[tuple[Any, str, Any]]:
    """Returns the patches that assign the `SLOTS` slots to shards: by a ring of that size, or else in stripes."""
    if migrates:
        return [
            *((module, "SLOTS", SLOTS) for module in (ring_module, topology_module, map_module, slot_plans)),
            (slot_plans, "MIGRATION_SLOTS_MAX", SLOTS // 4),
            (ring_module, "tokens", _uncached_tokens),
        ]
    return [(ring_module, "owners", _stripes), (Topology, "_ranges", property(_stripe_ranges))]


def _stripes(tokens: Sequence[Any]) -> tuple[int, ...]:
    return tuple(slot % len(tokens) for slot in range(SLOTS))


def _stripe_ranges(topology: Topology) -> tuple[Any, ...]:
    count = len(topology.shards)
    return tuple(tuple((slot, slot) for slot in range(shard, SLOTS, count)) for shard in range(count))


class SortedNodes(set[LibraryNode]):
    """Replaces PySyncObj's set of replicas with one whose order does not depend on PYTHONHASHSEED."""

    def __iter__(self) -> Iterator[LibraryNode]:
        return iter(sorted(super().__iter__(), key=lambda node: str(node.id)))


def _kind_of_entry(before: Configuration, after: Configuration) -> str:
    if len(after.voters) != len(before.voters):
        return "promotion appended" if len(after.voters) > len(before.voters) else "removal appended"
    return "epoch appended" if after.non_voters == before.non_voters else "non-voters appended"


def _machine_class(world: World) -> type[machine_module.Machine]:
    class SimMachine(machine_module.Machine):
        def __init__(self, *args: Any) -> None:
            super().__init__(*args)
            self._seed()

        def reader(self) -> Any:
            is_reused = self._reader is not None
            reader = super().reader()
            if is_reused:
                reader._seed()
            return reader

        def _seed(self) -> None:
            self._context.rng = rng = random.Random(world.rng.getrandbits(32))
            if not world.scenario.is_scripted:
                self.suspender.now = rng.random  # suspends an execution at most page checks, or at none
            if world.seed > KNOWN_SEEDS and not world.scenario.is_scripted and world.seed % 3 == 0:
                self.db.pages.limit(PAGES_BYTES)

        def next_timestamp_ms(self) -> int:
            now_ms = super().next_timestamp_ms()
            world.invariants.check_timestamp(self, now_ms)
            return now_ms

        def apply(self, index: int, term: int, now_ms: int, columns: Any, result: Any = None) -> None:
            super().apply(index, term, now_ms, columns, result)
            if world.scenario.migrates:  # an entry that holds only an intent bypasses `_applied`
                world.slot_ownership.applied(self, columns)

        def _applied(self, term: int, columns: Any, result: Any) -> None:
            super()._applied(term, columns, result)
            if world.scenario.migrates:
                world.slot_ownership.applied(self, columns)

    return SimMachine


def _seams(world: World) -> list[tuple[Any, str, Any]]:
    class SimLog(ShardLog):
        def add(self, command: bytes, idx: int, term: int) -> None:
            world.invariants.added(self, command, idx, term)
            super().add(command, idx, term)
            node = world.current
            replica = node.replicas.get(self.shard) if node is not None and command[0] == CONFIGURATION else None
            if replica is not None and replica.group.leader:
                world.change_step(
                    replica.host, _kind_of_entry(replica.group.configuration, Configuration.from_entry(command))
                )

        __hash__ = ShardLog.__hash__

    class SimRead(Read):
        """A read that records each shard's highest applied index, on any node, at the time it arrived."""

        __slots__ = ("seen",)

        def __init__(self, *args: Any) -> None:
            super().__init__(*args)
            self.seen = dict(world.invariants.applied_max)

    def answer(self: Reads, read: SimRead, machine: Any) -> Attempt:
        applied = max(self._leadership._group.applied, machine.applied)  # an entry's reply may trigger another read
        world.invariants.read_served(self._leadership.shard, applied, read.seen)
        return answer_read(self, read, machine)

    answer_read = Reads._answer

    def fail(self: InFlightBatches, batch: ClientBatch, error: RespError) -> None:
        world.invariants.check_failed_batch(self._shard.id, batch, error)
        fail_batch(self, batch, error)

    fail_batch = InFlightBatches.fail

    def call(self: Script, words: list[bytes]) -> Any:
        """Suspends scripts at their calls instead of in Lua's hook, whose checks depend on the real clock."""
        check_script(self)
        return call_command(self, words)

    check_script, call_command = Script.check, Script.call

    class SimOs:
        """Replaces the module `os` with one whose `urandom` depends on the seed."""

        def __getattr__(self, name: str) -> Any:
            return getattr(_os, name)

        def urandom(self, count: int) -> bytes:
            return world.rng.randbytes(count)

    class SimTime:
        """Replaces the module `time` in the modules that read the wall clock."""

        def time(self) -> float:
            return world.wall_s()

        def time_ns(self) -> int:
            return int(world.wall_s() * 1e9)

    _os = bitcask_module.os
    return [
        (clock_module.Clock, "now", staticmethod(world.clock)),
        (journal_module, "ShardLog", SimLog),
        (timeofday_module, "time", SimTime()),
        (executor_module, "SLOW_RUN_S", math.inf),  # it is measured in real time
        (replica_module, "Machine", _machine_class(world)),
        (reads_module, "Read", SimRead),
        (Reads, "_answer", answer),
        (InFlightBatches, "fail", fail),
        *_map_writes(world),
        *_round_steps(world),
        *(_migration_seams(world) if world.scenario.migrates else ()),
        (live_module, "locations", live_locations),
        (cask_maintenance_module, "locations", live_locations),
        (memory_module, "os", SimOs()),
        (bitcask_module, "os", SimOs()),
        (identity_module, "os", SimOs()),
        (manifest_module, "os", SimOs()),
        (manifest_module, "location_of", lambda directory: directory.name),  # inodes differ from run to run
        (repair_module, "time", SimTime()),
        *(() if world.scenario.is_scripted else [(Script, "check", lambda self: None), (Script, "call", call)]),
        *(() if world.scenario.is_scripted else _small_limits(world)),
    ]


def _small_limits(world: World) -> list[tuple[Any, str, Any]]:
    seams: list[tuple[Any, str, Any]] = [
        (module, name, few)
        for name, real, few in (("slot_of", slot_of, few_slots), ("bucket_of", bucket_of, few_buckets))
        for module_name, module in sorted(sys.modules.items())
        if module_name.startswith("respkv.") and module.__dict__.get(name) is real
    ]
    return [
        *seams,
        (journal_files, "PAGESIZE", 64),  # segments are as small as 4 KiB
        (journal_resizer, "IDLE_SEGMENT_BYTES", 2048),
        (idle_module, "IDLE_S", 0.4 if world.scenario.journal_idles else math.inf),
        (idle_module, "IDLE_BYTES", 2048),
        (maintenance_module, "MEMBERS_CONNECTED_S", 0.4),
        (timeofday_module, "JUMP_ACCEPTED_AFTER_S", JUMP_ACCEPTED_AFTER_S),
        (placement_module, "BUSY_PER_S", world.scenario.busy_per_s),
        (placement_module, "SAMPLE_EVERY_S", 0.3),
        (placement_module, "QUIET_S", world.return_after_s),
        (placement_module, "BACKOFF_S", world.return_after_s),
        (store_module, "LAYOUT", {**LAYOUT, "bucket_of": few_buckets}),
        *_large_value_limits(world.scenario.mib),
        (sending_module, "MESSAGE_BYTES", world.scenario.message_bytes),
        (sending_module, "WINDOW_BYTES", world.scenario.window_bytes),
        *slot_table_seams(migrates=world.scenario.migrates),
        (pages_module, "PAGE_ITEMS_MAX", world.scenario.page_items),
        (pages_module, "_JOINED_ITEMS", min(64, world.scenario.page_items // 2)),
        (copy_module, "PART_ROWS", world.scenario.part_rows),
        (copy_module, "LARGE_BYTES", 1000),
        (copy_module, "PROBED_PAGES_MAX", 4),
        (slots_module, "SCAN_STEP_KEYS", 8),
        (dropper_module, "DROP_KEYS", 4),
    ]


def _map_writes(world: World) -> list[tuple[Any, str, Any]]:
    """Returns the patch that reports each proposal of a map as a step of a change."""

    def write(self: MapRecord, *args: Any) -> None:
        write_map(self, *args)
        assert world.current is not None
        world.change_step(world.current, "map proposed")

    write_map = MapRecord.write
    return [(MapRecord, "write", write)]


def _round_steps(world: World) -> list[tuple[Any, str, Any]]:
    """Returns the patches that report the steps of cross-shard rounds (`tests.sim.aimed_faults.ROUND_STEPS`)."""

    def reporting(place: type, name: str, step_of: Callable[..., str | None]) -> tuple[Any, str, Any]:
        def method(*args: Any) -> Any:
            step, result = step_of(*args), original(*args)
            if step is not None and world.current is not None:
                world.event_log.record(world.current.name, step, f"shard {getattr(args[0], '_shard', 0)}")
                world.round_step(world.current, step)
            return result

        original = getattr(place, name)
        return place, name, method

    committed = {Phase.PREPARING: "prepare committed", Phase.SETTLING: "settle committed"}
    return [
        reporting(Participant, "_begin", lambda _self: "round begun"),
        reporting(Participant, "_run", lambda *_: "prepare proposed"),
        reporting(Participant, "_continue", lambda _self, part: committed.get(part.phase)),
        reporting(
            Participant, "_settle", lambda _self, part: "settle proposed" if part.is_committed else "abort proposed"
        ),
        reporting(Participant, "_ask", lambda _self, part: None if part.is_asking else "outcome requested"),
        reporting(Coordinator, "decide", lambda self, _db: "decision proposed" if self._round else None),
        reporting(Coordinator, "_on_committed", lambda *_: "decision committed"),
    ]


def _migration_seams(world: World) -> list[tuple[Any, str, Any]]:
    """Returns the patches that shrink a migration's limits, and report its steps (`aimed_faults.MIGRATION_STEPS`)."""

    def reporting(place: Any, name: str, step_of: Callable[..., str]) -> tuple[Any, str, Any]:
        def function(*args: Any) -> Any:
            result = original(*args)
            world.took_migration_step(step_of(*args))
            return result

        original = getattr(place, name)
        return place, name, function

    steps = {
        requests.Import: "import", requests.Release: "release", requests.Acquire: "acquire", requests.Cancel: "cancel",
        requests.DropKeys: "drop", requests.FinishDrop: "end of drop",
    }  # fmt: skip

    def masking(self: WriteTxn, keys: Sequence[bytes]) -> Any:
        if any(key in self.engine or key in self.written.changes for key in keys):
            world.event_log.counts["hidden key masked"] += 1
        return mask(self, keys)

    is_ready, mask = vars(Sender)["is_ready"].fget, WriteTxn.masking
    return [
        (Sender, "is_ready", property(lambda self: is_ready(self) and world.allows_handover)),
        (WriteTxn, "masking", masking),
        reporting(MigrationOps, "run", lambda _self, data: f"{steps[type(requests.decode_request(data))]} proposed"),
        reporting(MigrationOps, "stage", lambda *_: "part proposed"),
        reporting(Gate, "_close", lambda *_: "gate closed"),
        reporting(handover_module, "_execute", lambda *_: "handover proposed"),
    ]


def _large_value_limits(mib: int) -> list[tuple[Any, str, Any]]:
    """Returns patches that scale every MiB-sized limit on the path of a large value down to `mib` bytes."""
    if mib == Scenario.mib:
        return []
    return [
        (chunking_module, "PIECE_BYTES", mib),
        (group_module, "PIECE_BYTES", mib),
        (chunking_module, "APPEND_BYTES", 4 * mib),
        (chunking_module, "UNCOMMITTED_MAX", 16 * mib),
        (large_values_module, "LARGE_BYTES", mib),
        (batches_module, "LARGE_BYTES", mib),
        (machine_module, "LARGE_READ_BYTES", 4 * mib),
        (record_module, "SLICE_BYTES", 8 * mib),
        (record_module, "PART_BYTES", mib),
        (leader_module, "LARGE_BYTES", mib),
        (entry_module, "REPLIES_BYTES_MAX", mib),
        (reading_module, "_PIECE_BYTES", mib),
    ]


@contextmanager
def patched(seams: list[tuple[Any, str, Any]]) -> Iterator[None]:
    """Sets the named attribute of each module or class for the duration of the block."""
    seams = [seam for seam in seams if seam[1] in vars(seam[0])]
    saved = [(place, name, place.__dict__[name]) for place, name, _ in seams]
    for place, name, value in seams:
        setattr(place, name, value)
    try:
        yield
    finally:
        for place, name, value in saved:
            setattr(place, name, value)


@contextmanager
def installed(world: World) -> Iterator[None]:
    """Applies all patches and redirects logging to `world`, for the duration of the block."""
    random.seed(world.seed)  # for the library's election timeouts, request numbers and the entries' seeds
    configuration = structlog.get_config()

    def tell(_logger: Any, level: str, event: dict[str, Any]) -> Any:
        world.logged(str(event.pop("event")), level, event)
        raise structlog.DropEvent

    structlog.configure(
        processors=[tell],
        wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG),
        cache_logger_on_first_use=False,
    )
    try:
        with patched(_seams(world)):
            yield
    finally:
        structlog.configure(**configuration)


__all__ = ["SortedNodes", "installed"]
