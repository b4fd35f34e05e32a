"""Passes committed entries to the state machine, one at a time and in log order.

A large command may take several calls of `run` to apply.
"""

from __future__ import annotations

from collections.abc import Callable

from respkv.raft.callbacks import GroupCallbacks
from respkv.raft.chunking import LAST, PIECE, collect
from respkv.raft.configuration import CONFIGURATION, Configuration, Indexed
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter

APPLY_BYTES = 8 << 20  # the limit per `run`, so that catching up does not block the event loop


class ApplyLoop:
    """Advances one replica's applied index towards its commit index.

    Args:
        core: the replica's Raft state: its log, commit index and applied index.
        on_configuration: called with each committed configuration after it was applied.

    Attributes:
        is_paused: while it is set, `run` applies nothing.
    """

    def __init__(
        self, core: PySyncObjAdapter, callbacks: GroupCallbacks, on_configuration: Callable[[Indexed], None]
    ) -> None:
        self.is_paused = False
        self._core = core
        self._callbacks = callbacks
        self._apply, self._may_apply = callbacks.apply, callbacks.may_apply  # called for every entry
        self._on_configuration = on_configuration

    def run(self) -> None:
        """Applies committed entries, up to about `APPLY_BYTES`. Propagates exceptions from the state machine."""
        if self.is_paused:
            return
        core = self._core
        shard_log, apply, budget = core.log, self._apply, APPLY_BYTES
        index, commit, base = core.applied, core.commit, shard_log[0][1]
        while index < commit:
            if budget <= 0:
                self._callbacks.wake()
                break
            if not self._may_apply(index + 1):
                break
            command, _, term = shard_log[index + 1 - base]
            if command[0] < CONFIGURATION:
                apply(index + 1, term, command)
            elif command[0] == CONFIGURATION:
                self._callbacks.apply_configuration(index + 1, term, command)
                self._on_configuration(Indexed(index + 1, Configuration.from_entry(command)))
            elif command[0] < PIECE:
                apply(index + 1, term, command)
            elif command[0] == LAST and not self._apply_large_slice(index + 1, term):
                break  # the work that it waits for wakes this replica
            index += 1
            core.applied = index
            budget -= len(command)

    def _apply_large_slice(self, index: int, term: int) -> bool:
        """Continues applying the large command that ends at `index`, and returns whether it is fully applied."""
        head, body = collect(self._core.log, index)
        if not head:
            self._apply(index, term, b"".join(body))
            return True
        return self._callbacks.apply_chunked(index, term, head, body)
