"""Planted bugs in the outcome queries of nodes without a replica (`respkv.shard.pipeline.outcome_server`)."""

from __future__ import annotations

from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline import outcome_server
from respkv.shard.pipeline.outcome_client import OutcomeClient
from respkv.shard.pipeline.outcome_server import OutcomeServer
from respkv.shard.protocol.messages import NOT_APPLIED
from tests.sim import directed_forwarding as scripts
from tests.sim.cross_shard_mutations import found_in
from tests.sim.membership_mutations import Replace


@found_in(scripts.response_is_lost, "a node without a replica never asks for a lost outcome")
def outcomes_never_queried(replace: Replace) -> None:
    replace(OutcomeClient, "can_query", lambda _self, _peer: False)


@found_in(scripts.response_is_lost, "an outcome query is answered without searching the log")
def outcome_log_not_searched(replace: Replace) -> None:
    replace(outcome_server, "_origins_at", lambda _log, _index: [])


@found_in(scripts.query_for_a_queued_batch, "a leader reports a batch in its queue as not applied")
def unanswered_batch_reported_lost(replace: Replace) -> None:
    replace(ShardHandle, "_unanswered_batches", lambda _self: [])


@found_in(scripts.request_arrives_after_its_query, "a leader accepts a batch that it has reported as not applied")
def request_not_fenced(replace: Replace) -> None:
    replace(OutcomeServer, "is_fenced", lambda *_: False)


@found_in(scripts.leader_restarts_after_serving_a_waiter, "a query for a blocked client ignores the log")
def waiter_search_ignores_log(replace: Replace) -> None:
    replace(outcome_server, "_client_outcome", lambda number, *_: (number, NOT_APPLIED, b""))
