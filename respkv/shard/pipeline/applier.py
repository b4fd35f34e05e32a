"""Applies committed Raft entries to a replica's state, and delivers the replies in them to this node's clients.

An entry holds the writes that the leader produced by executing commands. It also carries the replies to commands that
other nodes forwarded to the leader, and to clients that were blocked in commands such as BLPOP. A chunked entry is
written to storage in slices, on another thread.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from respkv.shard.pipeline.batching.inflight import InFlightBatches, Proposal
from respkv.shard.pipeline.blocking.blocked import BlockedClients
from respkv.shard.protocol.entry import MESSAGES_NODE, Entry, columns_of, decode_entry, is_entry
from respkv.shard.protocol.large_values import ChunkedApplier, Offload
from respkv.shard.protocol.legacy import is_legacy
from respkv.shard.state import legacy
from respkv.shard.state.local import LocalState
from respkv.shard.state.wait_queues import Delivery

DECODED_MAX = 16  # how many entries decoded during validation are cached until they are applied


class Applier:
    """Applies one shard's entries on `node`.

    `offload` runs the writes of large entries on another thread, and `fatal` is called if one of them fails. For
    `on_deliveries` and `on_term_applied`, see `ServerHooks`.
    """

    def __init__(
        self,
        node: str,
        state: LocalState,
        inflight: InFlightBatches,
        blocked: BlockedClients,
        *,
        leads: Callable[[], bool],
        is_vouched: Callable[[int, int], bool],
        wake: Callable[[], None],
        offload: Offload,
        fatal: Callable[[BaseException], None],
        on_deliveries: Callable[[Sequence[Delivery]], None],
        on_term_applied: Callable[[int, int], None],
    ) -> None:
        self._state = state
        self._node = node
        self._inflight = inflight
        self._blocked = blocked
        self._leads = leads
        self._is_vouched = is_vouched
        self._wake = wake
        self._on_deliveries = on_deliveries
        self._on_term_applied = on_term_applied
        self._chunked_applier = ChunkedApplier(offload, wake, fatal)
        self._term = 0  # of the last applied entry
        self._decoded: dict[int, tuple[bytes, Entry]] = {}

    def keep_decoded(self, index: int, command: bytes, entry: Entry) -> None:
        """Caches `entry`, decoded from `command` when the leader's message was validated, until `index` is applied."""
        if len(self._decoded) >= DECODED_MAX:
            self._decoded.clear()
        self._decoded[index] = command, entry

    def apply(self, index: int, term: int, command: bytes) -> None:
        """Applies a committed entry. The Raft group calls this in log order. The replica handles any exception."""
        machine = self._state.writer
        assert machine is not None
        self._blocked.applying = index
        proposal = self._inflight.proposal_at(index, term)
        cached = self._decoded.pop(index, None)
        if command[0] != 0:
            machine.apply_noop(index, term)
            if self._leads():  # it has executed nothing yet
                machine.resume_time()
        elif proposal is not None and proposal.columns is not None:
            try:
                machine.apply(index, term, proposal.now_ms, proposal.columns, proposal.result, is_own=True)
            except Exception:
                self._inflight.proposed(index, proposal)  # the node may survive this, and must then answer its clients
                raise
            self._complete(proposal)
        elif is_entry(command):
            known = cached is not None and cached[0] is command
            entry = cached[1] if cached is not None and known else decode_entry(command)
            machine.apply(index, term, entry.now_ms, columns_of(entry.writes))
            self._keep_messages(index, term, entry)
            self._applied(index, term, entry, None)
        else:
            legacy.apply(machine, index, term, memoryview(command)[1:])
        self._end_entry(index, term)

    def apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        """Applies the next slice of a chunked entry, and returns whether the entry is now fully applied.

        `head` is the encoded entry without its large data, and `body` is that data, in chunks.
        """
        machine = self._state.writer
        assert machine is not None
        self._blocked.applying = index
        if is_legacy(head):
            if not self._chunked_applier.advance(lambda: legacy.apply_in_slices(machine, index, term, head, body)):
                return False
        else:
            entry = decode_entry(b"\0" + head)
            proposal = self._inflight.proposals.get(index)
            result = proposal.result if proposal is not None and proposal.term == term else None
            columns = columns_of(entry.writes)
            if not self._chunked_applier.advance(
                lambda: machine.apply_in_slices(index, term, entry.now_ms, columns, body, result)
            ):
                return False
            if result is None:
                self._keep_messages(index, term, entry)
            self._applied(index, term, entry, self._inflight.proposal_at(index, term))
        self._end_entry(index, term)
        self._wake()
        return True

    def _keep_messages(self, index: int, term: int, entry: Entry) -> None:
        """Keeps the messages of another node's entry, because this replica may have to replay them as its successor."""
        if entry.origins and (last := entry.origins[-1]).node == MESSAGES_NODE:
            assert self._state.writer is not None
            self._state.writer.recent_messages.add(index, (index, term, last.replies), len(last.replies))

    def _applied(self, index: int, term: int, entry: Entry, proposal: Proposal | None) -> None:
        """Delivers the replies of an applied entry to the clients of this node that wait for them.

        `proposal` holds the entry's commands and their replies if this node proposed it, and is None otherwise.
        """
        if proposal is not None:
            self._complete(proposal)
            return
        for origin in entry.origins:
            if origin.request < 0:
                self._blocked.record_served(origin)
            elif origin.node == self._node and origin.request in self._inflight.forwards:
                self._inflight.complete_forwarded(origin.request, origin.replies, self._is_vouched(index, term))

    def _complete(self, proposal: Proposal) -> None:
        self._inflight.complete_proposal(proposal)
        if (result := proposal.result) is not None and (result.served or result.deliveries):
            self._blocked.applied(result)
            self._on_deliveries(result.deliveries)

    def _end_entry(self, index: int, term: int) -> None:
        self._blocked.applying = -1
        if term > self._term:
            self._term = term
            self._on_term_applied(index, term)
            self._inflight.resolve_older(term)
            if self._blocked and self._state.writer is not None:
                self._blocked.register_again()

    def abort(self) -> None:
        """Stops applying a chunked entry, because the storage engine is about to be closed."""
        self._chunked_applier.drop()
