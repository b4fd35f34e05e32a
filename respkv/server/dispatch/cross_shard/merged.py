"""Submits consecutive commands of one connection together, so that they keep their order and share commits.

Such a *merged pipeline* is one transaction, on its shard if it has only one and otherwise in a round. It consists of
*units*: single commands, and the commands from MULTI to EXEC. Each unit gets the reply that it would get alone, and the
connection's later commands wait for the last. The writes of several clients that have gone may form one merged
pipeline too (`respkv.server.dispatch.fences`). It is submitted as the last client's.

| the transaction                                       | then                                                        |
| ----------------------------------------------------- | ----------------------------------------------------------- |
| has taken long, and commits only its first units      | the rest is submitted                                       |
| is rolled back, because a script needs another shard  | the units before it are submitted again, and then the rest  |
| is rolled back, because a script was killed           | the same, but that script's unit gets the error             |
| has scripts, and its leader may have hung             | those units get the error, and the others are submitted     |
| gets TIMEOUT, or a shard is unavailable               | all remaining units get that error                          |
| is refused otherwise, as for OOM or large replies     | it is halved, until the error concerns a single unit        |

Each submission waits for CLIENT PAUSE, and for the client to read its replies. If the client has gone, the remaining
units are treated like its backlog (`respkv.server.clients.departed`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Any, Final

import msgspec

from respkv.commands.core.table import COMMANDS
from respkv.commands.pops import has_short_reply
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.clients.departed import commands_to_finish
from respkv.server.clients.flow_control import BURST_COMMANDS, HELD, PIECE_BYTES
from respkv.server.dispatch.call import Call, Later
from respkv.server.dispatch.cross_shard.route import RETRY_S, CrossShardRoute
from respkv.server.dispatch.handlers import Handlers
from respkv.server.dispatch.hooks import Hooks
from respkv.server.dispatch.multi_step import MultiStepCall, Steps
from respkv.server.dispatch.order import Order
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.session.request import Request
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import Caller, finish
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD, asks_for_coordinator
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import Messages, aborted_unit, is_not_run, place_messages

COLLECT_S: Final = 0.001
"""How long a connection's waiting commands are held after its round, so that those that its replies cause join them.
Otherwise the clients of a shared connection alternate between two half-full rounds. The next round could not begin
meanwhile, because the participants are settling."""
_FINAL_FAILURES: Final = (errors.Failure.TIMEOUT, errors.Failure.UNAVAILABLE)


class Unit(msgspec.Struct, eq=False):
    """A command, or those from MULTI to EXEC.

    Attributes:
        token: the index of its reply in `batch`.
        shards: those that it is expected to use.
        enclosing: its MULTI and EXEC, as far as they are in `batch`. They are not among `requests`.
    """

    batch: PipelineBatch
    token: int
    requests: list[Request]
    shards: set[ShardHandle]
    enclosing: list[Request] = []

    @property
    def has_script(self) -> bool:
        for request in self.requests:  # noqa: SIM110 - `any` costs three times as much
            if request.spec.routing.uses_scripts:
                return True
        return False

    @property
    def has_message(self) -> bool:
        return any(request.spec.name == "publish" for request in self.requests)

    @property
    def is_write(self) -> bool:
        return any(request.spec.is_write for request in self.requests)

    @property
    def is_local_read(self) -> bool:
        """Whether this node can answer it at once."""
        is_read = all(request.spec.is_readonly for request in self.requests) and not self.has_script
        return is_read and all(handle.reads.are_immediate for handle in self.shards)


class MergedPipeline:
    """Submits `units`, which are the last commands of their batches, until each has its reply."""

    def __init__(
        self,
        units: list[Unit],
        route: CrossShardRoute,
        order: Order,
        hooks: Hooks,
        handlers: Handlers,
        timekeeper: Timekeeper,
    ) -> None:
        batch, last = units[-1].batch, (units[-1].enclosing or units[-1].requests)[-1]
        call = Call(last.spec, last.args, batch.connection, batch, units[-1].token)
        self._call = MultiStepCall.of(call, route.router, route.gate)
        self._batches = dict.fromkeys(unit.batch for unit in units)
        self._units = units
        self._route = route
        self._order = order
        self._hooks = hooks
        self._handlers = handlers
        self._timekeeper = timekeeper
        self._answered = 0

    def start(self) -> None:
        for batch in self._batches:
            batch.pending += 1
            batch.connection.flow.pause(HELD)
        self._call.run(self._run(len(self._units)), self._end)

    def _end(self, fault: RespError | None) -> None:
        if fault is not None:
            self._fail(len(self._units), fault)
        for batch in self._batches:
            flow = batch.connection.flow
            has_few = flow.has_input and len(flow.backlog) < BURST_COMMANDS and flow.unparsed_bytes < PIECE_BYTES
            if has_few and len(self._batches) == 1 and self._has_committed_round:
                asyncio.get_running_loop().call_later(COLLECT_S, batch.connection.resume, HELD)
            else:
                flow.clear(HELD)
            finish(batch)

    @property
    def _has_committed_round(self) -> bool:
        return len(_shards_of(self._units)) > 1 and any(unit.is_write for unit in self._units)

    def _run(self, end: int) -> Steps[None]:
        """Answers the units before index `end`."""
        count = count_max = end - self._answered
        while (first := self._answered) < end:
            units = yield from self._when_ready(self._units[first : min(end, first + count)])
            if not units:
                batch = self._units[first].batch
                self._fail(first + sum(unit.batch is batch for unit in self._units[first:]), errors.dropped())
                continue
            result = yield from self._submit(units)
            if type(result) is list:
                yield from self._answer(units, result)
                count = min(count_max, 2 * (self._answered - first))  # so that no long rest is sent over and over
            elif result == errors.script_lost() and any(unit.has_script for unit in units):
                yield from self._skip_scripts(first + len(units))
            elif _fails_the_rest(result):
                self._fail(len(self._units), result)
            elif (aborted := aborted_unit(result)) is not None:
                on_shards = [at for at, unit in enumerate(units, first) if unit.shards]
                yield from self._recover(on_shards[aborted[0]], aborted[1])
            elif len(units) == 1:
                self._fail(first + 1, result)
            else:
                count = count_max = len(units) // 2

    def _recover(self, index: int, error: RespError) -> Steps[None]:
        """Answers the units up to the one at `index`, whose script has ended with `error` and caused a rollback."""
        yield from self._run(index)
        if asks_for_coordinator(error):
            scripts = [each for each in self._units[index].requests if each.spec.routing.uses_scripts]
            self._route.spanning_scripts.note_spanning([hash(each.args[1]) for each in scripts])
            yield from self._run(index + 1)
        else:
            self._fail(index + 1, error)

    def _skip_scripts(self, end: int) -> Steps[None]:
        """Fails the units with scripts before index `end`, which may have made a leader hang. Those between run."""
        for index in range(self._answered, end):
            if self._units[index].has_script:
                yield from self._run(index)
                self._fail(index + 1, errors.script_lost())

    def _when_ready(self, units: list[Unit]) -> Steps[list[Unit]]:
        """Waits until `units` may be submitted. Returns those to submit now, or none to drop the next client's."""
        requests = [request for unit in units for request in unit.requests]
        while self._awaits_reader(requests) or self._hooks.is_paused(requests):
            yield self._call.sleep(RETRY_S)
        ready: list[Unit] = []
        for batch, group in groupby(units, attrgetter("batch")):
            own = list(group)
            ready += (kept := _units_to_finish(batch.connection, own))
            if not ready:
                batch.connection.drop_later_commands()
            if len(kept) < len(own):
                break
        return self._in_message_order(ready)

    def _awaits_reader(self, requests: list[Request]) -> bool:
        is_unread = len(self._batches) == 1 and self._call.connection.is_write_blocked
        return is_unread and not all(has_short_reply(request.args) for request in requests)

    def _in_message_order(self, units: list[Unit]) -> list[Unit]:
        """Returns the leading `units` whose messages keep their order however slow a link is.

        Those that are not part of a write do if they all leave from this node.
        """
        first_message = next((at for at, unit in enumerate(units) if not unit.shards and unit.has_message), len(units))
        if first_message == len(units):
            return units
        if self._order.orders_messages(self._call.session) and self._order.may_publish_through_leader():
            return units
        handles = _shards_of(units)
        if (handles.pop() if len(handles) == 1 else self._route.router.handles[COORDINATOR_SHARD]).leadership.leads:
            return units
        for at in range(first_message + 1, len(units)):
            if self._must_follow_messages(units[at]):
                return units[:at]
        return units

    def _must_follow_messages(self, unit: Unit) -> bool:
        """Returns whether `unit` may cause a push on its shard, which must follow the messages before it."""
        if unit.is_write and (unit.has_message or self._order.orders_messages(self._call.session)):
            return True  # the shard sends a transaction's own message, because this node may fail after the commit
        scripts = (each for each in unit.requests if each.spec.is_write and each.spec.routing.uses_scripts)
        return any(self._hooks.script_may_publish(each.args) for each in scripts)  # a client may subscribe meanwhile

    def _submit(self, units: list[Unit]) -> Steps[Any]:
        """Executes `units` as one transaction. Returns its replies, or an error."""
        call = self._call
        database, commands, sizes = call.session.database, list[list[bytes]](), list[int]()
        for unit in units:
            if own := [sent_by(database, b"", each.args) for each in unit.requests if each.spec.kind == "data"]:
                commands += own
                sizes.append(len(own))
        if not commands:
            return []
        has_messages = len(commands) < sum(len(unit.requests) for unit in units)
        messages = self._messages_for_shard(units) if has_messages else None
        return (yield from self._route.transact(call, commands, messages=messages, unit_sizes=sizes))

    def _messages_for_shard(self, units: list[Unit]) -> Messages:
        """Returns the messages up to the last unit that may cause pushes. This node sends the others afterwards."""
        messages: Messages = {}
        waiting: list[tuple[int, list[bytes]]] = []
        index = 0
        for unit in units:
            for request in unit.requests:
                if request.spec.name == "publish":
                    waiting.append((index, request.args))
                index += request.spec.kind == "data"
            if waiting and self._must_follow_messages(unit):
                messages |= place_messages(waiting, index)
                waiting.clear()
        return messages

    def _answer(self, units: list[Unit], result: list[Reply]) -> Steps[None]:
        """Answers those of `units` that have run, after running their remaining server commands."""
        count = sum(request.spec.kind == "data" for unit in units for request in unit.requests)
        executed = list(_by_unit(units, iter(result[:count]), iter(result[count:])))
        if remaining := [
            (replies, at, request)
            for unit, replies in executed
            for at, request in enumerate(unit.requests)
            if request.spec.kind == "server" and replies[at] is None
        ]:
            found = yield self._call.gather([(self._run_here, request.args) for _, _, request in remaining])
            for (replies, at, _), reply in zip(remaining, found, strict=True):
                replies[at] = reply
        for unit, replies in executed:
            self._answered += 1
            if unit.enclosing:
                self._count_queued(unit, replies)
                unit.batch.put(unit.token, replies, is_read=not unit.is_write)
            else:
                unit.batch.put(unit.token, replies[0])

    def _run_here(self, caller: Caller, token: int, args: list[bytes]) -> None:
        call = Call(COMMANDS[args[0]], args, self._call.connection, caller, token, in_transaction=True)
        if not isinstance(reply := self._handlers.run(call), Later):
            caller.put(token, reply)

    def _count_queued(self, unit: Unit, replies: list[Reply]) -> None:
        for request, reply in zip(unit.requests, replies, strict=True):
            self._timekeeper.stats.by_command[request.spec].calls += 1
            if type(reply) is RespError:
                self._timekeeper.failed(request.args, reply)

    def _fail(self, end: int, error: RespError) -> None:
        """Answers the remaining units before index `end` with `error`."""
        for unit in self._units[self._answered : end]:
            is_exec_refused = unit.enclosing and errors.is_admission_error(error)
            unit.batch.put(unit.token, errors.exec_abort_because(error) if is_exec_refused else error)
            self._answered += 1


def _shards_of(units: list[Unit]) -> set[ShardHandle]:
    return set[ShardHandle]().union(*(unit.shards for unit in units))


def _fails_the_rest(error: RespError) -> bool:
    return error == errors.dropped() or errors.failure_of(error) in _FINAL_FAILURES


def _units_to_finish(connection: Connection, units: list[Unit]) -> list[Unit]:
    """Returns the leading `units` of a client that still run, which are all unless it has gone."""
    if connection.drops_commands:
        return []
    if not connection.has_lost_socket:
        return units
    commands = [request.args for unit in units for request in unit.requests]
    count = len(commands_to_finish(connection.session, commands, has_given_up=connection.has_given_up))
    return units[: sum(end <= count for end in accumulate(len(unit.requests) for unit in units))]


def _by_unit(
    units: list[Unit], replies: Iterator[Reply], counts: Iterator[Reply]
) -> Iterator[tuple[Unit, list[Reply]]]:
    """Yields each unit that has run, with its replies. Those that are left to this node are None."""
    for unit in units:
        own = [
            next(replies) if spec.kind == "data" else next(counts, None) if spec.name == "publish" else None
            for spec in (request.spec for request in unit.requests)
        ]
        if any(map(is_not_run, own)):
            return
        yield unit, own
