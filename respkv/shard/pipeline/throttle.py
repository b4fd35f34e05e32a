"""Back-pressure from search indexes: holds back the writes that add to a backlog which exceeds its limit.

An *indexed write* is a command that may change a document of an index. A batch with one is *held* before it enters the
queue, and so are the later batches of its client. All other batches overtake them. While an index is behind, each batch
therefore takes the commands of only one caller.

Each node holds its own clients' batches, by the backlog of its own replica. The leader cannot tell the clients of a
forwarded batch apart, so it holds those only at twice the limit. A held batch times out only if indexing makes no
progress.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf
from typing import Final

from respkv import errors
from respkv.commands.core.table import COMMANDS
from respkv.search.schema import Definition
from respkv.shard.pipeline.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.epochs import NEVER_HELD
from respkv.shard.pipeline.inflight import InFlightBatches
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.operations import TRANSACTIONS, can_read, keys_of
from respkv.shard.protocol.runs import AS_OP, Ops, command_of
from respkv.shard.protocol.transaction import transaction_of
from respkv.shard.state.local import LocalState

_FORWARDED_BACKLOG_MAX: Final = 2
_STARVED_AFTER_S: Final = 1.0
_NOTIFY_EVERY_S: Final = 1.0


def _is_indexed(args: list[bytes], definition: Definition) -> bool:
    """Whether a command may write a document of `definition`. A script is judged by its keys, if it declares any."""
    database, args = command_of(args)
    if args[0] == AS_OP:
        args = args[2:]
    if database:
        return False
    if args[0] in TRANSACTIONS:
        return any(_is_indexed(each, definition) for each in transaction_of(args).commands)
    spec = COMMANDS.get(args[0])
    if spec is None or spec.group not in ("generic", "scripting", "json" if definition.on_json else "hash"):
        return False
    keys = keys_of(args)
    is_covered = any(key.startswith(definition.prefixes) for key in keys) if keys else spec.routing.uses_scripts
    return is_covered and not can_read(args)


def _senders(batch: ClientBatch) -> set[Hashable]:
    """Returns the clients whose order a batch must keep, or the node that has forwarded it."""
    if batch.origin is not None:
        return {(batch.origin.node,)}
    return {caller.client_of(token) for caller, token in batch.sinks} or {caller.client for caller in batch.callers}


class IndexThrottle:
    """Decides which batches of one shard are in `InFlightBatches.held`."""

    def __init__(self, batcher: Batcher, inflight: InFlightBatches, leadership: LeaderHint, state: LocalState) -> None:
        self._batcher = batcher
        self._inflight = inflight
        self._leadership = leadership
        self._state = state
        self._released: ClientBatch | None = None  # the last one
        self._released_at = self._notify_at = 0.0
        self._least_backlog = inf  # since then

    def _backlogs(self) -> dict[Definition, float]:
        machine = self._state.writer
        return {} if machine is None else {each.definition: each.backlog for each in machine.indexes.started}

    def screen(self, batch: ClientBatch) -> set[bytes] | None:
        """Returns None if a new batch may be queued, or else the names of the indexes that it writes to."""
        machine, held = self._state.writer, self._inflight.held
        if not held and (machine is None or not machine.indexes.indexers):
            self._batcher.separates_callers = False
            return None
        backlogs, backlog_max = self._backlogs(), 1 if batch.origin is None else _FORWARDED_BACKLOG_MAX
        is_active = bool(held) or max(backlogs.values(), default=0) > 1
        self._batcher.separates_callers = is_active
        if not is_active or batch.has_only(NEVER_HELD) or len(set(batch.callers)) > 1:
            return None
        commands = [args for run in batch.runs if type(run) is Ops for args in run.commands]
        written = [each for each in backlogs if any(_is_indexed(args, each) for args in commands)]
        names, senders = {each.name for each in written}, _senders(batch)
        is_behind = any(backlogs[each] > backlog_max for each in written)
        if not held:
            self._released_at, self._least_backlog = self._batcher.now(), inf
        # A local batch also waits its turn, so that new clients cannot starve those that are held.
        follows = ((batch.origin is None and names & held[each]) or senders & _senders(each) for each in held)
        return names if is_behind or any(follows) else None

    def on_indexed(self) -> None:
        """Call it after each slice of background indexing."""
        if not self._batcher.separates_callers and max(self._backlogs().values(), default=0) > 1:
            self._inflight.close(self._batcher)
            self._batcher.separates_callers = True
        self._release()

    def _release(self) -> None:
        """Queues the held batches whose indexes have caught up, up to about half of a backlog's limit."""
        inflight, now, tunables = self._inflight, self._batcher.now(), self._batcher.tunables
        if not inflight.held or inflight.is_under_way(self._released):  # the backlogs do not count its writes yet
            return
        backlogs = {definition.name: backlog for definition, backlog in self._backlogs().items()}
        own_max: float = 1
        if now > self._released_at + _STARVED_AFTER_S:  # the writes of other nodes may keep this replica behind
            own_max = _FORWARDED_BACKLOG_MAX if self._leadership.leads_in(-1) else inf
        room, waiting = 0.5, set[Hashable]()
        for batch, names in list(inflight.held.items()):
            backlog_max = own_max if batch.origin is None else _FORWARDED_BACKLOG_MAX
            is_behind = any(backlogs.get(name, 0) > backlog_max for name in names)
            if (senders := _senders(batch)) & waiting or is_behind or (names and room <= 0):
                waiting |= senders
                continue
            room -= max(
                len(batch.sinks) / tunables.index_pending_keys_max, batch.size / tunables.index_pending_bytes_max
            )
            batch.deadline = max(batch.deadline, now + self._batcher.timeout_s)
            self._released, self._released_at, self._least_backlog = batch, now, inf
            inflight.release(batch)

    def tick(self, now: float) -> None:
        """Extends the deadlines of the held batches while indexing makes progress, and fails the overdue ones."""
        self._release()
        inflight = self._inflight
        if not inflight.held:
            self._released = None
            return
        backlogs = {definition.name: backlog for definition, backlog in self._backlogs().items()}
        backlog = sum(backlogs.get(name, 0) for name in set().union(*inflight.held.values()))
        has_progress, self._least_backlog = 0 < backlog < self._least_backlog, min(backlog, self._least_backlog)
        is_notice_due = now >= self._notify_at
        if is_notice_due:
            self._notify_at = now + _NOTIFY_EVERY_S
        for batch in list(inflight.held):
            if has_progress:
                batch.deadline = max(batch.deadline, now + self._batcher.timeout_s)
            if batch.deadline <= now and backlog <= 1:  # the shard is unavailable, so it fails like a queued batch
                inflight.release(batch)
            elif batch.deadline <= now:
                del inflight.held[batch]
                inflight.fail(batch, errors.indexing_behind())
            elif is_notice_due and batch.origin is not None:  # or its node would report an unknown outcome
                batch.callers[0].postpone()
