"""Executes a pipelined transaction on the batched route, without queueing its commands.

This applies if one burst holds everything from MULTI to EXEC, and the batched route would send each of the commands in
between, none of them a script, to the same shard. The shard gets the same operation as from the general route, which
handles all other transactions and reports every rejection.
"""

from __future__ import annotations

from collections.abc import Container
from functools import partial
from itertools import chain
from typing import Final

from respkv import errors
from respkv.commands.core.table import COMMANDS, Spec
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.system import client_key
from respkv.reply import QUEUED, Reply, RespError
from respkv.resp.encoder import OK, encode
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.batched.keyed import KeyedCommand
from respkv.server.dispatch.batched.route import BatchedRoute
from respkv.server.dispatch.hooks import Hooks, for_shard
from respkv.server.dispatch.shards import has_writes_in_flight
from respkv.server.metrics.timekeeper import TRANSACTION, Timekeeper
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import finish, submit
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import exec_args

_QUEUED: Final = encode(QUEUED, 2)


class BatchedTransactions:
    """Submits pipelined transactions. `renamed` holds the lower-case names that `rename-command` affects."""

    def __init__(
        self, batched: BatchedRoute, router: SlotRouter, hooks: Hooks, timekeeper: Timekeeper, renamed: Container[bytes]
    ) -> None:
        self._batched = batched
        self._router = router
        self._hooks = hooks
        self._timekeeper = timekeeper
        self._multi, self._exec = COMMANDS[b"MULTI"], COMMANDS[b"EXEC"]
        self._multi_forms = () if b"multi" in renamed else ([b"MULTI"], [b"multi"])
        self._exec_forms = () if b"exec" in renamed else ([b"EXEC"], [b"exec"])

    def submit_next(self, batch: PipelineBatch, resolved: list[KeyedCommand | None]) -> bool:
        """Submits the transaction that starts with a pipeline's next command.

        Returns False, having done nothing, if that command needs the general route. `resolved` holds the
        `KeyedCommand` of each of `batch.commands`.
        """
        connection, first = batch.connection, len(batch.replies) + 1
        if batch.commands[first - 1] not in self._multi_forms or not connection.batchable:
            return False
        keyed: list[KeyedCommand] = []
        for command in resolved[first:]:
            if command is None:
                break
            keyed.append(command)
        end = first + len(keyed)
        if not keyed or end == len(resolved) or batch.commands[end] not in self._exec_forms:
            return False
        commands = batch.commands[first:end]
        handle = self._target(connection, keyed, commands)
        if handle is not None:
            self._submit(batch, handle, keyed, commands)
        return handle is not None

    def _target(
        self, connection: Connection, keyed: list[KeyedCommand], commands: list[list[bytes]]
    ) -> ShardHandle | None:
        """Returns the shard that owns all keys of a transaction, or None if it needs the general route."""
        session, target = connection.session, self._batched.target
        handle = target(connection, keyed[0], commands[0])
        if handle is None or handle.restriction is not None:
            return None
        for command, args in zip(keyed, commands, strict=True):
            if command.is_script or (args is not commands[0] and target(connection, command, args) is not handle):
                return None
        if sum(map(len, chain.from_iterable(commands))) >= handle.tunables.large_value_bytes:
            return None  # the general route enforces the size limit of a transaction, which is far above this
        if session.cluster_view and len({slot_of(args[1]) for args in commands}) > 1:
            return None
        for key in session.watched:
            if self._router.shard_of(client_key(key)[1]) != handle.shard:
                return None
        user, database = session.user, session.database
        if user.everything:
            return handle
        denial = user.check(self._multi, [b"MULTI"], database) or user.check(self._exec, [b"EXEC"], database)
        return handle if denial is None else None

    def _submit(
        self, batch: PipelineBatch, handle: ShardHandle, keyed: list[KeyedCommand], commands: list[list[bytes]]
    ) -> None:
        connection, timekeeper = batch.connection, self._timekeeper
        session, specs, is_write = connection.session, [], False
        for command, args in zip(keyed, commands, strict=True):
            args[0] = command.name
            specs.append(command.spec)
            is_write = is_write or command.spec.is_write
            if session.tracker is not None:
                self._hooks.track_keys(session, Request(command.spec, args))
        watched = list(session.watched.values())
        session.end_transaction()
        wrapped = [sent_by(session.database, b"", args) for args in commands] if session.database else commands
        operation = exec_args(watched, wrapped)
        timekeeper.stats.batched[self._multi] += 1
        timekeeper.stats.batched[self._exec] += 1
        handle.command_counts[session.cluster_view] += 1
        batch.replies += [OK, *[_QUEUED] * len(commands), b""]
        batch.pending += 1
        deliver = partial(self._deliver, batch, len(batch.replies) - 1, specs, is_write)
        if watched or is_write or has_writes_in_flight(connection, batch, handle):
            submit(handle.write, for_shard(session, operation, 0), deliver, connection, handles=batch.handles)
            return
        began_at = timekeeper.clock.now()
        submit(handle.read, operation, deliver, connection, handles=batch.handles)
        if batch.replies[-1] or not handle.leads:  # otherwise it runs, and is timed, as a log entry
            timekeeper.log(connection, TRANSACTION, timekeeper.clock.now() - began_at)

    def _deliver(self, batch: PipelineBatch, token: int, specs: list[Spec], is_write: bool, result: Reply) -> None:
        """Stores the reply to the EXEC at index `token` of the pipeline, and counts the commands that were executed."""
        if type(result) is list:
            by_command = self._timekeeper.stats.by_command
            for index, spec in enumerate(specs):
                by_command[spec].calls += 1
                if type(result[index]) is RespError:
                    self._timekeeper.failed(batch.commands[token - len(specs) + index], result[index])
        elif isinstance(result, RespError) and errors.is_admission_error(result):  # a remote leader did not admit it
            result = errors.exec_abort_because(result)
        batch.put(token, result, is_read=not is_write)
        finish(batch)
