"""Applies log entries written by version 0.1.0, whose commands every replica executes.

The storage records that the commands write must equal those of version 0.1.0. So a partly changed string is stored
whole instead of as a delta, and watched keys are compared by a checksum of their contents.
`respkv.shard.protocol.legacy` has the format.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from respkv.shard.protocol.large_values import Slices
from respkv.shard.protocol.legacy import Guarded, LegacyEntry, decode
from respkv.shard.protocol.runs import Run
from respkv.shard.protocol.transaction import EXEC_OP, Watched
from respkv.shard.state.executor import CommandHitCorruption, Result
from respkv.shard.state.machine import Machine

_WRITTEN_BYTES_MAX: Final = 1 << 30  # the same on every replica, whatever its memory


def apply(machine: Machine, index: int, term: int, content: bytes | memoryview) -> None:
    """Executes the commands of a 0.1.0 entry and appends their records. Raises `Damaged` on corruption."""
    entry = decode(content)
    now_ms = max(machine.engine.clock_ms, entry.now_ms)
    result = _run(machine, now_ms, entry)
    machine.apply(index, term, now_ms, result.changes.batch.columns(), result)


def apply_in_slices(machine: Machine, index: int, term: int, head: bytes, body: Sequence[memoryview]) -> Slices:
    """Applies a large 0.1.0 entry in steps. `head` is the encoded entry, and `body` holds its large values.

    Each yielded job must run, on any thread, before the generator is resumed.
    """
    entry = decode(head)
    now_ms = max(machine.engine.clock_ms, entry.now_ms)
    result = _run(machine, now_ms, entry, body)
    columns, records = result.changes.batch.in_parts()
    yield from machine.apply_in_slices(index, term, now_ms, columns, records, result)


def _run(machine: Machine, now_ms: int, entry: LegacyEntry, body: Sequence[memoryview] = ()) -> Result:
    db = machine.db

    def are_untouched(watched: list[Watched]) -> bool:
        return all(not db.has_written(each.key) and db.fingerprint(each.key) == each.fingerprint for each in watched)

    runs: list[Run] = [run for run in entry.runs if not (isinstance(run, Guarded) and run.commands == [[EXEC_OP]])]
    before = db.patches, db.ahead_ms, db.pending_jump, db.tunables
    db.tunables = replace(db.tunables, entry_written_bytes_max=_WRITTEN_BYTES_MAX)
    db.patches, db.ahead_ms, db.pending_jump = False, 0, None
    try:
        return machine.run(now_ms, runs, body, are_untouched=are_untouched)
    except CommandHitCorruption as hit:
        raise hit.corruption from None
    finally:
        db.patches, db.ahead_ms, db.pending_jump, db.tunables = before
