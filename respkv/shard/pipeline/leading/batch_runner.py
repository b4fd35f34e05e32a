"""Passes the commands of an execution's batches to the state machine, and gives each batch its replies.

Commands that were not reached, or whose execution was discarded, go back to the queue.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from math import inf
from typing import Any

from respkv.keyspace.changes import Changes
from respkv.keyspace.suspension import SLICE_S, Check
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.resp.encoder import free_gradually
from respkv.shard.overload.budget import ITERATION_S, Budget
from respkv.shard.overload.costs import delivery_s
from respkv.shard.pipeline.batching import splitting
from respkv.shard.pipeline.batching.backlog import Backlog, ReplyBudget
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch, replace_command
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.callers import Sink
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.pipeline.leading.execution import Execution
from respkv.shard.pipeline.leading.logged_replies import oversized_pops
from respkv.shard.protocol.cross_shard import is_resubmitted
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import Ops, Run
from respkv.shard.state.executor import CommandAborted, CommandHitCorruption, Result, ScriptFlush
from respkv.shard.state.machine import Machine
from respkv.shard.state.wait_queues import RUN_AGAIN
from respkv.storage.errors import Damaged


def _may_stop(batches: list[ClientBatch], count: int) -> bool:
    """Whether an execution of `batches` may stop early, after the first `count` commands.

    It may stop inside a batch that can be split, or after a batch that does not end with plain SETs. False after the
    last command.
    """
    if count == sum(len(batch.sinks) for batch in batches):
        return False
    for batch in batches:
        if count <= len(batch.sinks):
            return batch.may_end_after(count) if count < len(batch.sinks) else type(batch.runs[-1]) is Ops
        count -= len(batch.sinks)
    return False


def _costs_of(result: Result, large_replies: dict[int, int], off_cpu_s: float) -> dict[int, float]:
    """Returns the costs of an execution's slow commands and large replies, by position.

    Any command looks slow if the process is preempted meanwhile, so they share a deduction of `off_cpu_s`.
    """
    slow_s = sum(seconds for _, _, seconds in result.slow)
    share = 1 - min(max(off_cpu_s / slow_s, 0), 1) if slow_s else 0
    costs_s = {position: seconds * share for position, _, seconds in result.slow}
    for position, size in large_replies.items():
        costs_s[position] = costs_s.get(position, 0.0) + delivery_s(size)
    return costs_s


def _prepare_replies(replies: list[Any], sinks: list[Sink], check: Check) -> None:
    for position, (caller, token) in enumerate(sinks):
        original = [replies[position]]
        replies[position] = caller.prepared(token, original[0], check)
        if replies[position] is not original[0]:
            free_gradually(original, check)


class BatchRunner:
    """Executes the batches of one shard. `has_intact_copy` is that of `Attachment`."""

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        execution: Execution,
        hooks: ServerHooks,
        backlog: Backlog,
        budget: Budget,
        wake: Callable[[], None],
        has_intact_copy: Callable[[Damaged], bool],
    ) -> None:
        self.needs_corrupt_record = False
        """Whether the next commands need a record that is corrupt here. Clear it to try them again."""
        self._batcher = batcher
        self._inflight = inflight
        self._execution = execution
        self._hooks = hooks
        self._backlog = backlog
        self._budget = budget
        self._wake = wake
        self._has_intact_copy = has_intact_copy

    def run(
        self, machine: Machine, now_ms: int, batches: list[ClientBatch], in_flight: Sequence[Changes]
    ) -> Result | None:
        """Executes `batches` at the shard time `now_ms`, ahead of `in_flight`, and stores the replies in each batch.

        If a command is aborted or hits corruption, requeues the batches and returns None.
        """
        runs: list[Run] = []
        body: list[memoryview] = []
        sinks: list[Sink] = []
        for batch in batches:
            runs += batch.runs
            body += map(memoryview, batch.body)
            sinks += batch.sinks
        replies = ReplyBudget(batches, self._backlog, partial(self._end_if_full, machine))
        budget, execution = self._budget, self._execution
        off_cpu_s = budget.off_cpu_s() if budget.is_contended else inf
        try:
            result = machine.run(
                now_ms,
                runs,
                body,
                may_stop=partial(_may_stop, batches),
                admit=replies.admit,
                is_brief=budget.left_s <= -ITERATION_S,
                in_flight=in_flight,
            )
        except CommandHitCorruption as hit:
            self._on_corruption(batches, hit)
            return None
        except CommandAborted as ended:
            self._report_aborted(machine, sinks, ended)
            self._refuse(batches, {} if ended.reply is RUN_AGAIN else {ended.position: ended.reply})
            return None
        finally:
            machine.db.patches = True
        if replies.sizes and (refused := oversized_pops(batches, result, replies.sizes, self._batcher.tunables)):
            machine.discard_execution()
            self._refuse(batches, refused)
            return None
        if replies.admitted_bytes >= self._batcher.tunables.slow_request_bytes:  # they are delivered in one step
            self._hooks.announce_stall()
        self._report(machine, batches, sinks, result)
        if len(result.replies) < len(sinks):
            self._requeue_rest(batches, len(result.replies))
            del sinks[len(result.replies) :]
        is_slow = False
        if execution.is_suspended:
            is_slow = execution.is_slow or execution.is_delayed
            if execution.is_slow and execution.is_delayed and not execution.has_awaited_disk:
                budget.note_contention()  # more such commands may be waiting, on any node
        else:
            budget.left_s -= result.took_s
        if budget.is_contended and not execution.has_awaited_disk:
            self._note_costs(batches, sinks, _costs_of(result, replies.sizes, budget.off_cpu_s() - off_cpu_s))
            is_slow |= delivery_s(replies.admitted_bytes) > SLICE_S
        if is_slow:  # its replies may be large
            _prepare_replies(result.replies, sinks, machine.suspender.check)
        first = 0
        for batch in batches:
            batch.replies = result.replies[first : first + len(batch.sinks)]
            first += len(batch.sinks)
        return result

    def _end_if_full(self, machine: Machine, reply_bytes: int) -> None:
        """Large replies may have to be logged, and their clients should take them before more are made."""
        if reply_bytes >= self._batcher.tunables.entry_replies_bytes_max:
            machine.end_early()

    def _report(self, machine: Machine, batches: list[ClientBatch], sinks: list[Sink], result: Result) -> None:
        """Tells the server of an execution's slow commands, and of the flushes in its scripts."""
        for position, args, seconds in result.slow:
            if seconds >= machine.settings.slow_s:
                caller, token = sinks[position]
                self._hooks.on_slow(caller.origin_of(token), args, seconds)
        for flush in result.script_flushes:
            self._report_flush(batches, flush)

    def _report_aborted(self, machine: Machine, sinks: list[Sink], ended: CommandAborted) -> None:
        """Tells the server of a slow command that was aborted, unless it runs again and is timed then."""
        if ended.timing is not None and ended.reply is not RUN_AGAIN and not is_resubmitted(ended.reply):
            (args, seconds), (caller, token) = ended.timing, sinks[ended.position]
            if seconds >= machine.settings.slow_s:
                self._hooks.on_slow(caller.origin_of(token), args, seconds)

    def _report_flush(self, batches: list[ClientBatch], flush: ScriptFlush) -> None:
        batch, (caller, token) = [(batch, sink) for batch in batches for sink in batch.sinks][flush.position]
        if (origin := batch.origin) is None:
            self._hooks.on_script_flush(caller.client_of(token), flush)
        else:
            self._hooks.on_forwarded_flush(origin.node, origin.request, flush._replace(position=token))

    def _note_costs(self, batches: list[ClientBatch], sinks: list[Sink], costs_s: dict[int, float]) -> None:
        """Records the costs of the commands that were costly, or were expected to be, also for their nodes."""
        commands = [*chain.from_iterable(batch.commands for batch in batches)]
        # Only its own node knows which commands of a forwarded turn were expected to be costly.
        in_turn = any(batch.turn_s and batch.origin for batch in batches)
        positions = set(range(len(commands)) if in_turn else self._budget.costs.costly_positions(commands))
        # Less work would fit into one turn anyway, and may be only a garbage collection.
        if sum(costs_s.values()) >= self._batcher.tunables.slow_run_s / 2:
            positions.update(costs_s)
        for position in sorted(positions):
            on_cost = sinks[position][0].on_cost
            self._budget.note_cost(commands[position], costs_s.get(position, 0.0), on_cost, is_in_turn=in_turn)

    def _requeue_rest(self, batches: list[ClientBatch], count: int) -> None:
        """Requeues all commands of `batches` after the first `count`, which were the only ones executed."""
        at = 0
        while len(batches[at].sinks) < count:
            count -= len(batches[at].sinks)
            at += 1
        rest = batches[at + 1 :]
        del batches[at + 1 :]
        if count < len((last := batches[at]).sinks):
            if last.origin is None:
                rest.insert(0, splitting.cut(last, count))
            else:
                last.truncate(count)
                last.callers[0].takes_back(count)
        if not self._execution.has_awaited_disk:
            self._budget.note_contention()
        self._inflight.put_back(rest)
        self._inflight.postpone(self._batcher.now() + self._batcher.timeout_s)  # the shard is making progress
        self._wake()

    def _on_corruption(self, batches: list[ClientBatch], hit: CommandHitCorruption) -> None:
        """Handles a command that has read a corrupt record from the disk.

        The batches are requeued until the record is repaired from the log, or leadership has moved to a replica that
        has it intact. If neither can happen, the command fails, and the other commands run again.
        """
        if self._has_intact_copy(hit.corruption):
            self.needs_corrupt_record = True
            self._inflight.put_back(batches)
        else:
            self._refuse(batches, {hit.position: errors.corrupt_value(str(hit.corruption))})

    def _refuse(self, batches: list[ClientBatch], refused: dict[int, RespError]) -> None:
        """Requeues the batches with errors in place of the commands at these positions, and restarts their timeouts."""
        for batch in batches:
            batch.deadline = max(batch.deadline, self._batcher.now() + self._batcher.timeout_s)
        for position, error in refused.items():
            replace_command(batches, position, [REFUSED_OP, error.text.encode("utf-8", "surrogateescape")])
        self._inflight.put_back(batches)
        self._wake()
