"""Submits the commands and transactions that may use several shards, on the client's node.

They go to shard 0, whose leader makes them atomic (`respkv.shard.cross_shard`). There are two shortcuts:

- A script whose declared keys share a shard is tried on that shard, which refuses it if it needs another.
- A read such as MGET is first tried without locks: it reads from each shard, and then checks with each that nothing has
  changed meanwhile.

A client's earlier commands must have completed before one of these is submitted, and its later ones must wait for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, Final

from respkv import errors
from respkv.commands.core.table import Spec, resolve
from respkv.commands.keys.sort import indirect_key_option
from respkv.keyspace.system import client_key
from respkv.reply import Reply, RespError
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.dispatch.cross_shard.reads import OptimisticRead, SplitRead
from respkv.server.dispatch.cross_shard.spanning_scripts import SpanningScripts
from respkv.server.dispatch.hooks import for_shard, noloop_mark
from respkv.server.dispatch.shards import check_admission
from respkv.server.events.flushes import flush_logger
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.server.session.session import Session
from respkv.shard.cross_shard.messages import BYTES_PER_TICK, TICK_INTERVAL_S
from respkv.shard.cross_shard.ownership import changes_data
from respkv.shard.cross_shard.service import CrossShard
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import submit
from respkv.shard.protocol.cross_shard import (
    COORDINATOR_SHARD,
    CROSS_OP,
    asks_for_coordinator,
    unavailable_cause,
)
from respkv.shard.protocol.operations import can_read
from respkv.shard.protocol.runs import TENTATIVE, command_of, sent_by
from respkv.shard.protocol.transaction import Watched, exec_args
from respkv.shard.state.scripts import runs_scripts
from respkv.system.clock import Clock

RETRY_S: Final = 0.05  # the pause before a transaction is resubmitted because one of its shards is unavailable
RECHECK_S: Final = 0.001

Done = Callable[[Any], None]
"""Receives the list of a transaction's replies, a null array if a watched key has changed, or one error for all."""
Overdue = Callable[[RespError], None]
"""Receives the `-TIMEOUT` of a transaction in flight, whose outcome then still goes to its `Done`."""


class CrossShardRoute:
    """Decides which commands need cross-shard execution, and submits them.

    `is_upgraded` returns whether the cluster version allows cross-shard operations. `service` is this node's
    coordinator and participants of two-phase commits. Every submission waits for `gate`, because it may follow an
    earlier step of its command.
    """

    def __init__(
        self,
        router: SlotRouter,
        service: CrossShard,
        gate: Gate,
        is_upgraded: Callable[[], bool],
        clock: Clock,
    ) -> None:
        self.router = router
        self.gate = gate
        self.now = clock.now
        self.stats = service.stats
        self._service = service
        self.is_upgraded = is_upgraded
        self.spanning_scripts = SpanningScripts()

    def takes_command(self, session: Session, request: Request) -> bool:
        """Whether a command outside MULTI needs cross-shard execution. SCAN, DBSIZE and the like do not.

        KEYS takes this route only so that its parts are measured before they are transferred.
        """
        spec = request.spec
        if (
            spec.first == spec.last > 0 and spec.keys_of is None and not spec.routing.derives_keys
        ):  # it uses exactly one key
            return False
        if spec.routing.uses_indexes:  # also in the cluster view, so that all shards have the same definitions
            return spec.is_write
        is_keyless_read = spec.fan_out is not None and not spec.key_specs and not changes_data(spec)
        if is_keyless_read and not (spec.routing.is_measured and self.is_upgraded()):
            return False
        return self.takes_transaction(session, [request], ())

    def takes_transaction(self, session: Session, requests: Iterable[Request], watched: Iterable[Watched]) -> bool:
        """Whether a transaction needs cross-shard execution, because it may use more than one shard."""
        router = self.router
        if not router.may_span(session):
            return False
        shards = {router.shard_of(client_key(each.key)[1]) for each in watched}
        for request in requests:
            spec, args = request.spec, request.args
            if spec.kind == "data":
                if runs_scripts(args) or indirect_key_option(spec, args) is not None:
                    return True
                shards |= router.ownership.shards_of(spec, args)
                if len(shards) > 1:
                    return True
        return len(shards) > 1

    def may_stay_local(self, scripts: list[int]) -> bool:
        """Whether to try scripts on the shard of their declared keys first.

        Each of `scripts` is the `hash()` of a script's text or SHA-1, or of a function's name.
        """
        return not self.spanning_scripts.has_any(scripts) and self.is_upgraded()

    def hold_if_stale(self, call: Call) -> bool:
        """Delays a command such as INFO and returns True, if it would miss an acknowledged cross-shard write.

        These commands inspect the local replicas without regard to locks, and a shard applies its part after the reply.
        """
        if not call.spec.routing.inspects_replicas or not self._service.is_about_to_apply():
            return False
        call.connection.flow.pause(HELD)
        asyncio.get_running_loop().call_later(RECHECK_S, call.connection.resume, HELD)
        return True

    def check_admission(self, spec: Spec, args: list[bytes]) -> None:
        """Raises an admission error, such as OOM, if one of the shards that a command is known to use refuses it."""
        for shard in self.router.ownership.shards_of(spec, args):
            check_admission(self.router.handles[shard], spec, args)

    def execute(self, call: Call) -> Later:
        """Executes a single command that does not block. Raises RespError."""
        spec, session = call.spec, call.session
        if spec.is_write:
            self.check_admission(spec, call.args)
        log_flush = flush_logger(session, spec.name, session.database) if spec.routing.flushes else None
        answer = call.later_exclusive()

        def done(reply: Reply) -> None:
            if log_flush is not None:
                log_flush(reply)
            answer(reply)

        self.submit_one(call.connection, call.args, done)
        return LATER

    def submit_one(
        self,
        connection: Connection,
        args: list[bytes],
        done: Callable[[Reply], None],
        *,
        on_overdue: Overdue | None = None,
    ) -> None:
        """Executes one command atomically in the client's database. `done` gets its reply, possibly at once."""

        def unpack(result: Any) -> None:
            done(result[0] if type(result) is list else result)

        commands = [sent_by(connection.session.database, b"", args)]
        self.submit(connection, commands, (), unpack, is_exec=False, on_overdue=on_overdue)

    def submit(
        self,
        connection: Connection,
        commands: list[list[bytes]],
        watched: Collection[Watched],
        done: Done,
        *,
        is_exec: bool = True,
        on_overdue: Overdue | None = None,
    ) -> None:
        """Executes `commands` atomically unless a `watched` key has changed. `done` may be called at once.

        A command for a database other than 0 must be prefixed with the database's number, by `sent_by`. `is_exec` is
        false for a single command outside MULTI.
        """
        if self.gate.is_closed:
            self.gate.run(
                partial(self.submit, connection, commands, watched, done, is_exec=is_exec, on_overdue=on_overdue)
            )
            return
        if mark := noloop_mark(connection.session):
            commands = [sent_by(database, mark, args) for database, args in map(command_of, commands)]
        submission = _Submission(self, connection, commands, watched, done, on_overdue)
        split: SplitRead | None
        if not is_exec and resolve(command_of(commands[0])[1]).routing.is_measured:
            split = SplitRead.of_keyspace(self.router, commands[0])
        else:
            split = None if watched else SplitRead.of(self.router, commands)
        if split is not None and self.is_upgraded():
            OptimisticRead(
                self.router, self.gate, self.stats, connection, split, done, fall_back=submission.start
            ).attempt()
        else:
            submission.start(is_exec=is_exec)


class _Submission:
    """One transaction, which is resubmitted for as long as it has certainly not been applied and has time left."""

    def __init__(
        self,
        route: CrossShardRoute,
        connection: Connection,
        commands: list[list[bytes]],
        watched: Collection[Watched],
        done: Done,
        on_overdue: Overdue | None,
    ) -> None:
        self._route = route
        self._connection = connection
        self._commands = commands
        self._watched = watched
        self._done = done
        self._on_overdue = on_overdue
        self._coordinator = route.router.handles[COORDINATOR_SHARD]
        self._deadline = route.now() + self._coordinator.timeout_s
        self._is_retried = False
        self._operation: list[bytes] = []
        self._scripts: list[int] = []  # their hashes
        self._declared: set[int] = set()  # the shards that a transaction with scripts is known to use

    def start(self, *, is_exec: bool = True) -> None:
        """Submits the transaction, or if `is_exec` is false, the single command that it consists of."""
        unwrapped = [command_of(command)[1] for command in self._commands]
        self._scripts = [hash(args[1]) for args in unwrapped if runs_scripts(args)]
        handle = self._only_shard(unwrapped) if self._scripts else None
        if handle is None:
            self._coordinate()
        elif is_exec:
            self._try_on(handle, exec_args(list(self._watched), self._commands), 0, self._done)
        else:
            self._try_on(handle, unwrapped[0], self._connection.session.database, lambda reply: self._done([reply]))

    def _only_shard(self, commands: list[list[bytes]]) -> ShardHandle | None:
        """Returns the shard that is likely to own all keys of a transaction with scripts, if there is one."""
        route, router = self._route, self._route.router
        shards = {router.shard_of(client_key(each.key)[1]) for each in self._watched}
        for args in commands:
            spec = resolve(args)
            if indirect_key_option(spec, args) is not None:
                return None
            shards |= router.ownership.shards_of(spec, args)
        self._declared = shards or {COORDINATOR_SHARD}
        if len(shards) > 1 or not route.may_stay_local(self._scripts):
            return None
        if self._declared == {COORDINATOR_SHARD} and not all(map(can_read, commands)):
            return None  # it goes through shard 0's log either way
        return router.handles[min(self._declared)]

    def _try_on(self, handle: ShardHandle, args: list[bytes], database: int, done: Done) -> None:
        """Executes `args`, a script or an encoded transaction, on the shard that `handle` submits commands to.

        If a script needs another shard, everything is rolled back and sent to shard 0 instead.
        """

        def on_reply(reply: Any) -> None:
            if asks_for_coordinator(reply):
                self._route.spanning_scripts.note_spanning(self._scripts)
                self._coordinate()
            else:
                if not isinstance(reply, RespError):
                    self._route.spanning_scripts.note_local(self._scripts)
                done(reply)

        operation = for_shard(self._connection.session, args, database, TENTATIVE)
        self._submit(handle, operation, on_reply, is_read=can_read(operation))

    def _coordinate(self) -> None:
        """Encodes the transaction for shard 0, and makes the first attempt."""
        operation = exec_args(list(self._watched), self._commands, CROSS_OP, explains_refusal=True)
        self._operation = for_shard(self._connection.session, operation, 0)
        self._deadline += len(operation[1]) / BYTES_PER_TICK * TICK_INTERVAL_S
        self._send()

    def _send(self) -> None:
        if self._route.gate.is_closed:
            self._route.gate.run(self._send)
        elif self._route.is_upgraded():
            self._submit(self._coordinator, self._operation, self._on_reply)
        else:
            self._retry_later("the new cluster has not finished starting")

    def _submit(self, handle: ShardHandle, operation: list[bytes], on_reply: Done, *, is_read: bool = False) -> None:
        handle.command_counts[self._connection.session.cluster_view] += len(self._commands)
        enter = handle.read if is_read else handle.write
        submit(enter, operation, on_reply, self._connection, self._done, self._on_overdue)

    def _on_reply(self, reply: Any) -> None:
        if not isinstance(reply, RespError):
            used, result = reply
            self._note_shards(used)
            self._done(result)
        elif (cause := unavailable_cause(reply)) is not None:
            if not self._is_retried and self._route.now() >= self._deadline:  # the time has gone into executing it
                self._deadline = self._route.now() + self._coordinator.timeout_s
            self._is_retried = True
            self._retry_later(cause or "a shard of this transaction is unavailable")
        else:
            self._done(reply)

    def _note_shards(self, used: list[int]) -> None:
        """Updates the statistics, given the shards that the transaction has `used`.

        Also records whether its scripts left the shard of their declared keys, which decides where they are sent next
        time.
        """
        route = self._route
        if len(used) > 1:
            route.stats.commands += len(self._commands)
        if len(self._declared) == 1:
            is_local = self._declared.issuperset(used)
            (route.spanning_scripts.note_local if is_local else route.spanning_scripts.note_spanning)(self._scripts)

    def _retry_later(self, reason: str) -> None:
        if self._route.now() + RETRY_S >= self._deadline:
            self._done(errors.cluster_down(reason))
        else:
            asyncio.get_running_loop().call_later(RETRY_S, self._send)
