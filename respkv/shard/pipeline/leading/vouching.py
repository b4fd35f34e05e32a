"""Lets the follower that has forwarded a write commit it, which saves the client a round trip.

With at most three voters, the leader and one follower are a majority. So once the leader has synced an entry, it
*vouches* for it: it sends the entry's index to each follower whose clients wait for it. That follower commits the
entry when it has synced it too, and takes the replies from it. The leader still commits and responds as usual.

A client may then have its reply before the leader has applied the write. So the leader locks the keys of every entry
that it has vouched for (`respkv.shard.state.locks`). Executions need no locks, because they see the entries in flight.

A vouch covers all earlier entries, so it ends before the first one that does more than write its keys.
"""

from __future__ import annotations

from collections.abc import Callable

from respkv.keyspace.system import RECORDS_BUCKET
from respkv.net.schema import Message
from respkv.raft.group import Group
from respkv.shard.pipeline.batching.inflight import InFlightBatches, Proposal
from respkv.shard.protocol.messages import Vouch
from respkv.shard.state.local import LocalState


def _only_writes_keys(proposal: Proposal) -> bool:
    """False if it is chunked, flushes, stores internal records, or has messages that must precede its replies."""
    if proposal.columns is None:
        return False
    changes = None if proposal.result is None else proposal.result.changes
    return changes is None or not (changes.batch.cleared or changes.after or RECORDS_BUCKET in proposal.columns.buckets)


class Voucher:
    """Vouches for the entries of one shard. `send` returns False if the node is not linked or runs an older release."""

    def __init__(
        self, group: Group, inflight: InFlightBatches, state: LocalState, send: Callable[[str, Message], bool]
    ) -> None:
        self._group = group
        self._inflight = inflight
        self._state = state
        self._send = send

    def vouch(self) -> None:
        """Call it on the leader when more of its log is durable."""
        group, machine = self._group, self._state.writer
        assert machine is not None
        awaited = self._awaited(max(group.applied, machine.locks.vouched) + 1)
        if not awaited or self._state.is_observed():  # invalidations and keyspace events must precede the replies
            return
        if group.replicator.has_follower_reads:  # the writer may read from the other follower next
            awaited = dict.fromkeys(group.other_voters, max(awaited.values()))
        for node, last in awaited.items():
            if (
                last > group.commit
                and group.may_vouch_to(node)
                and self._send(node, Vouch(group.shard, group.term, last))
            ):
                for index in range(max(group.applied, machine.locks.vouched) + 1, last + 1):
                    columns = self._inflight.proposals[index].columns
                    assert columns is not None
                    machine.locks.vouch(index, columns.keys)

    def _awaited(self, first: int) -> dict[str, int]:
        """Returns, by node, the last entry from `first` on that may be vouched for, and that its clients wait for."""
        group, awaited = self._group, {}
        for index in range(first, group.log.durable + 1):
            proposal = self._inflight.proposals.get(index)
            if proposal is None or proposal.term != group.term or not _only_writes_keys(proposal):
                break
            for batch in proposal.batches:
                if batch.origin is not None:
                    awaited[batch.origin.node] = index
            if proposal.result is not None:
                for (node, _), _ in proposal.result.served:
                    awaited[node] = index
        return awaited
