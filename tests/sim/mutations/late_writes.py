"""Planted bugs in write fences (`respkv.server.dispatch.fences`), and in the logging of popped elements."""

from __future__ import annotations

from typing import Any

from respkv.replies.reply import RespError
from respkv.server.dispatch.fences import Fences
from respkv.server.dispatch.unfinished_writes import LateWrites
from respkv.shard.pipeline.batching import overdue
from respkv.shard.pipeline.leading import batch_runner, proposer
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import FAULTS, LARGE_VALUES, Parameters

_CALM: dict[str, Any] = {
    "nodes": 3, "replicas": 3, "shards": 3, "clients": 0, "task_think_s": 0.05, "steps": 12, "step_s": 4.0,
    "drop": 0.0, "reorder": 0.0, "duplicate": 0.0, "again": 0.0, "latency_s": Parameters.latency_s,
    "sync_s": Parameters.sync_s, "leader_stays": False, "timeout_ms": 300, "options": {"ordered_pipelines": True},
}  # fmt: skip


def _only(*names: str) -> dict[str, float]:
    return dict.fromkeys(FAULTS, 0.0) | dict.fromkeys(names, 1.0)


@mutation("a timeout raises no fence")
def late_write_not_fenced(replace: Replace) -> None:
    replace(Fences, "raise_for_timeout", lambda *_: None)


@mutation("the same, with a frozen leader", seed=5, **_CALM, tasks=("overwriter",) * 8, faults=_only("pause"))
def write_to_frozen_leader_not_fenced(replace: Replace) -> None:
    late_write_not_fenced(replace)


@mutation("a fence stops only the connection that got the timeout")
def other_connections_not_fenced(replace: Replace) -> None:
    replace(Fences, "_first_fence", lambda *_: None)


@mutation("a barrier that has failed lifts the fences")
def fence_lifted_by_an_error(replace: Replace) -> None:
    @wrap(replace, LateWrites, "_on_barrier")
    def on_barrier(original: Any, *args: Any) -> None:
        original(*(None if isinstance(each, RespError) else each for each in args))


@mutation("the log lacks the replies to a batch if they exceed a chunk")
def large_pop_not_logged(replace: Replace) -> None:
    @wrap(replace, proposer, "encode_logged")
    def encode_logged(original: Any, *args: Any) -> bytes:
        encoded = original(*args)
        return encoded if len(encoded) <= args[-1].large_value_bytes else b""


@mutation(
    "the same, while links break",
    **_CALM | LARGE_VALUES | {"timeout_ms": 5000, "task_think_s": 0.01, "step_s": 1.0, "slow_response_bytes": 1000},
    tasks=("taker",) * 4,
    faults=_only("slow link", "transfer"),
)
def popped_jobs_not_logged(replace: Replace) -> None:
    large_pop_not_logged(replace)


@mutation("a round's intent lacks a large reply to a client of the leader")
def round_reply_not_logged(replace: Replace) -> None:
    @wrap(replace, proposer, "served_origins")
    def served_origins(original: Any, result: Any, tunables: Any, _logs_reply_to: Any) -> Any:
        return original(result, tunables, lambda _node: False)


@mutation("a pop is executed although the log has no room for its reply")
def oversized_pop_not_refused(replace: Replace) -> None:
    replace(batch_runner, "oversized_pops", lambda *_: {})


@mutation(
    "a pop gets TIMEOUT like any other write", **_CALM, tasks=("taker",) * 4, faults=_only("stalled link", "pause")
)
def pop_times_out(replace: Replace) -> None:
    replace(overdue, "may_pop", lambda *_: False)


@mutation(
    "no write waits for those of a client that has gone",
    seed=1,
    **_CALM | {"timeout_ms": 5000},
    tasks=("overwriter",) * 8,
    faults=_only("stalled link"),
)
def departure_ignored(replace: Replace) -> None:
    replace(Fences, "raise_for_departure", lambda *_: None)
