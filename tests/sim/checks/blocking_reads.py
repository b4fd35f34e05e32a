"""The cold reads that may block the event loop. Any other fails the simulation.

A *place* is a function anywhere on the read's call stack, as `module:qualified name` without the leading `respkv.`. It
may be an `fnmatch` pattern.
"""

from __future__ import annotations

import sys
from fnmatch import fnmatchcase
from types import FrameType

from respkv.storage.fetching import Fetcher
from respkv.storage.rocksdb.rows import value_row

ALLOWED = {
    "keyspace.naming:describe_key": "Naming a lost page takes one read, for at most ten keys at a time.",
    "storage.unreadable:current_copies": "Installing a snapshot reads the keys for which it has markers.",
    "shard.replica.repair:Repair._mark": "A lost key is read once more before a marker replaces it.",
    "search.cold_documents:ColdDocuments._block": "It reads one document that is still cold after 64 fetches.",
    "storage.rocksdb.views:*": "Iterators and snapshots hold the GIL. A step reads about 1 MiB, after one seek.",
    "tests.sim.node:SimNode._open": "A node serves nobody until it has started.",
    "shard.replica.replica:Replica._reopen": "A replica opens its engine again after a full disk, as at a start.",
    "shard.cross_shard.participant:_committing": "A cross-shard FLUSHALL reads the few system records.",
    "keyspace.slots:load_slot_record": "A shard has one slot record, which is read after a snapshot.",
    "shard.state.legacy:*": "Entries of 0.1.0 hold commands, which are applied once after the upgrade.",
    "shard.state.locks:Locks.intent": "A shard has one intent, which was usually just written.",
    "shard.state.machine:Machine._internal_records_applied": "It reads the internal records that an entry has written.",
    "shard.state.machine:Machine.resume_time": "A new leader reads the shard's time record, once.",
    "shard.replica.replica:Replica._notify_system_listeners": "It reads one system record for each listener.",
}
"""The places that may always block, with their reasons."""

PREFETCHED = {
    "shard.pipeline.reading.pending_read:LargeReads.advance": "The value was fetched when opened. This reads 4 MiB.",
    "shard.state.indexes:Indexes.load_definitions": "An entry that changes a definition reads all, at most 256.",
    "shard.replica.key_repair:KeyRepair.on_request": "The first key of a request is always read.",
    "shard.replica.key_repair:KeyRepair._take_records": "The first key of a repairing entry is always read.",
    "shard.migration.rows:StringStream.next_chunk": "The string was fetched when it was opened. This reads one chunk.",
    "storage.rocksdb.rocksdb:RocksDB.append": "Applying an entry is atomic, and looks up the keys that it writes.",
}
"""The places that cannot wait, and block only if their data is evicted between its prefetch and its use."""

_HARNESS = (
    "tests.sim.checks.invariants",
    "tests.sim.checks.slot_ownership",
    "tests.sim.corrupt",
    "tests.sim.faults.lost_copies",
    "tests.sim.replica:SimReplica.scan_for_corruption",
)


def call_stack() -> list[FrameType]:
    """Returns the frames of the current event or execution, innermost first."""
    frames, frame = [], sys._getframe(2)  # the caller's own frame would form a cycle, which keeps RocksDB open
    while frame is not None and frame.f_code.co_qualname != "World.act":
        frames.append(frame)
        frame = frame.f_back
    return frames


def place_of(frame: FrameType) -> str:
    return f"{frame.f_globals['__name__'].removeprefix('respkv.')}:{frame.f_code.co_qualname}"


def is_harness(stack: list[FrameType]) -> bool:
    """Whether a check or a fault of the simulation makes the read."""
    return any(place_of(frame).startswith(_HARNESS) for frame in stack)


def listed_as(stack: list[FrameType], places: list[str]) -> str | None:
    """Returns the one of `places`, or the rule of `Fetcher`, that allows a read to block; None if there is none."""
    on_stack = list(map(place_of, stack))
    listed = (place for place in places if any(fnmatchcase(each, place) for each in on_stack))
    return next(listed, None) or _rule_of_fetcher(stack)


def _rule_of_fetcher(stack: list[FrameType]) -> str | None:
    fetcher = next((frame.f_locals["self"] for frame in stack if frame.f_code is Fetcher.block.__code__), None)
    if fetcher is None:
        return None
    if not (fetcher.can_probe or fetcher.is_cold):
        return "the first cold read of an engine that cannot probe"
    keys = [frame.f_locals.get(name) for frame in stack for name in ("key", "row_key")]
    if any(_covers(token, key) for token in fetcher._direct for key in keys if key):
        return "a read whose fetch has failed, or whose data was evicted again"
    return None


def _covers(token: object, key: bytes) -> bool:
    """A token is a key, a row key, or the id of a value's rows, which may come with their count."""
    name = token[0] if isinstance(token, tuple) else token
    return key[:-4] == value_row(name, 0)[:-4] if isinstance(name, int) else key == name


def describe(stack: list[FrameType]) -> str:
    own = [frame for frame in stack if frame.f_globals["__name__"].startswith("respkv.")]
    return "".join(f"\n  {place_of(frame)}, line {frame.f_lineno}" for frame in own)
