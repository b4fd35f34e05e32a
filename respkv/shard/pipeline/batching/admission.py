"""Admission control: decides which writes a shard refuses when memory or disk space is short.

Reaching `maxmemory` refuses commands that add data. As the disk fills, more kinds of command are refused, and those
that remove data are refused last. A command's *growth* (`Growth`) ranks how much space it can consume, from none to new
data. A *restriction* rejects every command of at least a given growth.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, get_args

from respkv.commands.core.table import Growth
from respkv.replies.reply import RespError
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.callers import Sink
from respkv.shard.protocol.operations import growth_of
from respkv.shard.protocol.runs import Ops, Run
from respkv.shard.state.restriction import Restriction

__all__ = ["Admission", "Level", "Resource", "Restriction", "growth_of_runs", "reduce", "strictest"]

Resource = Literal["disk", "files", "memory", "reads", "shard"]
"""What can cause writes to be refused. "files" means that the data files use too many file descriptors, "reads" that
the disk does not answer reads, and "shard" that a long script keeps the shard busy (BUSY).
"""

Level = Literal["node", "leader", "majority"]
"""Who lacks a resource: this node, the shard's leader, or so many voters that no majority has it."""


class Admission:
    """The restrictions that one node has recorded for one shard.

    Attributes:
        restrictions: the restriction that is in force for each resource.
        restriction: the strictest of `restrictions`.
        resource_restriction: like `restriction`, but without the BUSY of a long script, because the scripts in its
            execution may still write.
        value_bytes_max: a write that adds data is refused if it has a larger argument; 0 for no limit.
        is_waived: this node's own shortages reject nothing (`respkv.server.limits.degradation`).
    """

    def __init__(self) -> None:
        self.restrictions: dict[Resource, Restriction | None] = {"disk": None, "memory": None, "shard": None}
        self.restriction: Restriction | None = None
        self.resource_restriction: Restriction | None = None
        self.value_bytes_max = 0
        self.is_waived = False
        self._recorded: dict[tuple[Resource, Level], Restriction | None] = {}

    def refuse(self, resource: Resource, restriction: Restriction | None, level: Level = "node") -> None:
        """Sets which commands are rejected because of `resource`, such as a full disk; None lifts the restriction."""
        if self._recorded.get((resource, level)) != restriction:
            self._recorded[resource, level] = restriction
            self._update(resource)

    def waive(self, is_waived: bool) -> None:
        """Sets whether commands are admitted although this node is short of a resource."""
        if is_waived != self.is_waived:
            self.is_waived = is_waived
            self._update(*self.restrictions)

    def forget_replica(self) -> None:
        """Lifts the restrictions and the waiver that came from the local replica, which has been removed."""
        for resource in ("disk", "files", "shard"):
            self.refuse(resource, None)
        self.refuse("disk", None, "majority")
        self.refuse("memory", None, "majority")
        self.waive(False)

    def _update(self, *resources: Resource) -> None:
        for resource in resources:
            self.restrictions[resource] = self.in_force(resource)
        self.restriction = strictest(self.restrictions.values())
        self.resource_restriction = strictest(
            (self.restrictions["disk"], self.restrictions.get("files"), self.restrictions["memory"])
        )

    def is_short_of(self, resource: Resource) -> bool:
        """Whether this node itself lacks `resource`, even if the restriction is waived."""
        return self._recorded.get((resource, "node")) is not None

    def in_force(self, resource: Resource, levels: Iterable[Level] = get_args(Level)) -> Restriction | None:
        """Returns the strictest restriction for `resource` that comes from one of `levels` and is not waived."""
        waived = "node" if self.is_waived and resource != "shard" else None
        return strictest(self._recorded.get((resource, level)) for level in levels if level != waived)


def strictest(restrictions: Iterable[Restriction | None]) -> Restriction | None:
    """Returns the restriction that rejects the most commands. The first one wins a tie."""
    return min(filter(None, restrictions), key=lambda restriction: restriction.least, default=None)


def growth_of_runs(runs: Iterable[Run]) -> Growth:
    """Returns the largest growth of any command in `runs`."""
    return max(map(_growth_of_run, runs), default=Growth.NONE)


def _growth_of_run(run: Run) -> Growth:
    return max(map(growth_of, run.commands), default=Growth.NONE) if isinstance(run, Ops) else Growth.ADDS


def reduce(batch: ClientBatch, error: RespError) -> bool:
    """Removes the commands with the largest growth from a refused batch, and fails them with `error`.

    Returns False, and leaves the batch unchanged, if no command would remain.
    """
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
    if worst is Growth.ADDS:  # plain SETs have this growth, so they were removed too
        for caller in batch.callers:
            caller.fail(batch.ok, error)
    batch.runs, batch.body, batch.sinks = runs, [], sinks
    return True
