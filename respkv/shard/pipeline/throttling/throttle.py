"""Back-pressure from search indexes: finds the writes that add to a backlog which exceeds its limit.

An *indexed write* is a command that may change a document of an index. While that index is behind, the write is
throttled (`respkv.shard.pipeline.throttling.turns`).

Each node throttles its own clients' batches, by the backlog of its own replica and by that of the leader, which reports
it from twice the limit on. A throttled batch times out only if indexing makes no progress.
"""

from __future__ import annotations

from math import inf
from typing import Final

from respkv.commands.core.table import COMMANDS
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.messages import IndexBacklog, IndexesBehind, Send
from respkv.shard.protocol.operations import TRANSACTIONS, can_read, keys_of
from respkv.shard.protocol.runs import AS_OP, command_of
from respkv.shard.protocol.transaction import transaction_of
from respkv.shard.state.local import LocalState

_FORWARDED_BACKLOG_MAX: Final = 2
_STARVED_AFTER_S: Final = 1.0
_TURN_BACKLOG_MAX: Final = 0.5  # what one turn may add to a backlog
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
    """Decides which writes to one shard wait for a search index."""

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        leadership: LeaderHint,
        state: LocalState,
        *,
        send: Send,
    ) -> None:
        self._batcher = batcher
        self._inflight = inflight
        self._leadership = leadership
        self._state = state
        self._send = send
        self.is_active = False  # whether the batch that was screened last may have to wait
        self._awaited: set[bytes] = set()  # the indexes that throttled batches write to
        self._released_at = 0.0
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

    def applies_to(self, batch: ClientBatch) -> bool:
        """Whether commands of a new batch may have to wait for an index. Call it before `written_by`."""
        machine, origin = self._state.writer, batch.origin
        if not self._reported and (machine is None or not machine.indexes.indexers):
            self.is_active = False
        elif origin is not None:
            self._forwarders[origin.node], self.is_active = None, False
        else:
            self.is_active = bool(self._awaited or self._behind())
        return self.is_active

    def written_by(self, commands: list[list[bytes]]) -> tuple[frozenset[bytes], bool]:
        """Returns the busy indexes that `commands` of a new batch write to, and whether they must wait for one."""
        if not self.is_active:
            return frozenset(), False
        indexes = self._own_backlogs() + self._reported
        written = [each for each in indexes if any(_is_indexed(args, each) for args in commands)]
        names = frozenset(each.name for each in written)
        if not self._awaited:
            self._released_at, self._least_backlog = self._batcher.now(), inf
        # A batch also waits its turn, so that new clients cannot starve those that are throttled.
        must_wait = any(each.size > 1 for each in written) or bool(names & self._awaited)
        if must_wait:
            self._awaited |= names
        return names, must_wait

    def on_report(self, report: IndexesBehind) -> None:
        self._reported, self._reported_at = report.backlogs, self._batcher.now()

    def report(self, *, repeats: bool = False) -> None:
        """On the leader, tells the other nodes when an index has fallen behind, and when all have caught up."""
        if self._forwarders:
            behind = self._behind(_FORWARDED_BACKLOG_MAX) if self._leadership.leads_in(-1) else []
            if bool(behind) != self._is_reporting or (behind and repeats):
                self._is_reporting = bool(behind)
                for node in self._forwarders:
                    self._send(node, IndexesBehind(self._leadership.shard, behind).wire())

    @property
    def is_awaited(self) -> bool:
        return bool(self._awaited)

    def waiting(self) -> set[ClientBatch]:
        """Returns the throttled batches that write to an index that is still behind."""
        written = {
            batch: throttled.indexes for batch, throttled in self._inflight.throttled.items() if throttled.indexes
        }
        self._awaited = set[bytes]().union(*written.values())
        if not written:
            return set()
        own_max: float = 1
        if self._batcher.now() > self._released_at + _STARVED_AFTER_S:  # other nodes may keep this replica behind
            own_max = _FORWARDED_BACKLOG_MAX if self._leadership.leads_in(-1) else inf
        behind = {each.name for each in self._behind(own_max)}
        return {batch for batch, names in written.items() if names & behind}

    def release(self, batch: ClientBatch) -> float:
        """Notes that a batch with indexed writes gets its turn. Returns the share of the turn that it fills."""
        now, tunables = self._batcher.now(), self._batcher.tunables
        self._released_at, self._least_backlog = now, inf
        batch.deadline = max(batch.deadline, now + self._batcher.timeout_s)
        added = max(len(batch.sinks) / tunables.index_pending_keys_max, batch.size / tunables.index_pending_bytes_max)
        return added / _TURN_BACKLOG_MAX

    def take_progress(self) -> bool:
        """Whether the backlogs that throttled batches wait for are smaller than at any call since the last turn."""
        backlog = sum(each.size for each in self._own_backlogs() + self._reported if each.name in self._awaited)
        has_progress, self._least_backlog = 0 < backlog < self._least_backlog, min(backlog, self._least_backlog)
        return has_progress

    def tick(self, now: float) -> None:
        if now > self._reported_at + _REPORT_VALID_S or self._leadership.leads_in(-1):
            self._reported = []
        self.report(repeats=True)
