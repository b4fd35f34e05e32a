"""Planted bugs in the rules for batches that change nothing (`respkv.shard.pipeline.leading.unlogged`)."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.batching.inflight import IN_FLIGHT_MAX, InFlightBatches
from respkv.shard.pipeline.leading.unlogged import UnloggedBatches, UnloggedReplies
from respkv.shard.state import machine
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a batch that changes nothing is answered without a lease or a confirmation")
def unlogged_without_confirmation(replace: Replace) -> None:
    replace(UnloggedBatches, "_confirms_leader", lambda *_: True)


@mutation("a forwarded batch confirms the leader although its sender has only queried the term")
def queried_term_confirms(replace: Replace) -> None:
    @wrap(replace, UnloggedBatches, "add")
    def hold(original: Any, self: UnloggedBatches, batches: list, *args: Any, **options: Any) -> None:
        for batch in batches:
            batch.origin = batch.origin and batch.origin._replace(is_own_term=True)
        original(self, batches, *args, **options)


@mutation("a batch whose reply is held does not share the outcome of the next entry")
def held_batch_joins_no_entry(replace: Replace) -> None:
    replace(InFlightBatches, "proposed", lambda self, index, proposal: self.proposals.update({index: proposal}))


@mutation("a batch that changes nothing is answered before an earlier write of its client")
def held_batch_overtakes(replace: Replace) -> None:
    @wrap(replace, UnloggedBatches, "_take_in_order")
    def take_in_order(original: Any, self: UnloggedBatches, safe: set) -> list:
        with patch.object(ClientBatch, "senders", set()):
            return original(self, safe)


@mutation("a batch that has seen a key expire gets no entry")
def expiry_not_logged(replace: Replace) -> None:
    replace(machine, "may_have_expired_since_entry", lambda *_: False)


@mutation("the next entry lacks the replies of unlogged batches")
def unlogged_replies_forgotten(replace: Replace) -> None:
    replace(UnloggedReplies, "add", lambda *_: None)


@mutation("the leader assumes that all but a node's last four unlogged batches have timed out")
def unlogged_replies_assumed_late(replace: Replace) -> None:
    @wrap(replace, UnloggedReplies, "add")
    def add(original: Any, self: UnloggedReplies, origins: list) -> None:
        original(self, origins)
        for kept in self._by_node.values():
            del kept[: -IN_FLIGHT_MAX - 1]


@mutation("a node's report makes the leader drop the replies to its batches in flight too")
def report_drops_all_replies(replace: Replace) -> None:
    replace(UnloggedReplies, "forget_before", lambda self, node, _request: self._by_node.pop(node, None))


@mutation("a batch is retried after a later one, if that was applied while the link was up")
def retried_after_later_batch(replace: Replace) -> None:
    @wrap(replace, InFlightBatches, "_overtake_earlier")
    def overtake_earlier(original: Any, self: InFlightBatches, forward: Any) -> None:
        linked = [each for each in self.forwards.values() if each.expects_response and not each.is_overtaken]
        original(self, forward)
        for each in linked:
            each.is_overtaken = False
