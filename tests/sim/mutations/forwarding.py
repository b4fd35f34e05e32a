"""Planted bugs in forwarded reads, and in the outcome queries of nodes without a replica (`respkv.shard.pipeline`)."""

from __future__ import annotations

from unittest.mock import patch

from respkv.shard.attachment import Attachment
from respkv.shard.pipeline.forwarding import outcome_server
from respkv.shard.pipeline.forwarding.outcome_client import OutcomeClient
from respkv.shard.pipeline.forwarding.outcome_server import OutcomeServer
from respkv.shard.pipeline.reading.reads import Reads
from respkv.shard.protocol.messages import NOT_APPLIED
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a node without a replica never asks for a lost outcome")
def outcomes_never_queried(replace: Replace) -> None:
    replace(OutcomeClient, "_query_replicas", lambda _self: None)


@mutation("an outcome query is answered without searching the log")
def outcome_log_not_searched(replace: Replace) -> None:
    replace(outcome_server, "_origins_at", lambda _log, _index: [])


@mutation("a leader reports a batch in its queue as not applied")
def unanswered_batch_reported_lost(replace: Replace) -> None:
    replace(Attachment, "unanswered_batches", lambda _self: [])


@mutation("a leader accepts a batch that it has reported as not applied")
def request_not_fenced(replace: Replace) -> None:
    replace(OutcomeServer, "is_fenced", lambda *_: False)


@mutation("a query for a blocked client ignores the log")
def waiter_search_ignores_log(replace: Replace) -> None:
    replace(outcome_server, "_client_outcome", lambda number, *_: (number, NOT_APPLIED, b""))


@mutation("a read is forwarded while an earlier one of its client is in a shared request")
def read_overtakes_shared_request(replace: Replace) -> None:
    @wrap(replace, Reads, "_separate")
    def separate(original, self, reads):
        with patch.object(self, "asked", {request: each for request, each in self.asked.items() if each.is_separate}):
            return original(self, reads)
