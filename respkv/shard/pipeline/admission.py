"""Which writes a shard refuses for want of memory or disk.

A full `maxmemory` refuses commands that add data; a disk refuses more kinds the fuller it is
(`respkv.server.limits.disk_space`), those that remove data last. `Growth` says what each command needs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from respkv.commands.core.table import Growth
from respkv.reply import RespError
from respkv.shard.pipeline.batcher import ClientBatch, Sink
from respkv.shard.protocol.operations import growth_of
from respkv.shard.protocol.runs import Ops, Run
from respkv.shard.state.refusal import Refusal

__all__ = ["Refusal", "Resource", "growth_of_runs", "reduce", "strictest"]

Resource = Literal["disk", "files", "memory", "shard"]
"""What can cause writes to be refused. "shard" means that a script keeps the shard busy."""


def strictest(refusals: Iterable[Refusal | None]) -> Refusal | None:
    """The one that refuses most; of equals the first."""
    return min(filter(None, refusals), key=lambda refusal: refusal.least, default=None)


def growth_of_runs(runs: Iterable[Run]) -> Growth:
    """That of the worst among them."""
    return max(map(_growth_of_run, runs), default=Growth.NONE)


def _growth_of_run(run: Run) -> Growth:
    return max(map(growth_of, run.commands), default=Growth.NONE) if isinstance(run, Ops) else Growth.ADDS


def reduce(batch: ClientBatch, error: RespError) -> bool:
    """Takes the commands that grow most out of a refused batch, and answers them with `error`. False if nothing would
    be left: then the batch is as it was."""
    worst = growth_of_runs(batch.runs)
    runs: list[Run] = []
    sinks: list[Sink] = []
    refused: list[Sink] = []
    next_sink = iter(batch.sinks).__next__
    for run in batch.runs:
        kept = []
        for args in run.commands if isinstance(run, Ops) else ():
            if growth_of(args) < worst:
                kept.append(args)
                sinks.append(next_sink())
            else:
                refused.append(next_sink())
        if kept:
            runs.append(Ops(kept))
    if not runs:
        return False
    for caller, token in refused:
        caller.fail_command(token, error)
    if worst is Growth.ADDS:  # as plain SETs do
        for caller in batch.callers:
            caller.fail(batch.ok, error)
    batch.runs, batch.body, batch.sinks = runs, [], sinks
    return True
