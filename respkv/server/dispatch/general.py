"""The general route: resolves one command, checks it, and executes it on the server, on one shard or on several.

The standalone view routes by key and fans a command out across shards if its spec says how. The cluster view answers
MOVED and CROSSSLOT as a Redis Cluster node does, and its keyspace-wide commands cover the shards that this node leads.
After READONLY, a client of the cluster view also reads from this node's follower replicas, which may be stale.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from time import perf_counter
from typing import Final

import structlog

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.commands.core.table import COMMANDS, Spec, find, resolve, spec_keys
from respkv.commands.waiting import wait_of
from respkv.config.live import Live
from respkv.keyspace.system import check_keys
from respkv.keyspace.values import ReadNeedsLog
from respkv.raft.group import Clock
from respkv.reply import QUEUED, Reply, RespError
from respkv.resp.encoder import encode
from respkv.server.auth.access import MULTI, TOPLEVEL, Access
from respkv.server.auth.renaming import original
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.blocking import BlockedCall
from respkv.server.dispatch.call import LATER, Call, CommandContext, Later, internal_error, run_handler
from respkv.server.dispatch.fanout import FanOutCall
from respkv.server.dispatch.hooks import (
    Hooks,
    check_subscriber,
    consume_caching,
    for_shard,
    is_restricted_script,
    turns_replies_on,
)
from respkv.server.dispatch.scope import CROSS_DATABASE, check_databases, check_sort_patterns
from respkv.server.dispatch.shards import (
    NOT_LOCAL,
    LargeValue,
    NotLocal,
    check_admission,
    has_writes_in_flight,
    read_local,
)
from respkv.server.metrics import probes
from respkv.server.metrics.readiness import Readiness
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.server.session.session import REPLY_ON, REPLY_SKIP
from respkv.server.session.transaction import Transaction
from respkv.shard.handle import ShardHandle

log = structlog.get_logger()

# A web page can make a browser send an HTTP request to our port. As in Redis, these words close the connection.
_CROSS_PROTOCOL: Final = frozenset((b"post", b"host:"))
_NOT_QUEUED: Final = frozenset(("multi", "exec", "discard", "watch", "quit", "reset"))


def may_block(spec: Spec | None) -> bool:
    """Returns whether a command may wait indefinitely for other clients or for replicas."""
    return spec is not None and ("blocking" in spec.flags or spec.name == "wait")


class GeneralRoute:
    """Executes any command, one at a time. `context` is only passed on to command handlers."""

    def __init__(
        self,
        *,
        config: Live,
        router: SlotRouter,
        access: Access,
        hooks: Hooks,
        timekeeper: Timekeeper,
        readiness: Readiness,
        renamed: Mapping[bytes, bytes],
        context: CommandContext,
    ) -> None:
        self._config = config
        self._router = router
        self._access = access
        self._hooks = hooks
        self._timekeeper = timekeeper
        self._readiness = readiness
        self._renamed = renamed
        self._context = context

    def dispatch(self, batch: PipelineBatch, args: list[bytes]) -> bool:
        """Executes one command. Its reply takes the next index in the batch, immediately or later.

        Returns False if the batch must end here. If the command has not taken an index, it starts the next batch, once
        the connection is not held.
        """
        connection = batch.connection
        session = connection.session
        call: Call | RespError
        try:
            resolved = original(self._renamed, args) if self._renamed else args
            call = Call(resolve(resolved), resolved, self._context, connection, batch, len(batch.replies))
        except RespError as error:
            call = error.with_traceback(None)
        else:
            if batch.replies and may_block(call.spec):  # earlier replies must not wait with it
                return False
            if session.reply_mode and turns_replies_on(session, call):
                session.reply_mode = REPLY_ON
                return False
            if connection.slow_path_reasons and self._hooks.hold_if_paused(connection, call):
                return False
        if session.reply_mode == REPLY_SKIP:
            session.reply_mode = REPLY_ON
            self._execute(batch, call, args)
            connection.update_slow_path()
            return False
        self._execute(batch, call, args)
        if connection.flow.reasons & HELD or batch.protocol != session.protocol:
            return False
        return not session.reply_mode or batch.is_muted

    def _execute(self, batch: PipelineBatch, call: Call | RespError, args: list[bytes]) -> None:
        """Runs and times a call, or reports the error of resolving it. `args` is the command as the client sent it."""
        connection, timekeeper, token = batch.connection, self._timekeeper, len(batch.replies)
        batch.replies.append(b"")
        timekeeper.running = None
        began_at = perf_counter()
        try:
            if isinstance(call, RespError):
                raise _rejection(connection, find(args[0]), call)
            reply = self._run(call)
        except RespError as error:
            if args[0].lower() in _CROSS_PROTOCOL:
                log.warning("cross_protocol_scripting", address=connection.session.address)
                connection.abort()
                return
            if response := probes.response_to(args, self._readiness):
                batch.replies[token] = response
                connection.close_after_replies()
                return
            reply = error.with_traceback(None)
        except Exception as fault:  # noqa: BLE001 - logged by `internal_error`
            reply = internal_error(connection, args, fault)
        took_s = perf_counter() - began_at
        timekeeper.ran(connection, args, took_s, later=reply is LATER)
        timekeeper.stats.batched_s -= took_s
        if not isinstance(reply, Later):
            if type(reply) is RespError:
                timekeeper.failed(args, reply, ran=timekeeper.running is not None)
            batch.replies[token] = encode(reply, connection.session.protocol)

    def _run(self, call: Call) -> Reply | Later:
        """Checks that the client may run the command, then queues or executes it. Raises RespError."""
        connection, spec = call.connection, call.spec
        if not connection.slow_path_reasons:  # so it is authenticated, unrestricted and outside MULTI
            return self._route(call)
        session = connection.session
        transaction = session.transaction
        try:
            if not session.authenticated and "no_auth" not in spec.flags:
                raise self._access.no_auth()
            if not session.user.everything:
                self._access.check(connection, spec, call.args, TOPLEVEL if transaction is None else MULTI)
            check_subscriber(session, spec)
            if transaction is not None and spec.name not in _NOT_QUEUED:
                return self._queue(transaction, call)
        except RespError as error:
            raise _rejection(connection, spec, error) from None
        return self._route_with_hooks(call)

    def _queue(self, transaction: Transaction, call: Call) -> Reply:
        """Queues a command inside MULTI. Raises RespError unless its keys are on one shard that admits it."""
        connection, spec, args = call.connection, call.spec, call.args
        if "no_multi" in spec.flags:
            raise errors.not_in_multi()
        if spec.kind == "data":
            _normalize_name(args)
            if keys := spec_keys(spec, args):
                check_admission(self._router.owning_shard(call.session, keys, any_slot=spec.fan_out is not None), spec)
        try:
            transaction.add(Request(spec, args))
        finally:
            if transaction.bytes + connection.parser.pending_bytes > self._config.config.client_query_buffer_bytes:
                log.warning("client_query_buffer_limit", client=connection.session.id, bytes=transaction.bytes)
                connection.abort()
        return QUEUED

    def _route_with_hooks(self, call: Call) -> Reply | Later:
        """Executes a command with client-side caching and MONITOR applied."""
        session, spec, hooks = call.connection.session, call.spec, self._hooks
        shown = list(call.args)  # monitors see the client's spelling
        hooks.track_keys(session, call)
        is_script = spec.group == "scripting" and spec.kind == "data"
        if is_script:  # it is shown before the commands that it calls
            hooks.show(session, spec, shown)
        is_shown_after = spec.kind == "server"  # even if it fails, because the error is the handler's own
        try:
            reply = self._route(call)
            is_shown_after = not is_script
        finally:
            if is_shown_after:
                hooks.show(session, spec, shown)
            consume_caching(session, spec)
        return reply

    def _route(self, call: Call) -> Reply | Later:
        spec, args = call.spec, call.args
        if spec.kind == "server":
            return run_handler(call)
        self._timekeeper.running = spec
        _normalize_name(args)
        wait = wait_of(args) if "blocking" in spec.flags else None
        if wait is None:
            return self._route_by_keys(call)
        handle = self._router.owning_shard(call.session, spec_keys(spec, args), any_slot=False)
        check_admission(handle, spec)
        BlockedCall(call, handle, wait, self._access)
        return LATER

    def _route_by_keys(self, call: Call) -> Reply | Later:
        spec, args, session, router = call.spec, call.args, call.connection.session, self._router
        if spec.name in CROSS_DATABASE:
            check_databases(self._config.config, session, call)
        keys = spec_keys(spec, args)
        check_keys(keys)
        check_sort_patterns(router, session, call)
        if len(keys) == 1:
            handle = router.handle_of(keys[0])
        elif keys:
            common = router.common_shard(session, keys, any_slot=spec.fan_out is not None)
            if common is None:
                return self._fan_out(call, router.handles)
            handle = common
        elif spec.fan_out is None:  # the key count is wrong, and any shard can report that
            return self._run_on(call, router.handles[0])
        else:
            return self._fan_out(call, router.keyless_targets(session, spec))
        if session.cluster_view:
            allows_stale = session.readonly and spec.is_readonly and not is_restricted_script(session, spec)
            if allows_stale and _serves_stale_reads(handle):
                assert handle.machine is not None
                try:
                    return handle.machine.read(for_shard(session, args), stale=True)
                except ReadNeedsLog:  # a hash field has expired, and only the leader can remove it
                    return self._run_on(call, handle)
            router.check_owner(session, slot_of(keys[0]))
        return self._run_on(call, handle)

    def _run_on(self, call: Call, handle: ShardHandle) -> Reply | Later:
        """Executes a command on one shard: through the log, on the local replica, or as a read at the leader."""
        connection, spec, batch, token = call.connection, call.spec, call.batch, call.token
        session = connection.session
        self._timekeeper.is_remote = not handle.leads
        handle.command_counts[session.cluster_view] += 1
        args = for_shard(session, call.args)
        if spec.is_write or is_restricted_script(session, spec):
            check_admission(handle, spec)
            handle.write(batch, token, args)
            return LATER
        if has_writes_in_flight(connection, batch, handle):
            handle.write(batch, token, args)
            return LATER
        reply = read_local(handle, spec, args, None, Clock.now()) if handle.serves_reads else NOT_LOCAL
        if isinstance(reply, NotLocal):
            handle.read(batch, token, args)
        elif isinstance(reply, LargeValue):
            handle.read_large(batch, token, args, reply.reader)
        else:
            return reply
        return LATER

    def _fan_out(self, call: Call, handles: Sequence[ShardHandle]) -> Reply | Later:
        """Splits a command among the given shards and submits the parts."""
        connection, spec, strategy = call.connection, call.spec, call.spec.fan_out
        assert strategy is not None
        parts = self._router.split(strategy, call.args, handles)
        if not parts:
            return strategy.merge(call.args, parts, [], slot_of)
        targets = [self._router.handles[shard] for shard, _ in parts]
        if spec.is_write:
            for handle in targets:
                check_admission(handle, spec)
        self._timekeeper.is_remote = True
        fan_out = FanOutCall(call, strategy, parts)
        for token, (handle, (_, args)) in enumerate(zip(targets, parts, strict=True)):
            handle.command_counts[connection.session.cluster_view] += 1
            if spec.is_write or has_writes_in_flight(connection, call.batch, handle):
                handle.write(fan_out, token, for_shard(connection.session, args))
            else:
                handle.read(fan_out, token, for_shard(connection.session, args))
        fan_out.all_submitted()
        return LATER


def _rejection(connection: Connection, spec: Spec | None, error: RespError) -> RespError:
    """Aborts the open transaction after a command was rejected before execution, and returns the error to send."""
    session = connection.session
    if session.transaction is not None:
        session.transaction.abort()
    if spec is not None and spec.name == "exec":
        session.end_transaction()
        connection.update_slow_path()
        error = errors.exec_abort_because(error)
    consume_caching(session, spec)
    return error


def _normalize_name(args: list[bytes]) -> None:
    """Converts a mixed-case command name to upper case, because shards look names up without folding case."""
    if args[0] not in COMMANDS:
        args[0] = args[0].upper()


def _serves_stale_reads(handle: ShardHandle) -> bool:
    """Returns whether the local replica may answer after READONLY: it follows a leader and has a complete state."""
    group = handle.group
    return group is not None and group.votes and not group.leader and group.leader_id is not None
