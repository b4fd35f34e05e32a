"""Lets the leader answer batches that change nothing, such as a pop from an empty list, without a log entry.

Such an *unlogged* batch is a read, and follows the rules for reads: its execution has seen the whole log applied, and
it is answered only under the lease, or after a majority has confirmed the leader. `Machine.needs_entry` says which
executions need an entry although they write no record.

A node that loses the response to a forwarded batch looks for the batch in the log, and sends it again if it is not
there. That is harmless as long as no entry follows the batch. Otherwise it could be executed after a later write of its
client, or queue a blocked client that has been served. The next entry therefore carries the replies of the unlogged
batches whose responses may not have arrived.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from respkv.keyspace.suspension import Suspender
from respkv.raft.group import Group
from respkv.shard.pipeline.batcher import ClientBatch
from respkv.shard.pipeline.inflight import IN_FLIGHT_MAX
from respkv.shard.protocol.entry import Origin
from respkv.shard.protocol.operations import LOGGED_OPS
from respkv.shard.protocol.runs import Ops

KEPT_PER_NODE: Final = IN_FLIGHT_MAX + 1
"""A node that has sent this many batches has received a response to one of them, and so all earlier responses. Or
the earlier batches have timed out, and are never repeated."""


def may_be_unlogged(batch: ClientBatch) -> bool:
    """A batch that was reported as delayed needs an entry, because it does not count towards `IN_FLIGHT_MAX`."""
    if batch.origin is not None and batch.callers[0].has_reported_delay:
        return False
    return all(type(run) is Ops and LOGGED_OPS.isdisjoint([args[0] for args in run.commands]) for run in batch.runs)


def confirm_leadership(group: Group, suspender: Suspender) -> None:
    """Suspends the execution until no other leader can have committed an entry before this call.

    If this replica is deposed instead, the execution is abandoned.
    """
    now = group.clock.now()
    if group.is_replicated and group.lease_until <= now:
        group.confirm()
        while group.confirmed < now:
            suspender.wait()


class UnloggedReplies:
    """The replies to the last forwarded batches of each node that were answered since the last entry."""

    def __init__(self) -> None:
        self._by_node: dict[str, deque[Origin]] = {}

    def add(self, origins: list[Origin]) -> None:
        for origin in origins:
            self._by_node.setdefault(origin.node, deque(maxlen=KEPT_PER_NODE)).append(origin)

    def take_with(self, origins: list[Origin]) -> list[Origin]:
        """Removes the replies, and returns them followed by `origins`, those of the entry that is being proposed."""
        if not self._by_node:
            return origins
        by_node, self._by_node = self._by_node, {}
        return [origin for kept in by_node.values() for origin in kept] + origins
