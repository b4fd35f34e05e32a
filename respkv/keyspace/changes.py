"""What a run of commands has changed, until the entry with it is applied."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from respkv.storage.batch import EXPIRED, Batch, Patch, State
from respkv.storage.record import Record

WRITTEN_BYTES_MAX: Final = 1 << 30
"""The commands of an entry write no more than about this: it has to fit into one file."""


@dataclass(slots=True, eq=False)
class Changes:
    """What a run has changed: the records in `batch`, and what takes effect when they are applied."""

    batch: Batch
    long_bytes: int = 0
    hits: int = 0  # of `Db.read_string`
    misses: int = 0
    patched: list[bytes] = field(default_factory=list)  # long strings of which a part was changed
    raws: set[bytes] = field(default_factory=set)  # strings changed in place: see `respkv.keyspace.strings`
    stamps: dict[bytes, tuple[int, float]] = field(default_factory=dict)  # see `respkv.shard.state.watches`
    after: list[Callable[[], None]] = field(default_factory=list)  # to be called

    @property
    def value_bytes(self) -> int:
        """Size of the written values, or more."""
        return self.batch.put_bytes + self.long_bytes

    @property
    def are_full(self) -> bool:
        """Whether one entry can hold no more than about this."""
        batch = self.batch
        if batch.put_bytes < WRITTEN_BYTES_MAX:
            return False
        batch.put_bytes = sum(map(_value_bytes, batch.changes.values()))  # less what was replaced since
        return batch.put_bytes >= WRITTEN_BYTES_MAX

    @property
    def touched(self) -> Iterator[bytes]:
        """The keys that were written. The removal of an expired one does not count."""
        for key, state in self.batch.changes.items():
            if state is not EXPIRED:
                yield key


def _value_bytes(state: State) -> int:
    """What a change holds in memory. Values in parts belong to others."""
    if isinstance(state, bytes):
        return len(state)
    if isinstance(state, Patch):
        return len(state.value or b"")
    return len(state.value) if isinstance(state, Record) else 0
