"""Applies committed entries to a replica's state, and hands this node's clients the outcomes that are in them."""

from __future__ import annotations

from collections.abc import Callable

from respkv.shard.pipeline.blocked import Blocked
from respkv.shard.pipeline.inflight import Outcomes, Proposal
from respkv.shard.protocol.entry import Entry, columns_of, decode_entry, is_entry
from respkv.shard.protocol.large_values import LongApply, Offload
from respkv.shard.protocol.legacy import is_old
from respkv.shard.state import legacy
from respkv.shard.state.local import LocalState

DECODED_MAX = 16  # entries kept in the form decoded for validation, until they are applied


class Applying:
    """Of the shard's entries on `node`. See `LongApply` for `offload` and `fatal`."""

    def __init__(
        self,
        node: str,
        state: LocalState,
        outcomes: Outcomes,
        blocked: Blocked,
        *,
        wake: Callable[[], None],
        offload: Offload,
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._state = state
        self._node = node
        self._outcomes = outcomes
        self._blocked = blocked
        self._wake = wake
        self._long_apply = LongApply(offload, wake, fatal)
        self._term = 0  # of the last entry
        self._decoded: dict[int, tuple[bytes, Entry]] = {}

    def keep_decoded(self, index: int, command: bytes, entry: Entry) -> None:
        """Saves decoding `command` again if it is applied as `index`."""
        if len(self._decoded) >= DECODED_MAX:
            self._decoded.clear()
        self._decoded[index] = command, entry

    def apply(self, index: int, term: int, command: bytes) -> None:
        """Called by the group for each committed entry. What escapes is fatal to the node."""
        machine = self._state.writer
        assert machine is not None
        proposal = self._outcomes.proposal_at(index, term)
        foreseen = self._decoded.pop(index, None)
        if command[0] != 0:
            machine.apply_nothing(index, term)
        elif proposal is not None and proposal.columns is not None:
            machine.apply(index, term, proposal.now_ms, proposal.columns, proposal.result)
            self._outcomes.settle_proposal(proposal)
            self._blocked.applied(proposal.result)
        elif is_entry(command):
            known = foreseen is not None and foreseen[0] is command
            entry = foreseen[1] if foreseen is not None and known else decode_entry(command)
            machine.apply(index, term, entry.now_ms, columns_of(entry.writes))
            self._applied(entry, None)
        else:
            legacy.apply(machine, index, term, memoryview(command)[1:])
        self._note_term(term)

    def apply_long(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        """As `apply`, for a long entry: writes a slice of it and tells whether that was the last."""
        machine = self._state.writer
        assert machine is not None
        if is_old(head):
            if not self._long_apply.advance(lambda: legacy.apply_in_slices(machine, index, term, head, body)):
                return False
        else:
            entry = decode_entry(b"\0" + head)
            proposal = self._outcomes.proposals.get(index)
            result = proposal.result if proposal is not None and proposal.term == term else None
            columns = columns_of(entry.writes)
            if not self._long_apply.advance(
                lambda: machine.apply_in_slices(index, term, entry.now_ms, columns, body, result)
            ):
                return False
            self._applied(entry, self._outcomes.proposal_at(index, term))
        self._note_term(term)
        self._wake()
        return True

    def _applied(self, entry: Entry, proposal: Proposal | None) -> None:
        """Tells those of this node's clients who wait for it."""
        if proposal is not None:
            self._outcomes.settle_proposal(proposal)
            self._blocked.applied(proposal.result)
            return
        for origin in entry.origins:
            if origin.request < 0:
                self._blocked.noted(origin)
            elif origin.node == self._node and origin.request in self._outcomes.forwards:
                self._outcomes.settle_forwarded(origin.request, origin.replies)

    def _note_term(self, term: int) -> None:
        if term > self._term:
            self._term = term
            self._outcomes.resolve_older(term)
            if self._blocked and self._state.writer is not None:
                self._blocked.ask_again()

    def let_go(self) -> None:
        """The state is about to be closed: ends writing to it."""
        self._long_apply.drop()
