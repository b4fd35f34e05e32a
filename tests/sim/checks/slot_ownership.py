"""Checks that at most one shard serves a slot, and that no shard keeps keys of slots that it does not own.

Ownership is derived from the slot records in the shards' logs, not from the cluster map, so that the two can be
compared. Reads from the wrong shard are left to the linearizability check.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from respkv.keyspace.slots import UNREADABLE, SlotRecord, decode_slot_record, slot_of_stored
from respkv.keyspace.system import BUCKETS, INTENT_KEY, RECORDS_BUCKET, RESERVED, SLOT_RECORD_KEY
from respkv.shard.protocol.entry import rows_of
from respkv.storage.record import CLEAR_FIELD, Columns
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken

if TYPE_CHECKING:
    from respkv.shard.state.machine import Machine
    from tests.sim.world import World


@dataclass
class _Shard:
    """A shard's state as of the newest entry that any of its replicas has applied."""

    applied: int = 0
    record: SlotRecord = field(default_factory=SlotRecord)
    slots: set[int] = field(default_factory=set)
    is_prepared: bool = False


class SlotOwnership:
    """Follows which slots each shard owns."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rewrites: set[tuple[int, int, int]] = set()  # the shard, first index and term of each repair of keys

    @cached_property
    def _shards(self) -> dict[int, _Shard]:
        shards: dict[int, _Shard] = defaultdict(_Shard)
        for slot, shard in enumerate(self._world.topology.slots):
            shards[shard].slots.add(slot)
        return shards

    def expect_rewrite(self, shard: int) -> None:
        """Notes that the next entry of the running leader repairs keys. It changes no value, so they may be hidden."""
        group = self._world.current.replicas[shard].group
        self._rewrites.add((shard, group.log.last_index + 1, group.term))

    def applied(self, machine: Machine, columns: Columns) -> None:
        """Checks the records of an entry that `machine` has just applied, unless another replica has applied it."""
        node, engine = self._world.current, machine.engine
        assert node is not None
        number = next(number for number, replica in node.replicas.items() if replica.engine is engine)
        shard, record = self._shards[number], machine.db.slot_record
        if engine.applied <= shard.applied or node.own_directory is not None:
            return
        indexes = range(shard.applied + 1, engine.applied + 1)  # more than one if the entry was split into chunks
        shard.applied, shard.is_prepared = engine.applied, engine.has(INTENT_KEY, RECORDS_BUCKET)
        before = shard.record
        if record is UNREADABLE:  # this replica's placeholder, under which it serves nothing, is not in the log
            written = [row for row in rows_of(columns) if row.key == SLOT_RECORD_KEY and columns.records]
            record = decode_slot_record(written[-1].value) if written else before
        if SLOT_RECORD_KEY in columns.keys:
            shard.record = record
        if shard.record.epoch != before.epoch:
            self._hand_over(number, gained=before.importing - record.hidden, lost=record.dropping - before.dropping)
            self._world.logged("handover_applied", "debug", {"shard": number})
        is_staging = SLOT_RECORD_KEY in columns.keys and record.epoch == before.epoch
        is_rewrite = any((number, index, engine.applied_term) in self._rewrites for index in indexes)
        for key in columns.keys[columns.fields.count(CLEAR_FIELD) :]:
            slot = slot_of_stored(key)
            is_staged = (is_staging and slot in before.importing) or (is_rewrite and slot in record.hidden)
            is_temporary = key.endswith(RESERVED)  # SWAPDB exchanges two keys through this name
            may_delete = is_temporary or slot in before.dropping or slot in record.dropping
            is_deleted = may_delete and not engine.has(key, engine.bucket_of(key))
            self._world.checks[Check.SLOT_WRITES] += slot >= 0
            if slot >= 0 and slot not in shard.slots and not is_staged and not is_deleted:
                raise Broken(f"shard {number} writes {key!r} at {engine.applied}, but does not own its slot {slot}")

    def forget_after(self, shard: int, index: int) -> None:
        """Checks the entries after `index` again. The ones that they replace must not hold a handover."""
        self._shards[shard].applied = index

    def _hand_over(self, number: int, gained: frozenset[int], lost: frozenset[int]) -> None:
        """The target may settle the handover first. The source is then still prepared, so it serves nothing."""
        self._world.checks[Check.HANDOVER] += bool(gained)
        for other, shard in self._shards.items():
            if other != number and shard.slots & gained and not shard.is_prepared:
                raise Broken(f"shards {number} and {other} both serve the slots {sorted(shard.slots & gained)}")
        self._shards[number].slots = (self._shards[number].slots | gained) - lost

    def check_converged(self) -> None:
        """Checks, after the last change, that the shards agree with the map and store only their own keys."""
        self._world.checks[Check.SLOTS_MATCH_MAP] += 1
        topology = self._world.cluster_map.topology
        for shard in topology.shards:
            slots = {slot for slot, owner in enumerate(topology.slots) if owner == shard.id}
            if self._shards[shard.id].slots != slots:
                raise Broken(f"shard {shard.id} owns the slots {self._shards[shard.id].slots}, in the map {slots}")
            for replica in self._world.replicas_of(shard.id):
                where, record = f"shard {shard.id} on {replica.node}", replica.machine.db.slot_record
                if record.epoch != shard.slot_epoch or record.hidden:
                    raise Broken(f"{where} has {record}, but the map has the slot epoch {shard.slot_epoch}")
                stored = [key for _, keys in replica.engine.scan(range(BUCKETS)) for key in keys]
                if stray := [key for key in stored if slot_of_stored(key) not in {-1, *slots}]:
                    raise Broken(f"{where} stores keys of slots that it does not own: {stray}")
