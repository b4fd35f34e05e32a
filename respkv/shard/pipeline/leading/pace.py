"""Delays proposing a batch of writes as a Raft entry while each event loop iteration adds more writes to it.

A Raft entry has a high fixed cost. Clients that were answered together write again together, while the writes of the
other clients are being replicated. Without a delay the two groups would alternate forever, each in a half-full entry.
So a batch waits until an iteration adds no writes, for at most `DELAY_MAX_S`. It does not wait if it already has as
many writes as recent batches had. After `TRUSTED` batches in a row have skipped the wait, the next one waits anyway,
since the recent size may reflect only one of the two groups.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

DELAY_MAX_S: Final = 0.0005
TRUSTED: Final = 15
_NEW_WRITES_MIN: Final = 2  # an iteration that adds fewer writes than this counts as adding none


class BatchPacer:
    """Decides for all shards of a node whether unproposed batches wait for another loop iteration (`delays`)."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.delays = False
        self._now = now
        self._batched = 0
        self._recent_batch_size = 0  # the size of recent batches; decays slowly
        self._consecutive_batches = 0  # consecutive batches that were released because they had reached that size
        self._until = 0.0

    def poll(self, batched: int) -> None:
        """Updates `delays`. Call it before replicas are pumped, with the number of unproposed writes."""
        complete = batched >= self._recent_batch_size > 0 and self._consecutive_batches < TRUSTED
        if complete or batched < self._batched + _NEW_WRITES_MIN:
            self.delays = False
            if batched:
                self._recent_batch_size = max(batched, self._recent_batch_size - (self._recent_batch_size >> 3))
                self._consecutive_batches = self._consecutive_batches + 1 if complete else 0
        elif self._batched:
            self.delays = self._now() < self._until
        else:
            self.delays = True
            self._until = self._now() + DELAY_MAX_S
        self._batched = batched if self.delays else 0
