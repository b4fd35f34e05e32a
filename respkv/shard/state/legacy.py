"""Entries of version 0.1.0: they hold commands, which every replica runs when it applies them.

Such entries can stand in any journal. This module alone knows their form: one byte 0 and a MessagePack array `[now_ms,
seed, origins, runs]`; in a long one the array is the head. The runs are those of `respkv.shard.protocol.runs`, and `[3,
[[name, arg...]]]`, a transaction that watches keys.

What they write must equal what version 0.1.0 wrote: whole records, and watched keys judged by their fingerprints.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from respkv.shard.protocol.large_values import Slices
from respkv.shard.protocol.runs import BY_OP, LongPut, Ops, Puts, Run
from respkv.shard.protocol.transaction import EXEC_OP, Watched
from respkv.shard.state.executor import DamagedCommand, Result
from respkv.shard.state.machine import Machine

_MARK: Final = b"\x94"  # an array of four


class Guarded(Ops, tag=3):
    """A transaction that watches keys; without any argument if its leader has refused it."""


class OldEntry(msgspec.Struct, array_like=True, gc=False):
    now_ms: int
    seed: int
    origins: list[tuple[str, int, int, int]]
    runs: list[Puts | Ops | LongPut | Guarded]


_decode = msgspec.msgpack.Decoder(OldEntry).decode


def decode(content: bytes | memoryview) -> OldEntry:
    """Raises msgspec.DecodeError."""
    entry = _decode(content)
    for run in entry.runs:
        if isinstance(run, Ops):  # which client that caches has sent them does not matter any more
            run.commands = [args[2:] if args[:1] == [BY_OP] else args for args in run.commands]
    return entry


def is_old(content: bytes | memoryview) -> bool:
    """Whether `content`, an entry behind its first byte or the head of a long one, is of that version."""
    return content[:1] == _MARK


def apply(machine: Machine, index: int, term: int, content: bytes | memoryview) -> None:
    """Runs the commands of an entry, and appends what they write. Raises `Damaged`."""
    entry = decode(content)
    now_ms = max(machine.engine.clock_ms, entry.now_ms)
    result = _run(machine, now_ms, entry)
    machine.apply(index, term, now_ms, result.changes.batch.columns(), result)


def apply_in_slices(machine: Machine, index: int, term: int, head: bytes, body: Sequence[memoryview]) -> Slices:
    """The same for a long entry, in slices as `Machine.apply_in_slices`."""
    entry = decode(head)
    now_ms = max(machine.engine.clock_ms, entry.now_ms)
    result = _run(machine, now_ms, entry, body)
    columns, records = result.changes.batch.in_parts()
    yield from machine.apply_in_slices(index, term, now_ms, columns, records, result)


def _run(machine: Machine, now_ms: int, entry: OldEntry, body: Sequence[memoryview] = ()) -> Result:
    db = machine.db

    def is_untouched(watched: Watched) -> bool:
        return not db.has_written(watched.key) and db.fingerprint(watched.key) == watched.fingerprint

    runs: list[Run] = [run for run in entry.runs if not (isinstance(run, Guarded) and run.commands == [[EXEC_OP]])]
    patches, ahead_ms = db.patches, db.ahead_ms
    db.patches, db.ahead_ms = False, 0
    try:
        return machine.run(now_ms, runs, body, is_untouched=is_untouched)
    except DamagedCommand as damaged:
        raise damaged.damage from None
    finally:
        db.patches, db.ahead_ms = patches, ahead_ms
