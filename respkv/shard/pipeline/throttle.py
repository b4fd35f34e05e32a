"""Back-pressure from search indexes: holds back the writes that add to a backlog which exceeds its limit.

An *indexed write* is a command that may change a document of an index. A batch with one is *held* before it enters the
queue, and so are the later batches of its client. All other batches overtake them. While an index is behind, each batch
therefore takes the commands of only one caller.

Each node holds its own clients' batches, by the backlog of its own replica and by that of the leader, which reports it
from twice the limit on. The leader cannot tell the clients of a forwarded batch apart, so it holds only the batches of
nodes that do not understand the report. A held batch times out only if indexing makes no progress.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf
from typing import Final

from respkv import errors
from respkv.commands.core.table import COMMANDS
from respkv.shard.pipeline.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.epochs import NEVER_HELD
from respkv.shard.pipeline.inflight import InFlightBatches
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.messages import IndexBacklog, IndexesBehind, PeerKnows, Send
from respkv.shard.protocol.operations import TRANSACTIONS, can_read, keys_of
from respkv.shard.protocol.runs import AS_OP, Ops, command_of
from respkv.shard.protocol.transaction import transaction_of
from respkv.shard.state.local import LocalState

_FORWARDED_BACKLOG_MAX: Final = 2
_STARVED_AFTER_S: Final = 1.0
_NOTIFY_EVERY_S: Final = 1.0
_REPORT_VALID_S: Final = 1.0


def _is_indexed(args: list[bytes], index: IndexBacklog) -> bool:
    """Whether a command may write a document of `index`. A script is judged by its keys, if it declares any."""
    database, args = command_of(args)
    if args[0] == AS_OP:
        args = args[2:]
    if database:
        return False
    if args[0] in TRANSACTIONS:
        return any(_is_indexed(each, index) for each in transaction_of(args).commands)
    spec = COMMANDS.get(args[0])
    if spec is None or spec.group not in ("generic", "scripting", "json" if index.on_json else "hash"):
        return False
    keys = keys_of(args)
    is_covered = any(key.startswith(index.prefixes) for key in keys) if keys else spec.routing.uses_scripts
    return is_covered and not can_read(args)


class IndexThrottle:
    """Decides which batches of one shard are in `InFlightBatches.held`."""

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        leadership: LeaderHint,
        state: LocalState,
        *,
        send: Send,
        peer_knows: PeerKnows,
    ) -> None:
        self._batcher = batcher
        self._inflight = inflight
        self._leadership = leadership
        self._state = state
        self._send = send
        self._peer_knows = peer_knows
        self._released: ClientBatch | None = None  # the last one
        self._released_at = self._notify_at = 0.0
        self._least_backlog = inf  # since then
        self._forwarders: dict[str, None] = {}  # the nodes that have forwarded a batch while there was an index
        self._is_reporting = False
        self._reported: list[IndexBacklog] = []  # by the leader
        self._reported_at = 0.0

    def _own_backlogs(self, limit: float = 1) -> list[IndexBacklog]:
        """Returns the backlogs of this replica's busy indexes, as multiples of `limit` times their usual limit."""
        machine = self._state.writer
        return [
            IndexBacklog(each.definition.name, each.definition.on_json, each.definition.prefixes, each.backlog / limit)
            for each in ([] if machine is None else machine.indexes.busy)
        ]

    def _behind(self, limit: float = 1) -> list[IndexBacklog]:
        """Returns the indexes that are behind on the leader, or by more than `limit` on this replica."""
        return [each for each in self._own_backlogs(limit) + self._reported if each.size > 1]

    def _understands_reports(self, node: str) -> bool:
        return self._peer_knows(node, IndexesBehind)

    def screen(self, batch: ClientBatch) -> set[bytes] | None:
        """Returns None if a new batch may be queued, or else the names of the indexes that it writes to."""
        machine, held, origin = self._state.writer, self._inflight.held, batch.origin
        if not held and not self._reported and (machine is None or not machine.indexes.indexers):
            self._batcher.separates_callers = False
            return None
        is_active = self._batcher.separates_callers = bool(held or self._behind())
        if origin is not None and self._understands_reports(origin.node):
            self._forwarders[origin.node] = None
            return None
        if not is_active or batch.has_only(NEVER_HELD) or len(set(batch.callers)) > 1:
            return None
        commands = [args for run in batch.runs if type(run) is Ops for args in run.commands]
        indexes = self._own_backlogs(1 if origin is None else _FORWARDED_BACKLOG_MAX) + self._reported
        written = [each for each in indexes if any(_is_indexed(args, each) for args in commands)]
        names, senders = {each.name for each in written}, batch.senders
        if not held:
            self._released_at, self._least_backlog = self._batcher.now(), inf
        # A local batch also waits its turn, so that new clients cannot starve those that are held.
        follows = ((origin is None and names & held[each]) or senders & each.senders for each in held)
        return names if any(each.size > 1 for each in written) or any(follows) else None

    def on_report(self, report: IndexesBehind) -> None:
        self._reported, self._reported_at = report.backlogs, self._batcher.now()
        self.review()

    def review(self) -> None:
        """Acts on changed backlogs. Call it after each slice of background indexing."""
        if not self._batcher.separates_callers and self._behind():
            self._inflight.close(self._batcher)
            self._batcher.separates_callers = True
        self._report(repeats=False)
        self._release()

    def _report(self, *, repeats: bool) -> None:
        """On the leader, tells the other nodes when an index has fallen behind, and when all have caught up."""
        if self._forwarders:
            behind = self._behind(_FORWARDED_BACKLOG_MAX) if self._leadership.leads_in(-1) else []
            if bool(behind) != self._is_reporting or (behind and repeats):
                self._is_reporting = bool(behind)
                for node in filter(self._understands_reports, self._forwarders):
                    self._send(node, IndexesBehind(self._leadership.shard, behind).wire())

    def _release(self) -> None:
        """Queues the held batches whose indexes have caught up, up to about half of a backlog's limit."""
        inflight, now, tunables = self._inflight, self._batcher.now(), self._batcher.tunables
        if not inflight.held or inflight.is_under_way(self._released):  # the backlogs do not count its writes yet
            return
        own_max: float = 1
        if now > self._released_at + _STARVED_AFTER_S:  # the writes of other nodes may keep this replica behind
            own_max = _FORWARDED_BACKLOG_MAX if self._leadership.leads_in(-1) else inf
        behind, far_behind = (
            {each.name for each in self._behind(limit)} for limit in (own_max, _FORWARDED_BACKLOG_MAX)
        )
        room, waiting = 0.5, set[Hashable]()
        for batch, names in list(inflight.held.items()):
            is_behind = names & (behind if batch.origin is None else far_behind)
            if (senders := batch.senders) & waiting or is_behind or (names and room <= 0):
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
        if now > self._reported_at + _REPORT_VALID_S or self._leadership.leads_in(-1):
            self._reported = []
        self._report(repeats=True)
        self._release()
        inflight = self._inflight
        if not inflight.held:
            self._released = None
            return
        awaited = set().union(*inflight.held.values())
        backlog = sum(each.size for each in self._own_backlogs() + self._reported if each.name in awaited)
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
