"""Decides whether the leader's next execution may run ahead of the entries in flight (`respkv.keyspace.ahead`).

Entries commit in log order, so the replies of such an execution are safe once its own entry has committed. If it needs
no entry, it waits for those in flight only if it has read what they wrote (`respkv.shard.pipeline.leading.unlogged`).
"""

from __future__ import annotations

from respkv.keyspace.changes import Changes
from respkv.keyspace.db import Db
from respkv.keyspace.system import RECORDS_BUCKET
from respkv.raft.group import Group
from respkv.shard.pipeline.batching.inflight import InFlightBatches, Proposal


def _must_be_applied_first(proposal: Proposal) -> bool:
    """Whether it is chunked, or has opaque changes or internal records. Applying such records also changes the state
    in memory, such as the script cache, locks or slots."""
    if proposal.columns is None:
        return True
    return proposal.result is not None and (
        proposal.result.changes.is_opaque or RECORDS_BUCKET in proposal.columns.buckets
    )


class EntriesInFlight:
    """The entries that the leader of one shard has proposed and not applied."""

    def __init__(self, group: Group, inflight: InFlightBatches) -> None:
        self._group = group
        self._inflight = inflight
        self._blocked_through = 0

    @property
    def _are_whole_log(self) -> bool:
        """Whether all unapplied entries are proposals. Others change the configuration, or serve a round or repair."""
        return len(self._inflight.proposals) == self._group.log.last_index - self._group.applied

    @property
    def allow_execution(self) -> bool:
        """Whether an execution may run ahead of them. An overdue entry would keep its batches waiting."""
        group = self._group
        if group.commit != group.applied or group.applied < self._blocked_through or not self._are_whole_log:
            return False
        return not any(each.is_overdue or _must_be_applied_first(each) for each in self._inflight.proposals.values())

    @property
    def have_served_clients(self) -> bool:
        """Whether one has served a blocked client. An execution sees that in the wait queues, without reading a key."""
        results = (proposal.result for proposal in self._inflight.proposals.values())
        return any(result is not None and (result.served or result.served_readers) for result in results)

    def block_executions(self) -> None:
        """Makes the next execution wait until the present entries are applied."""
        self._blocked_through = self._group.log.last_index

    def changes(self, db: Db) -> list[Changes]:
        """Returns their changes, newest first. Requires `allow_execution`."""
        found = []
        for proposal in reversed(self._inflight.proposals.values()):
            if proposal.changes is None:
                assert proposal.columns is not None
                result = proposal.result
                proposal.changes = db.changes_of(proposal.columns) if result is None else result.changes
            found.append(proposal.changes)
        return found
