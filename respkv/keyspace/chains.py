"""`ChainBatch`: a write batch that can hold a whole record chain, for copying a key without decoding its value."""

from __future__ import annotations

from respkv.storage.batch import Batch, State, Suspends, Written
from respkv.storage.engine import KeyReader, Reader
from respkv.storage.record import Record


class ChainBatch(Batch):
    """A `Batch` in which deltas may follow a key's record. Reads of the batch do not see those deltas."""

    __slots__ = ("_chains",)

    def __init__(self, engine: Reader, suspender: Suspends | None = None, stored: KeyReader | None = None) -> None:
        super().__init__(engine, suspender, stored)
        self._chains: dict[bytes, tuple[State, list[Record]]] = {}  # the first record, and the deltas after it

    def put_delta(self, key: bytes, delta: Record) -> None:
        """Appends `delta` to the records that this batch has for `key` or, if it has none, to the stored chain."""
        first = self.changes.get(key)
        if first is None:
            self.put_record(key, delta)
            return
        if key not in self._chains or self._chains[key][0] is not first:
            self._chains[key] = first, []
        self._chains[key][1].append(delta)
        self.put_bytes += len(delta.value)

    def _resolved_states(self) -> tuple[list[bytes], list[Written]]:
        keys, states = super()._resolved_states()
        for key, (first, deltas) in self._chains.items():
            if self.changes.get(key) is first:  # otherwise the key was overwritten or deleted afterwards
                keys += [key] * len(deltas)
                states += deltas
        return keys, states
