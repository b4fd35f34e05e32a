"""From a command's arguments to where it runs: the server itself, one shard, or several shards.

The standalone view routes by key and spans shards where the command's `Spread` says how; the cluster view answers
`MOVED` and `CROSSSLOT` as a Redis Cluster node does, and its keyspace-wide commands cover the shards that this node
leads. There, a client that has sent READONLY reads from this node's replicas, too, which may be behind.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import cache
from time import perf_counter
from typing import TYPE_CHECKING, Final

import structlog

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.commands.core.fanout import Part as SpreadPart
from respkv.commands.core.fanout import Spread
from respkv.commands.core.table import COMMANDS, Spec, resolve, spec_keys
from respkv.commands.core.waiting import wait_of
from respkv.keyspace.system import check_keys
from respkv.keyspace.values import InDoubt
from respkv.reply import Reply, RespError
from respkv.reply_limit import Meter
from respkv.resp.encoder import encode
from respkv.server.auth.access import MULTI, TOPLEVEL
from respkv.server.auth.renaming import original
from respkv.server.dispatch import hooks
from respkv.server.dispatch.blocking import BlockedCall
from respkv.server.dispatch.reach import NAMING, check_databases, check_reach
from respkv.server.events.flushes import FLUSHES, flush_logger
from respkv.server.metrics import probes
from respkv.server.session.bursts import Burst
from respkv.server.session.session import HEARD, SKIPS_NEXT, command_name
from respkv.shard.handle import Proposer
from respkv.shard.pipeline.batcher import Caller, finish
from respkv.storage.errors import Damaged

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection
    from respkv.server.server import Server
    from respkv.server.session.session import Session

log = structlog.get_logger()

# What a browser sends first when a web page makes it talk to us: as in Redis, the connection ends there.
_CROSS_PROTOCOL: Final = frozenset((b"post", b"host:"))


@cache
def waiting_commands() -> frozenset[bytes]:
    """The names of those that may wait, in lower and in upper case."""
    return frozenset(name for name, spec in COMMANDS.items() if "blocking" in spec.flags or spec.name == "wait")


# All others are queued.
RUN_INSIDE_MULTI: Final = frozenset(("multi", "exec", "discard", "watch", "quit", "reset"))


class Later:
    """The type of `LATER`."""


LATER: Final = Later()


class Call:
    """One command being run. The function of one about the server gets it, and returns the reply; or it takes `later()`
    and returns `LATER`.
    """

    __slots__ = ("args", "burst", "connection", "in_transaction", "token")

    def __init__(
        self, connection: Connection, burst: Caller, token: int, args: list[bytes], *, in_transaction: bool = False
    ) -> None:
        self.connection = connection
        self.burst = burst
        self.token = token
        self.args = args
        self.in_transaction = in_transaction  # run by EXEC: it must not wait for anything

    @property
    def server(self) -> Server:
        return self.connection.server

    @property
    def session(self) -> Session:
        return self.connection.session

    @property
    def is_muted(self) -> bool:
        """Whether the reply will not be sent."""
        return isinstance(self.burst, Burst) and self.burst.is_muted

    def alone(self) -> Callable[[Reply], None]:
        """As `later`; until then nothing is run that the client sends behind this command (EXEC sees to that
        itself)."""
        connection, answer = self.connection, self.later()
        if self.in_transaction:
            return answer
        connection.hold()

        def go_on_and_answer(reply: Reply) -> None:
            connection.release()
            answer(reply)

        return go_on_and_answer

    def later(self) -> Callable[[Reply], None]:
        """A function to call once, with the reply."""
        burst, token = self.burst, self.token
        burst.pending += 1

        def answer(reply: Reply) -> None:
            burst.put(token, reply)
            finish(burst)

        return answer


class Spanning(Caller):
    """One command that runs on several shards: collects the parts' replies and merges them."""

    __slots__ = ("_call", "_holds", "_log", "_meter", "_parts", "_spread", "_values")

    def __init__(self, call: Call, spec: Spec, spread: Spread, parts: list[SpreadPart]) -> None:
        super().__init__(call.burst.size // max(1, len(parts)))
        self.proposers = call.burst.proposers
        self._call = call
        self._spread = spread
        self._parts = parts
        self._values: list[Reply] = [None] * len(parts)
        self._holds = False
        self._meter = Meter()
        self._log = flush_logger(call.session, spec.name, call.session.database) if spec.name in FLUSHES else None

    @property
    def client(self) -> Connection:
        return self._call.connection

    def put(self, token: int, value: Reply) -> None:
        try:
            self._values[token] = self._meter.add(value)
        except RespError as oversize:  # only reads span shards with large replies
            self._values = [oversize.with_traceback(None)] * len(self._values)

    def fail(self, ok: bytes, error: RespError) -> None:
        """Nothing was answered in advance."""

    def asked(self) -> None:
        """All parts are on their way, or have been answered."""
        if self._spread.walks and self.pending > 1:
            self._holds = True
            self.client.hold()
        finish(self)

    def done(self) -> None:
        if self._holds:
            self.client.release()
        call = self._call
        reply = self._spread.merge(call.args, self._parts, self._values, slot_of)
        if self._log is not None:
            self._log(reply)
        call.burst.put(call.token, reply)
        finish(call.burst)


def dispatch(connection: Connection, burst: Burst, args: list[bytes]) -> bool:
    """Runs one command; its reply gets the next place in the burst, now or later.

    False: what follows needs a burst of its own, at once or when the connection is not `held` any more. Where no place
    was taken, this command is the first of that.
    """
    session = connection.session
    if burst.replies and args[0].upper() in waiting_commands():
        return False  # the replies before it are not to wait with it
    if connection.dispatch_reasons:
        muted = session.muted
        if muted and hooks.speaks(session, args):
            session.muted = HEARD
            return False
        if connection.server.pause.active and hooks.must_wait(connection, args):
            connection.server.pause.hold(connection)
            return False
        if muted == SKIPS_NEXT:
            session.muted = HEARD
            _dispatch(connection, burst, args)
            connection.update_reasons()
            return False
    _dispatch(connection, burst, args)
    if connection.held or burst.protocol != session.protocol:
        return False
    return not session.muted or burst.is_muted


def _dispatch(connection: Connection, burst: Burst, args: list[bytes]) -> None:
    token = len(burst.replies)
    burst.replies.append(b"")
    timekeeper = connection.server.timekeeper
    timekeeper.running = None
    began_at = perf_counter()
    try:
        reply = _run(Call(connection, burst, token, args))
    except RespError as error:
        if args[0].lower() in _CROSS_PROTOCOL:
            log.warning("cross_protocol_scripting", address=connection.session.address)
            connection.abort()
            return
        if response := probes.response_to(args, connection.server.readiness):
            burst.replies[token] = response
            connection.close_after_replies()
            return
        reply = error.with_traceback(None)
    except Exception as fault:  # noqa: BLE001 - told in `failed`
        reply = failed(connection, args, fault)
    took_s = perf_counter() - began_at
    timekeeper.ran(connection, args, took_s, later=reply is LATER)
    timekeeper.stats.together_s -= took_s
    if not isinstance(reply, Later):
        if type(reply) is RespError:
            timekeeper.failed(args, reply, ran=timekeeper.running is not None)
        burst.replies[token] = encode(reply, connection.session.protocol)


def failed(connection: Connection, args: Sequence[bytes], fault: Exception) -> RespError:
    """One command's fault must not cost other clients their connections."""
    log.error("command_failed", command=command_name(args), client=connection.session.id, exc_info=fault)
    return errors.generic("internal error")


def permit(connection: Connection, spec: Spec, args: Sequence[bytes]) -> None:
    """Raises what forbids this client the command. Asked when it comes, inside MULTI too."""
    session = connection.session
    if not session.authenticated and "no_auth" not in spec.flags:
        raise connection.server.access.no_auth()
    if not session.user.everything:
        connection.server.access.check(connection, spec, args, TOPLEVEL if session.transaction is None else MULTI)


def _run(call: Call) -> Reply | Later:
    connection, args, queue = call.connection, call.args, call.session.transaction
    try:
        if connection.server.renamed:
            args = call.args = original(connection.server.renamed, args)
        spec = resolve(args)
        permit(connection, spec, args)
        if connection.dispatch_reasons:
            hooks.check(connection, spec)
        if queue is not None and spec.name not in RUN_INSIDE_MULTI:
            return queue.add(connection, spec, args)
    except RespError as error:
        refusal = error
        if queue is not None:
            queue.spoil()
        if args[0].upper() == b"EXEC":
            connection.session.end_transaction()
            connection.update_reasons()
            refusal = errors.exec_abort_because(error)
        hooks.use_up(connection, args)
        raise refusal from None
    if connection.dispatch_reasons:
        return _run_with_hooks(call, spec)
    return _run_spec(call, spec)


def _run_spec(call: Call, spec: Spec) -> Reply | Later:
    if spec.kind == "server":
        return run_here(call, spec)
    call.server.timekeeper.running, args = spec, call.args
    if args[0] not in COMMANDS:
        args[0] = args[0].upper()
    wait = wait_of(args) if "blocking" in spec.flags else None
    if wait is not None:
        proposer = home_of(call.connection, spec_keys(spec, args), any_slot=False)
        check_refusal(proposer, spec)
        BlockedCall(call, proposer, wait)
        return LATER
    return _run_data(call, spec)


def _run_with_hooks(call: Call, spec: Spec) -> Reply | Later:
    connection, args = call.connection, call.args
    shown = list(args)  # as the client wrote it
    hooks.remember(connection, spec, args)
    is_script = spec.group == "scripting" and spec.kind == "data"
    if is_script:  # it comes before the commands that it calls
        hooks.was_run(connection, spec, shown)
    ran = spec.kind == "server"  # of a refusal too: it was this command's own
    try:
        reply = _run_spec(call, spec)
        ran = not is_script
    finally:
        if ran:
            hooks.was_run(connection, spec, shown)
        hooks.use_up(connection, args)
    return reply


def run_here(call: Call, spec: Spec) -> Reply | Later:
    """Runs a command about the server itself. Raises RespError."""
    call.server.timekeeper.running = spec
    assert spec.fn is not None
    reply: Reply | Later = spec.fn(call)
    return reply


def attempt(call: Call, spec: Spec) -> Reply | Later:
    """The same as a part of EXEC, counted and measured by itself; an error is the reply."""
    timekeeper = call.server.timekeeper
    outer, began_at = timekeeper.running, perf_counter()
    try:
        reply = run_here(call, spec)
    except RespError as error:
        reply = error.with_traceback(None)
    except Exception as fault:  # noqa: BLE001 - told in `failed`
        reply = failed(call.connection, call.args, fault)
    timekeeper.ran(call.connection, call.args, perf_counter() - began_at, later=reply is LATER)
    if type(reply) is RespError:
        timekeeper.failed(call.args, reply)
    timekeeper.running = outer
    return reply


def home_of(connection: Connection, keys: Sequence[bytes], *, any_slot: bool = True) -> Proposer:
    """The one shard of all of `keys`. Raises CROSSSLOT and MOVED.

    Without `any_slot` they must be in one slot, as the cluster view always wants it, unless there is a single shard.
    """
    check_keys(keys)
    server, session = connection.server, connection.session
    proposer = _one_shard(server, session, keys, may_span=any_slot)
    if proposer is None:
        raise errors.cross_slot()
    if session.cluster_view:
        check_leader(server, session, slot_of(keys[0]))
    return proposer


def _run_data(call: Call, spec: Spec) -> Reply | Later:
    connection, server, args = call.connection, call.server, call.args
    if spec.name in NAMING:
        check_databases(connection, spec, args)
    keys = spec_keys(spec, args)
    check_keys(keys)
    check_reach(connection, spec, args)
    if len(keys) == 1:
        proposer = server.proposer_of_slot[slot_of(keys[0])]
    elif keys:
        found = _one_shard(server, connection.session, keys, may_span=spec.spread is not None)
        if found is None:
            return _span(call, spec, server.proposers)
        proposer = found
    elif spec.spread is None:  # there are not as many keys as it says: any shard can tell what is wrong
        return _run_on(call, spec, server.proposers[0])
    else:
        return _span(call, spec, server.concerned(connection.session, spec))
    if connection.session.cluster_view:
        is_watched = hooks.is_watched(connection, spec)
        if connection.session.readonly and spec.is_readonly and not is_watched and _may_be_stale(proposer):
            assert proposer.machine is not None
            try:
                return proposer.machine.read(hooks.sent(connection, args), stale=True)
            except InDoubt:  # a field of a hash has expired: its removal is the leader's business
                return _run_on(call, spec, proposer)
        check_leader(server, connection.session, slot_of(keys[0]))
    return _run_on(call, spec, proposer)


def _one_shard(server: Server, session: Session, keys: Sequence[bytes], *, may_span: bool) -> Proposer | None:
    """The shard of all keys; None if they are on several, and the command may span them. Raises CROSSSLOT.

    That two slots happen to be on one shard is no reason to run a command that must not span them: it would depend on
    where the ring puts them. Only with a single shard there is no such place.
    """
    slots = {slot_of(key) for key in keys}
    if len(slots) > 1 and (session.cluster_view or not (may_span or len(server.proposers) == 1)):
        raise errors.cross_slot()
    proposers = {server.proposer_of_slot[slot] for slot in slots}
    return proposers.pop() if len(proposers) == 1 else None


def check_leader(server: Server, session: Session, slot: int) -> None:
    """In the cluster view: raises MOVED to the node whose clients are to use this slot."""
    owner = server.owner(server.topology.shards[server.shard_of_slot[slot]])
    if owner != server.node:
        raise server.endpoints.moved(slot, owner, session)


def _may_be_stale(proposer: Proposer) -> bool:
    """Whether a read after READONLY may be answered from this node's replica: it follows a leader, and has the whole
    state as of some moment. What it answers may be behind."""
    group = proposer.group
    return group is not None and group.votes and not group.leader and group.leader_id is not None


def _run_on(call: Call, spec: Spec, proposer: Proposer) -> Reply | Later:
    connection, burst, token = call.connection, call.burst, call.token
    connection.server.timekeeper.elsewhere = not proposer.leads
    proposer.command_counts[connection.session.cluster_view] += 1
    args = hooks.sent(connection, call.args)
    if spec.is_write or hooks.is_watched(connection, spec):
        check_refusal(proposer, spec)
        proposer.write(burst, token, args)
        return LATER
    if has_open_writes(connection, burst, proposer):
        proposer.write(burst, token, args)
        return LATER
    if proposer.serves_reads and proposer.machine is not None:
        with contextlib.suppress(Damaged, InDoubt):  # then another replica answers, or the log
            value = proposer.machine.long_value(args)
            if value is None:
                return proposer.machine.read(args)
            proposer.read_long(burst, token, args, value)
            return LATER
    proposer.read(burst, token, args)
    return LATER


def check_refusal(proposer: Proposer, spec: Spec) -> None:
    """Raises the reason for which the shard takes no such write now."""
    refusal = proposer.refusal
    if refusal is not None and spec.growth >= refusal.least:
        raise RespError(refusal.error.text)


def has_open_writes(connection: Connection, burst: Caller, proposer: Proposer) -> bool:
    """Whether something of this connection is on its way into the shard's log, and it has not heard the outcome: a
    read must then wait its turn."""
    if proposer in burst.proposers:
        return True
    if not connection.waiting:
        return False
    return any(proposer in earlier.proposers for earlier in connection.waiting if earlier.pending)


def _span(call: Call, spec: Spec, proposers: Sequence[Proposer]) -> Reply | Later:
    connection, server, args, spread = call.connection, call.server, call.args, spec.spread
    assert spread is not None
    if not spec.arity_ok(len(args)):
        raise errors.arity(spec.name)
    shards = [proposer.shard for proposer in proposers]
    parts = spread.split(args, slot_of, server.topology.slots, shards)
    if not parts:
        return spread.merge(args, parts, [], slot_of)
    targets = [server.proposers[shard] for shard, _ in parts]
    if spec.is_write:
        for proposer in targets:
            check_refusal(proposer, spec)
    server.timekeeper.elsewhere = True
    spanning = Spanning(call, spec, spread, parts)
    call.burst.pending += 1
    spanning.pending = 1
    for position, (proposer, (_, part_args)) in enumerate(zip(targets, parts, strict=True)):
        proposer.command_counts[connection.session.cluster_view] += 1
        if spec.is_write or has_open_writes(connection, call.burst, proposer):
            proposer.write(spanning, position, hooks.sent(connection, part_args))
        else:
            proposer.read(spanning, position, hooks.sent(connection, part_args))
    spanning.asked()
    return LATER
