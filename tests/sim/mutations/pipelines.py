"""Planted bugs in the order of a pipeline across shards, and in merged pipelines."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch import order
from respkv.server.dispatch.cross_shard.merged import MergedPipeline
from respkv.shard.state.units import UnitRunner
from tests.sim.mutations.order import _ORDERED
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import PIPELINE_TASKS

_PIPELINES = _ORDERED | {"tasks": PIPELINE_TASKS, "steps": 10}


@mutation("a command overtakes its connection's reads of other shards", seed=5, **_PIPELINES)
def read_overtaken_across_shards(replace: Replace) -> None:
    @wrap(replace, order, "_uses_other_shards")
    def uses_other_shards(original: Callable[..., bool], batch: Any, handle: Any) -> bool:
        return original(batch, handle) and any(each.handles for each in (batch, *batch.connection.reply_queue))


@mutation("a connection's later commands overtake its merged pipeline")
def merged_pipeline_overtaken(replace: Replace) -> None:
    @wrap(replace, MergedPipeline, "start")
    def start(original: Callable[..., None], self: MergedPipeline) -> None:
        original(self)
        self._call.connection.flow.clear(HELD)
        self._call.batch.handles += self._route.router.owning_handles[:1]


@mutation("after a rollback, a script runs ahead of the commands before it", seed=5, **_PIPELINES)
def script_repeated_first(replace: Replace) -> None:
    @wrap(replace, MergedPipeline, "_recover")
    def recover(original: Callable[..., Any], self: MergedPipeline, index: int, error: Any) -> Any:
        self._units.insert(self._answered, self._units.pop(index))
        return original(self, self._answered, error)


@mutation("a merged pipeline publishes its messages before it has committed", seed=1, **_PIPELINES)
def merged_message_sent_first(replace: Replace) -> None:
    @wrap(replace, MergedPipeline, "start")
    def start(original: Callable[..., None], self: MergedPipeline) -> None:
        self._units.sort(key=lambda unit: bool(unit.shards))
        original(self)

    replace(MergedPipeline, "_in_message_order", lambda _self, units: units if units[0].shards else units[:1])


@mutation("a merged pipeline serves blocked clients only at its end")
def blocked_clients_served_last(replace: Replace) -> None:
    replace(UnitRunner, "_serve_blocked", lambda _self: None)


@mutation("a merged pipeline serves blocked clients between the commands of a transaction")
def blocked_client_served_inside_transaction(replace: Replace) -> None:
    @wrap(replace, UnitRunner, "run")
    def run(original: Callable[..., Any], self: UnitRunner, transaction: Any, *args: Any) -> Any:
        transaction.unit_sizes = None
        return original(self, transaction, *args)
