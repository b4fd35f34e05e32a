"""Planted bugs in the turns of costly commands (`respkv.shard.pipeline.throttling.turns`)."""

from __future__ import annotations

from typing import Any

from respkv.server.clients.backlog import NodeBacklog
from respkv.shard.pipeline.batching import splitting
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.forwarding.forward_client import ForwardClient
from respkv.shard.pipeline.throttling.turns import Turns
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import FAULTS

_SLOW_SENDERS: dict[str, Any] = {
    "nodes": 3, "shards": 1, "replicas": 3, "clients": 0, "tasks": ("slow sender",) * 8, "task_think_s": 0.01,
    "cost_s": 0.05, "steps": 10, "step_s": 1.0, "faults": dict.fromkeys(FAULTS, 0.0) | {"nothing": 1.0},
}  # fmt: skip


@mutation("a cheap command overtakes the throttled commands of its connection", **_SLOW_SENDERS)
def held_commands_overtaken(replace: Replace) -> None:
    @wrap(replace, Turns, "_take_waiting")
    def _(original: Any, self: Turns, batch: ClientBatch, behind: Any, *, is_new: bool) -> Any:
        return original(self, batch, () if is_new else behind, is_new=is_new)


@mutation("a connection's next batch is forwarded while the leader may hand back earlier commands")
def rest_of_cut_batch_overtaken(replace: Replace) -> None:
    replace(ForwardClient, "_must_await_cut", lambda _self: False)


@mutation("a command is reported as dropped, but is still executed", **_SLOW_SENDERS)
def dropped_command_applied(replace: Replace) -> None:
    @wrap(replace, Turns, "_drop_departed")
    def _(original: Any, self: Turns, has_progress: bool) -> None:
        before = list(self._inflight.throttled)
        original(self, has_progress)
        for args in [args for batch in before if batch not in self._inflight.throttled for args in batch.commands[:1]]:
            self._batcher.owner.submit(args, lambda _reply: None)


@mutation("a connection continues with its backlog after its throttled commands were dropped")
def backlog_runs_after_drop(replace: Replace) -> None:
    replace(NodeBacklog, "drop_later_commands", lambda _self, _client: None)


@mutation("the rest of a cut batch shares the provisional OK of the applied part")
def rest_shares_provisional_ok(replace: Replace) -> None:
    @wrap(replace, splitting, "cut")
    def cut(original: Any, batch: ClientBatch, count: int) -> ClientBatch:
        rest = original(batch, count)
        rest.ok = batch.ok
        return rest
