"""The patches for what `Environment` does not inject: probes for the invariants, and randomness.

`installed(world)` points respkv's modules at a world for the duration of a `with` block. Patching a name that does not
exist fails immediately, so that a rename cannot disable a probe unnoticed.
"""

from __future__ import annotations

import itertools
import logging
import os
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import structlog

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.keyspace.collections import bloom_filters, page_cache, rows
from respkv.keyspace.write_txn import WriteTxn
from respkv.node.identity import manifest as manifest_module
from respkv.raft import identity as identity_module
from respkv.raft import journal as journal_module
from respkv.raft.configuration import CONFIGURATION, Configuration
from respkv.raft.log import ShardLog
from respkv.replies.reply import LargeBulk, RespError
from respkv.server import process
from respkv.shard.attachment import Attachment
from respkv.shard.migration.sender import Sender
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.batching.inflight import ForwardedBatch, InFlightBatches
from respkv.shard.pipeline.forwarding.forward_client import ForwardClient
from respkv.shard.pipeline.leading.batch_runner import BatchRunner
from respkv.shard.pipeline.leading.proposer import Proposer
from respkv.shard.pipeline.reading.reads import Read, Reads
from respkv.shard.replica import replica as replica_module
from respkv.shard.state import machine as machine_module
from respkv.shard.state.script_calls import Script
from respkv.storage.bitcask import bitcask as bitcask_module
from respkv.storage.bitcask import live as live_module
from respkv.storage.bitcask import maintenance as cask_maintenance_module
from respkv.storage.bitcask.table import walk
from respkv.storage.errors import Damaged
from respkv.system import memory
from tests.sim import rocksdb_engine
from tests.sim.checks.catalog import Check
from tests.sim.checks.intact_copies import lacks_intact_copy
from tests.support.damage import read_errors

if TYPE_CHECKING:
    from tests.sim.world import World


PAGES_BYTES = 5000  # the page cache of collections, in every third seed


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
        for leaf in walk(buckets[number]):
            entries += leaf.values()
        number += 1
        if len(entries) + (number - start) * live_module._BUCKET_COST >= live_module.SLICE_KEYS:
            yield from live_module._slices(entries)
            entries, start = [], number
    yield from live_module._slices(entries)


def _kind_of_entry(before: Configuration, after: Configuration) -> str:
    if len(after.voters) != len(before.voters):
        return "promotion_appended" if len(after.voters) > len(before.voters) else "removal_appended"
    return "epoch_appended" if after.non_voters == before.non_voters else "non_voters_appended"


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
            if not world.parameters.is_scenario:
                self.suspender.now = rng.random  # suspends an execution at most page checks, or at none
                if world.parameters.limits_pages:
                    self.db.pages.limit(PAGES_BYTES)

        def next_timestamp_ms(self) -> int:
            now_ms = super().next_timestamp_ms()
            world.invariants.check_timestamp(self, now_ms)
            return now_ms

        def apply(self, index: int, term: int, now_ms: int, columns: Any, *args: Any, **options: Any) -> None:
            if self.suspender.is_busy:
                world.event_log.counts["applied beside an execution"] += 1
            super().apply(index, term, now_ms, columns, *args, **options)
            if world.parameters.migrates:  # an entry that holds only an intent bypasses `_applied`
                world.slot_ownership.applied(self, columns)

        def _applied(self, term: int, columns: Any, *args: Any) -> None:
            super()._applied(term, columns, *args)
            if world.parameters.migrates:
                world.slot_ownership.applied(self, columns)

    return SimMachine


def _counting_joins(world: World, skip_entry: Any) -> Any:
    def counted(self: Proposer, *args: Any) -> bool:
        if is_unlogged := skip_entry(self, *args):
            world.event_log.counts["joined an entry in flight"] += bool(self._inflight.proposals)
        return is_unlogged

    return counted


def _counting_executions(world: World, run: Any) -> Any:
    def counted(self: BatchRunner, machine: Any, now_ms: int, batches: Any, in_flight: Any) -> Any:
        world.event_log.counts["ran ahead" if in_flight else "ran on the applied log"] += 1
        return run(self, machine, now_ms, batches, in_flight)

    return counted


def _ignoring_sizes(has_capacity: Any) -> Any:
    return lambda self, term, in_flight, _batched_bytes: has_capacity(self, term, in_flight, 1 << 60)


class SimOs:
    """Replaces the module `os` with one whose `urandom` depends on the seed."""

    def __init__(self, rng: random.Random) -> None:
        self.urandom = rng.randbytes

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)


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

    def call(self: Script, words: list[bytes]) -> Any:
        """Suspends scripts at their calls instead of in Lua's hook, whose checks depend on the real clock."""
        if self.host.other_shards is None:
            check_script(self)
            return call_command(self, words)
        world.script_call(world.current, self)
        check_script(self)
        stats = world.current.server.cross_shard.stats
        before, reply = stats.direct_calls, call_command(self, words)
        world.checks[Check.DIRECT_CALLS] += stats.direct_calls - before
        return reply

    check_script, call_command = Script.check, Script.call

    def masking(self: WriteTxn, keys: Sequence[bytes]) -> Any:
        if any(key in self._engine or key in self.written.changes for key in keys):
            world.event_log.counts["hidden key masked"] += 1
        return mask(self, keys)

    def noting_flush(flush: Callable[..., None]) -> Callable[..., None]:
        def noted(*args: Any) -> None:
            world.last_flush_at = world.now
            flush(*args)

        return noted

    is_ready, mask = vars(Sender)["is_ready"].fget, WriteTxn.masking
    seams: list[tuple[Any, str, Any]] = [
        (journal_module, "ShardLog", SimLog),
        (replica_module, "Machine", _machine_class(world)),
        (Proposer, "_skip_entry", _counting_joins(world, Proposer._skip_entry)),
        (BatchRunner, "run", _counting_executions(world, BatchRunner.run)),
        *_failed_batch_seams(world),
        *_corruption_seams(world),
        (Sender, "is_ready", property(lambda self: is_ready(self) and world.allows_handover)),
        (WriteTxn, "masking", masking),
        *((WriteTxn, name, noting_flush(getattr(WriteTxn, name))) for name in ("flush", "flush_all")),
        *((module, "locations", live_locations) for module in (live_module, cask_maintenance_module)),
        *(
            (module, "os", SimOs(world.rng))
            for module in (page_cache, bitcask_module, identity_module, manifest_module)
        ),
        *(
            (module, "os", SimOs(random.Random(f"{module.__name__} {world.seed}")))
            for module in (rows, bloom_filters, process)
        ),
        (manifest_module, "location_of", lambda directory: directory.name),  # inodes differ between simulations
        (memory, "process_memory", lambda: memory.ProcessMemory(0, 0, 0)),  # so does the memory of the one process
    ]
    if world.parameters.rocksdb_nodes:
        seams += rocksdb_engine.seams(SimOs(world.rng))
    if world.parameters.has_cold_reads:
        seams += _read_order_seams(world)
    if world.parameters.sends_any_size:
        seams.append((InFlightBatches, "has_capacity", _ignoring_sizes(InFlightBatches.has_capacity)))
    if not world.parameters.is_scenario:
        seams += [(Script, "check", lambda self: None), (Script, "call", call)]
    return seams


def _read_order_seams(world: World) -> list[tuple[Any, str, Any]]:
    """Returns the patches that fail a run in which a cold read is overtaken by a later one of its sender.

    The history shows that only if a write of both keys falls between the two.
    """

    def make(self: Reads, *args: Any) -> Read:
        read = make_read(self, *args)
        arrivals[read] = self, next(numbers)
        return read

    def answer(self: Read, value: Any) -> None:
        reads, number = arrivals.pop(self)
        if not isinstance(value, RespError | LargeBulk):  # a large value was opened before it is answered
            newest = answered[reads, self.sender] = max(number, answered.get((reads, self.sender), 0))
            was_cold = self.fetch is not None or self.is_separate
            world.checks[Check.COLD_READ_ORDER] += was_cold
            is_overtaken = number < newest and was_cold  # a read of corrupt data is queued again
            if is_overtaken and not world.excuses.grant("cold read overtaken (corruption)", world.has_corruption):
                world.fail(f"{world.current.name}: a later read has overtaken the cold read {self.args}")
        answer_read(self, value)

    arrivals: dict[Read, tuple[Reads, int]] = {}
    answered: dict[tuple[Reads, Any], int] = {}
    make_read, answer_read, numbers = Reads._read, Read.answer, itertools.count()
    return [(Reads, "_read", make), (Read, "answer", answer)]


def _corruption_seams(world: World) -> list[tuple[Any, str, Any]]:
    """Returns the patch that notes when a command fails on corruption that no available replica could repair."""

    def has_intact_copy(self: Attachment, corruption: Damaged) -> bool:
        waits = ask(self, corruption)
        if not waits and lacks_intact_copy(world, self._leadership, corruption.key):
            world.lacked_intact_copy_at = world.now
        return waits

    ask = Attachment.has_intact_copy
    return [(Attachment, "has_intact_copy", has_intact_copy)]


def _failed_batch_seams(world: World) -> list[tuple[Any, str, Any]]:
    """Returns the patches that show each failed batch to the invariants."""

    def fail(self: InFlightBatches, batch: ClientBatch, error: RespError) -> None:
        deadline = min(batch.deadline, relayed.get(id(batch), batch.deadline))
        if not batch.is_overdue:  # otherwise its first deadline has passed
            world.invariants.check_failed_batch(self._shard.id, deadline, error)
        fail_batch(self, batch, error)

    def forwarded(self: InFlightBatches, *args: Any) -> None:
        leader_deadlines[id(self.queue[0])] = world.clock() + world.timeout_ms / 1000
        forward_batch(self, *args)

    def on_failed(self: ForwardClient, forward: ForwardedBatch, error: RespError) -> None:
        # The leader does not know of this node's extensions of the deadline, and waits one timeout from the arrival.
        relayed[id(forward.batch)] = leader_deadlines[id(forward.batch)]
        relay_failure(self, forward, error)
        relayed.clear()

    leader_deadlines: dict[int, float] = {}  # by the id of a forwarded batch
    relayed: dict[int, float] = {}  # the same, while the leader's failure of that batch is handled
    fail_batch, forward_batch, relay_failure = InFlightBatches.fail, InFlightBatches.forwarded, ForwardClient._on_failed
    return [
        (InFlightBatches, "fail", fail),
        (InFlightBatches, "forwarded", forwarded),
        (ForwardClient, "_on_failed", on_failed),
    ]


@contextmanager
def installed(world: World) -> Iterator[None]:
    """Applies all patches and redirects logging to `world`, for the duration of the block."""
    random.seed(world.seed)  # for the library's election timeouts, request numbers and the entries' seeds
    configuration, seams = structlog.get_config(), _seams(world)
    saved = [(place, name, place.__dict__[name]) for place, name, _ in seams]

    def tell(_logger: Any, level: str, event: dict[str, Any]) -> Any:
        world.logged(str(event.pop("event")), level, event)
        raise structlog.DropEvent

    structlog.configure(
        processors=[tell],
        wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG),
        cache_logger_on_first_use=False,
    )
    try:
        for place, name, value in seams:
            setattr(place, name, value)
        with read_errors() if world.parameters.corrupts else nullcontext():
            yield
    finally:
        for place, name, value in saved:
            setattr(place, name, value)
        structlog.configure(**configuration)
