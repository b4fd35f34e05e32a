"""Throttles costly work on its client's node, and lets it into a shard's queue one turn at a time.

A sender's commands are *throttled* if they are costly (`respkv.shard.overload`), write to a search index that is behind
(`respkv.shard.pipeline.throttling.throttle`), or follow throttled ones or many unread replies. Other senders overtake
them. A throttled batch has one sender, and follows all commands of that sender that are queued or in flight. A batch
that another node has forwarded is never throttled, because the leader cannot tell its clients apart.

A turn takes about as many throttled commands as one execution has time for. Each node has one turn in flight, so the
leader's queue stays short, and the node that first learns of a client's departure can still drop its commands.
Throttled commands do not time out while the shard, or the index that they wait for, makes progress.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import accumulate
from math import inf
from typing import Any, Final

from respkv.commands.pops import has_short_reply
from respkv.constants.costs import CHEAP_S
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.shard.overload.budget import Budget
from respkv.shard.overload.costs import name_of
from respkv.shard.overload.line import Line
from respkv.shard.pipeline.batching import overtaking, splitting
from respkv.shard.pipeline.batching.backlog import Backlog
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.batching.epochs import NEVER_HELD
from respkv.shard.pipeline.batching.inflight import InFlightBatches, Throttled
from respkv.shard.pipeline.batching.splitting import Item
from respkv.shard.pipeline.throttling.throttle import IndexThrottle
from respkv.shard.protocol.operations import OPERATIONS, TRANSACTIONS, can_read, keys_of
from respkv.shard.protocol.runs import command_of, count_commands
from respkv.shard.state.scripts import runs_scripts

_TURN_SHARE: Final = 0.8  # of the time of an execution, so that most turns fit into one
_DROPS_PER_TICK_MAX: Final = 10_000  # commands; dropping one takes as long as executing a cheap one

_BySender = dict[Any, list[ClientBatch]]


def _may_drop(args: list[bytes]) -> bool:
    """False for what others depend on: a blocked client's withdrawal, or one shard's part of FUNCTION LOAD."""
    args = command_of(args)[1]
    if can_read(args) or args[0] in TRANSACTIONS or runs_scripts(args):
        return True
    return args[0] not in OPERATIONS and bool(keys_of(args))


def _returns_data(batch: ClientBatch) -> bool:
    return not all(has_short_reply(command_of(args)[1]) for args in batch.commands)


class Turns:
    """Moves one shard's batches into and out of `InFlightBatches.throttled`.

    `is_under_way` returns whether a batch is queued, executing, proposed or forwarded.
    """

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        throttle: IndexThrottle,
        budget: Budget,
        backlog: Backlog,
        is_under_way: Callable[[ClientBatch], bool],
    ) -> None:
        self._batcher = batcher
        self._inflight = inflight
        self.throttle = throttle
        self._budget = budget
        self._backlog = backlog
        self._is_under_way = is_under_way
        self._line = Line(budget.now, budget.stats)
        self._turn: ClientBatch | None = None
        self._awaited: dict[ClientBatch, set[Any]] = {}  # batches under way, and the senders throttled meanwhile
        self._senders: set[Any] = set()  # whose next commands must be throttled
        self._congested: set[Any] = set()  # whose queued commands `advance` must throttle
        self._leader: tuple[str, int] | None = None  # at the last tick

    @property
    def turn_s_max(self) -> float:
        return _TURN_SHARE * self._batcher.tunables.slow_run_s

    # -- throttling

    def screen(self, batch: ClientBatch) -> bool:
        """Throttles those commands of a new batch that have to wait. Returns whether any are left for the queue."""
        if not (self.throttle.applies_to(batch) or self._senders or self._budget.is_contended) or batch.origin:
            return True
        parts = self._take_waiting(batch, self._senders, is_new=True)
        self._inflight.throttled.update(parts)
        return batch not in parts and bool(batch.callers)

    def await_outcome(self, batch: ClientBatch) -> None:
        """Throttles the later commands of the senders of a delayed batch, which would block the queue."""
        if batch not in self._awaited:
            self._inflight.close(self._batcher)
            self._awaited[batch] = senders = batch.senders
            self._senders |= senders
            self._screen_queue(set(senders))

    def await_reader(self, sender: Any) -> None:
        """Throttles the queued commands of a client that is far behind with its replies, so that they add no more."""
        self._congested.add(sender)
        self._budget.note_contention()

    def _screen_queue(self, behind: set[Any]) -> None:
        """Throttles the queued commands that have turned out to be costly, and those of the senders `behind`."""
        inflight, measurements = self._inflight, self._budget.costs.measurements
        if (inflight.proposals or inflight.forwards) and any(batch.is_retried for batch in inflight.queue):
            return  # later commands of its senders may be in flight, and return to the queue too
        parts: dict[ClientBatch, Throttled] = {}
        for batch in inflight.queue.copy():
            if batch.origin is None and (behind or batch.screened_with != measurements):
                taken = self._take_waiting(batch, behind, is_new=False)
                behind.update(throttled.sender for throttled in taken.values())
                parts.update(taken)
        if parts:
            inflight.queue = [batch for batch in inflight.queue if batch.callers and batch not in parts]
            inflight.throttled = parts | inflight.throttled

    def _take_waiting(self, batch: ClientBatch, behind: set[Any], *, is_new: bool) -> dict[ClientBatch, Throttled]:
        """Moves the commands of each sender that has to wait to a batch of its own, which may be `batch` itself."""
        batch.screened_with = self._budget.costs.measurements
        if not (
            (behind and not batch.senders.isdisjoint(behind))
            or (is_new and self.throttle.applies_to(batch))
            or self._budget.costs.any_of(batch.commands)
        ):
            return {}
        items = splitting.items_of(batch)
        groups: dict[Any, list[Item]] = {}
        for item in items:
            groups.setdefault(item.caller.sender_of(item.token), []).append(item)
        waiting = {
            sender: throttled
            for sender, group in groups.items()
            if (throttled := self._line_up(batch, sender, [item.args for item in group], behind, is_new=is_new))
        }
        if not waiting:
            return {}
        if len(batch.senders) == 1 and not batch.turn_s:
            return {batch: waiting.popitem()[1]}
        kept = [item for item in items if item.caller.sender_of(item.token) not in waiting]
        return dict(zip(splitting.divide(batch, kept, map(groups.__getitem__, waiting)), waiting.values(), strict=True))

    def _line_up(
        self, batch: ClientBatch, sender: Any, commands: list[list[bytes]], behind: set[Any], *, is_new: bool
    ) -> Throttled | None:
        """Puts `sender` in line if its `commands` in `batch` have to wait, and returns what they wait for."""
        if sender == "" or (commands and all(args[0] in NEVER_HELD for args in commands)):  # the node's own work
            return None
        indexes, is_throttled = self.throttle.written_by(commands) if is_new else (frozenset(), False)
        costs = list(map(self._budget.costs.of, commands))
        if not (sender in behind or is_throttled or (any(costs) and not batch.turn_s)):
            return None
        self._senders.add(sender)
        self._line.join(sender)
        cost_s = max([min(sum(costs) + CHEAP_S * len(costs), self.turn_s_max), *costs[:1]])
        return Throttled(sender, indexes, cost_s, self._budget.now())

    # -- turns

    def advance(self) -> None:
        """Throttles what has turned out to be costly, and queues the next turn if the last one has its outcome."""
        if self._budget.is_contended:
            behind, self._congested = self._congested, set()
            self._screen_queue(behind)
        if self._turn is not None and self._is_unfinished(self._turn):
            return
        self._turn = None
        if self._senders and (ready := self._review()):
            self._turn = turn = self._take_turn(ready)
            if not turn.is_plain:
                self._awaited[turn] = turn.senders
            self._inflight.release(turn)

    def _is_unfinished(self, turn: ClientBatch) -> bool:
        """Whether a turn is under way, or the queue has the rest of it, which takes the place of other batches."""
        rest = (batch for batch in self._inflight.queue if batch.sequence == turn.sequence)
        return any(self._is_under_way(batch) and not batch.awaits_disk for batch in (turn, *rest))

    def _review(self) -> _BySender:
        """Brings the line up to date, and returns the throttled batches that wait only for a turn."""
        throttled, line = self._inflight.throttled, self._line
        self._awaited = {batch: senders for batch, senders in self._awaited.items() if self._is_under_way(batch)}
        busy = set[Any]().union(*self._awaited.values())
        senders = dict.fromkeys(each.sender for each in throttled.values())
        self._senders = busy.union(senders)
        line.since = {sender: since for sender, since in line.since.items() if sender in senders and sender not in busy}
        line.work_since = min((each.since for each in throttled.values() if not each.indexes), default=inf)
        ready: _BySender = {}
        for batch in self._split_throttled(self.throttle.waiting() | self._paused())[0]:
            if (sender := throttled[batch].sender) not in busy:
                ready.setdefault(sender, []).append(batch)
                line.join(sender)
        return ready

    def _split_throttled(self, waiting: set[ClientBatch]) -> tuple[Iterable[ClientBatch], Iterable[ClientBatch]]:
        throttled = self._inflight.throttled
        return overtaking.split(throttled, waiting.__contains__) if waiting else (throttled, ())

    def _paused(self) -> set[ClientBatch]:
        """Returns the throttled batches that wait for the end of CLIENT PAUSE, or for their client to read."""
        is_congested, are_writes_paused = self._backlog.is_congested, self._backlog.are_writes_paused()
        return {
            batch
            for batch, throttled in self._inflight.throttled.items()
            if (is_congested(throttled.sender) and _returns_data(batch))
            or (are_writes_paused and (batch.plain_sets or not all(map(can_read, batch.commands))))
        }

    def _throttles_more_than(self, limit_s: float) -> bool:
        """Whether the throttled commands that are costly take longer than `limit_s` together."""
        costs = (self._budget.costs.of(args) for batch in self._inflight.throttled for args in batch.commands)
        return any(total_s > limit_s for total_s in accumulate(costs))

    def _costs_of(self, ready: _BySender) -> dict[Any, float]:
        return {sender: self._inflight.throttled[batches[0]].cost_s for sender, batches in ready.items()}

    def _take_turn(self, ready: _BySender) -> ClientBatch:
        """Removes the commands of the next turn from the throttled batches, and returns them as one batch."""
        inflight, taken = self._inflight, list[ClientBatch]()
        cost_s = index_share = 0.0
        for batch in (each for sender in self._line.next_turn(self._costs_of(ready)) for each in ready[sender]):
            throttled = inflight.throttled[batch]
            if taken and (
                cost_s + throttled.cost_s > self.turn_s_max or index_share >= 1 or not _may_join(taken[0], batch)
            ):
                break
            del inflight.throttled[batch]
            self._line.serve(throttled.sender)
            taken.append(batch)
            count, batch_s = self._charge_turn(batch, throttled.sender, self.turn_s_max - cost_s)
            cost_s += batch_s
            rest = splitting.cut(batch, count) if count < len(batch.sinks) else None
            if throttled.indexes:
                index_share += self.throttle.release(batch)
            if rest is not None:
                inflight.throttled = {rest: throttled} | inflight.throttled
                break
        turn = splitting.join(taken)
        if cost_s - CHEAP_S * len(turn.sinks) >= self.turn_s_max / 2:  # assumed costs would never end contention
            self._budget.note_contention()
        turn.turn_s = cost_s or CHEAP_S
        return turn

    def _charge_turn(self, batch: ClientBatch, sender: Any, room_s: float) -> tuple[int, float]:
        """Counts the first commands of `batch` that fit `room_s`, or one, as served. Returns their number and cost."""
        budget, total_s = self._budget, 0.0
        for count, args in enumerate(batch.commands):
            cost_s = budget.costs.of(args) or CHEAP_S
            if total_s + cost_s > room_s and batch.may_end_after(count):
                return count, total_s
            total_s += cost_s
            if cost_s > CHEAP_S or not count:
                budget.stats.served_s[name_of(args), sender] += cost_s
        return len(batch.sinks), total_s

    # -- departures and deadlines

    def tick(self, now: float, leader: tuple[str, int] | None, not_applied: Callable[[], RespError]) -> None:
        """Drops the commands of departed clients, and fails those that wait for a shard or index without progress.

        `leader` is the presumed leader and its term.
        """
        inflight = self._inflight
        has_progress, inflight.has_progress = inflight.has_progress, False
        has_same_leader, self._leader = leader is not None and leader == self._leader, leader
        if not self._senders:
            return
        paused = set(self._split_throttled(self._paused())[1])
        self._restart_waits(paused if has_same_leader else inflight.throttled, now)
        self._drop_departed(has_progress)
        if self._throttles_more_than(self.turn_s_max):  # keeps the costs through a long turn or an election
            self._budget.note_contention()
        for_index = set(self._split_throttled(self.throttle.waiting())[1])
        has_indexed = self.throttle.take_progress()
        for batch in list(inflight.throttled):
            if has_indexed or batch in paused or (has_progress and batch not in for_index):
                batch.deadline = max(batch.deadline, now + self._batcher.timeout_s)
            if batch.deadline <= now:
                del inflight.throttled[batch]
                inflight.fail(batch, errors.indexing_behind() if batch in for_index else not_applied())
        self.advance()

    def _restart_waits(self, batches: Iterable[ClientBatch], now: float) -> None:
        """Forgets how long `batches` have waited, because it was not for other work and so shows no overload."""
        throttled = self._inflight.throttled
        for batch in batches:
            throttled[batch] = each = throttled[batch]._replace(since=now)
            self._line.since.pop(each.sender, None)

    def _drop_departed(self, has_progress: bool) -> None:
        inflight, costs = self._inflight, self._costs_of(self._review())
        if has_progress:  # otherwise the leader may have failed
            self._line.observe(costs)
        departed = self._line.to_drop(costs, self._backlog.has_departed)
        in_turn = self._awaited.get(self._turn, ()) if self._turn and self._line.is_overloaded else ()
        for sender in dict.fromkeys(throttled.sender for throttled in inflight.throttled.values()):
            # The last few senders are never in line, because they are in every turn.
            if (sender in in_turn or self._backlog.drops_commands(sender)) and self._backlog.has_departed(sender):
                departed.append(sender)
        if not departed:
            return
        inflight.close(self._batcher)  # it may have their later commands
        batches: _BySender = {sender: [] for sender in departed}
        for batch, throttled in inflight.throttled.items():
            batches.get(throttled.sender, []).append(batch)
        stats = self._budget.stats
        dropped_max = stats.dropped + _DROPS_PER_TICK_MAX
        for sender, own in batches.items():
            if stats.dropped < dropped_max and all(_may_drop(args) for batch in own for args in batch.commands):
                self._backlog.drop_later_commands(sender)
                for batch in own:
                    del inflight.throttled[batch]
                    stats.dropped += count_commands(batch.runs)
                    inflight.fail(batch, errors.dropped())


def _may_join(first: ClientBatch, other: ClientBatch) -> bool:
    return first.slot_epoch == other.slot_epoch and not (first.body or other.body)
