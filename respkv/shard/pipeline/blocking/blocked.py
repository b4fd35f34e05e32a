"""Tracks this node's clients that are blocked on keys of one shard, in BLPOP and similar commands.

A client's *registration* sends its command to the leader as a `Block` operation, which serves the client or queues it
as a waiter. Its *withdrawal* asks the leader to remove it from the wait queues.
`respkv.shard.pipeline.blocking.blocked_client` names its states.

The leader keeps the wait queues in memory (`respkv.shard.state.wait_queues`). After a leader change or a broken
connection to a peer, this node therefore registers its unserved clients again, and also if the leader has dropped them
because this node was silent (`respkv.server.dispatch.waiter_nodes`). Its own log, or else a leader's last reply, tells
it which clients were served. A node without a replica registers its clients again every few seconds.

Log entries can overtake the leader's invalidations and its responses to the client's earlier commands. While writes are
observed, or the registration is unanswered, a reply from the log therefore waits for the leader's own report. A broken
link, a new term or the cluster timeout also ends that wait, but only after the registration has an outcome.

A replica that was created from a snapshot cannot tell whom earlier entries have served. So that such a replica can take
over the waiters as the next leader, the leader that steps down tells each node up to which entry its clients were not
served (`SteppedDown`).

If neither the leader nor this node remembers whether a client was served, the client is *unresolved* until a replica
has searched its log (`respkv.shard.pipeline.forwarding.outcome_client`). It gets `-TIMEOUT` if none has the entries.

A client that times out is answered once the leader confirms that it was not served. A client that gets an error or
disconnects is still withdrawn from the wait queues, and any element popped for it is pushed back.
`respkv.shard.pipeline.blocking.undelivered` has the rules for that.

A script that has run past the BUSY threshold can still serve a blocked client. As in Redis, a client that times out
meanwhile is answered when the script ends.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from respkv.commands.waiting import undo_pop_command
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, Reply, RespError
from respkv.shard.pipeline.batching.batcher import Batcher
from respkv.shard.pipeline.batching.overdue import OVERDUE_S_MAX
from respkv.shard.pipeline.blocking.blocked_client import (
    HAS_DEADLINE,
    HAS_OUTCOME,
    IN_SEARCH,
    WANTS_DATA,
    BlockedClient,
    Registration,
    State,
)
from respkv.shard.pipeline.blocking.undelivered import Release, Undelivered, log_undelivered
from respkv.shard.pipeline.callers import Caller, submit
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.blocking import (
    DETACHED,
    FOLLOWS,
    NEW,
    PEEK_OP,
    REROUTED,
    UNKNOWN,
    WAITING,
    Block,
    Withdraw,
)
from respkv.shard.protocol.entry import OMITTED_REPLY, Origin, decode_replies, encode_replies
from respkv.shard.protocol.messages import ClientServed, Send
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.runs import command_of, wrap_like
from respkv.shard.state.executor import Result
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine
from respkv.shard.state.wait_queues import is_blocking_read

REGISTER_EVERY_S: Final = 5.0


def _maybe_served() -> RespError:
    return errors.timeout("an earlier leader may have served this client")


class _FirstRegistration(Caller):
    """Receives the outcome of a client's first `Block`. That may pop at once, so it is awaited beyond its deadline."""

    __slots__ = ("_blocked", "_changes", "_follows", "_owner", "_reply")

    def __init__(self, owner: BlockedClients, blocked: BlockedClient, changes: int, follows: bool) -> None:
        super().__init__(sum(map(len, blocked.command)))
        self._owner, self._blocked, self._changes, self._follows = owner, blocked, changes, follows
        owner.undelivered.commands[self] = blocked.command

    @property
    def client(self) -> Any:
        return self._blocked.client or ""

    def on_overdue(self, error: RespError) -> None:
        self._owner.on_register_failed(self._blocked, error)

    def put(self, token: int, value: Reply) -> None:
        self._reply = value

    def fail_command(self, token: int, error: RespError) -> None:
        self._reply = None
        if errors.is_outcome_unknown(error):
            log_undelivered(self._blocked.command, error)
        self.on_overdue(error)

    def done(self) -> None:
        del self._owner.undelivered.commands[self]
        if (reply := self._reply) is None:
            return
        if self._follows and (reply == UNKNOWN or _is_waiting(reply)):  # a leader of 0.10.0 has not run it
            reply = NULL_ARRAY
        self._owner.on_registered(self._blocked, self._changes, NEW, reply)


def _is_waiting(reply: Reply) -> bool:
    return type(reply) is list and reply[:1] == [WAITING]


class BlockedClients:
    """The clients of `node` that are blocked on keys of one shard.

    `restore` passes a command to `push_back` of the shard that owns its key, which a migration may have changed.

    Attributes:
        applying: the index of the entry that is being applied, whose served clients may be unknown yet; otherwise -1.
        timed: by number, the few clients whose state has a deadline, so that ticks need not visit the others.
    """

    def __init__(
        self,
        leadership: LeaderHint,
        node: str,
        batcher: Batcher,
        state: LocalState,
        *,
        send: Send,
        restore: Callable[[list[bytes]], None],
    ) -> None:
        self.applying = -1
        self.timed: dict[int, BlockedClient] = {}
        self.undelivered = Undelivered()
        self.restore = restore
        self._shard = leadership.shard
        self._leadership = leadership
        self._batcher = batcher
        self._state = state
        self._send = send
        self._node = node
        self._clients: dict[int, BlockedClient] = {}  # by number, until they are DONE
        self._number = random.getrandbits(48)  # random, to differ from the numbers used before a restart
        self._changes = 0  # counts the events in which a leader may have lost its waiters
        self._registered_at = 0.0
        self._restores: list[tuple[list[bytes], Release]] = []  # the pushes that are due or were refused

    def __len__(self) -> int:
        """The number of clients, and of pops and pushes that a stopping node must wait for."""
        return len(self._clients) + len(self.undelivered)

    def _enter(self, blocked: BlockedClient, state: State) -> None:
        blocked.state = state
        blocked.is_overdue = False
        if state in HAS_DEADLINE:
            blocked.deadline = self._batcher.now() + self._batcher.timeout_s
            self.timed[blocked.number] = blocked
        else:
            self.timed.pop(blocked.number, None)

    # -- calls from clients

    def block(
        self,
        client: Any,
        arrived_ms: int,
        command: list[bytes],
        answer: Callable[[Reply], None],
        *,
        is_rerouted: bool = False,
        on_queued: Callable[[int], None] | None = None,
        follows: bool = False,
    ) -> BlockedClient:
        """Submits a command that may block, which arrived at the Unix time `arrived_ms`.

        `answer` is called with its reply. `is_rerouted` means that the command has already waited on another shard, so
        it keeps waiting if its key now has another type. One that `follows` the last is answered with `NULL_ARRAY`
        instead of waiting (`FOLLOWS`).
        """
        self._number = number = self._number + 1
        known = REROUTED if is_rerouted else NEW
        blocked = BlockedClient(client, number, arrived_ms, command, answer, on_queued, known, self._leader_view())
        self._clients[number] = blocked
        block = Block(self._node, number, DETACHED if follows else arrived_ms, FOLLOWS if follows else known, command)
        self._batcher.write_all(_FirstRegistration(self, blocked, self._changes, follows), (0,), [block.encode()])
        return blocked

    def give_up(self, blocked: BlockedClient, timeout_reply: Reply) -> None:
        """Times the client out. It gets `timeout_reply` unless it turns out to have been served."""
        if blocked.state in WANTS_DATA:
            blocked.timeout_reply = timeout_reply
            self._withdraw(blocked)

    def leave(self, blocked: BlockedClient) -> None:
        """Withdraws a client that has disconnected."""
        blocked.answer = None
        if blocked.state in WANTS_DATA:
            self._withdraw(blocked)

    def pass_on(self, peek: BlockedClient) -> None:
        """Tells the leader that the client of a woken peek takes no more data. The leader's timer covers a failure."""
        if peek.registration is Registration.QUEUED:
            self._withdraw_answered(peek)

    # -- requests to the leader

    def _register(self, blocked: BlockedClient) -> None:
        """Registers a client again that a leader has queued."""
        if blocked.state in HAS_OUTCOME:  # a leader that has forgotten serving it would pop again
            self.complete(blocked.number, blocked.logged_reply)
            return
        known = self._known(blocked)
        args = Block(self._node, blocked.number, blocked.arrived_ms, known, blocked.command).encode()
        on_reply = partial(self.on_registered, blocked, self._changes, known)
        submit(self._batcher.write, args, on_reply, blocked.client, partial(self.on_register_failed, blocked))

    def _known(self, blocked: BlockedClient) -> int:
        """Returns the last log index up to which this node knows that the client was not served."""
        machine = self._state.reader
        if machine is None or not machine.wait_queues.known_from <= blocked.known <= self._recorded(machine):
            return blocked.known
        if machine.wait_queues.has_served((self._node, blocked.number)):  # with a reply too large for the log
            return blocked.known
        return self._recorded(machine)

    def _recorded(self, machine: Machine) -> int:
        """Returns the index of the last entry whose served clients this node has recorded."""
        return machine.applied - 1 if machine.applied == self.applying else machine.applied

    def on_registered(self, blocked: BlockedClient, changes: int, known: int, reply: Any) -> None:
        """Handles the leader's reply to a registration, which declared the client unserved up to the index `known`.

        If there have been further `changes` since it was sent, the waiter may be lost.
        """
        is_first = known < 0
        if blocked.registration is Registration.PENDING:
            blocked.registration = Registration.NOT_QUEUED
        if _is_waiting(reply):
            _, blocked.known, *blocked.command = reply
            on_queued, blocked.on_queued, blocked.registration = blocked.on_queued, None, Registration.QUEUED
            if blocked.state is State.UNRESOLVED:
                self._enter(blocked, State.WAITING)
            if changes != self._changes and blocked.state in (State.WAITING, State.SERVED):
                self._register(blocked)
            elif not is_first and blocked.state is State.DONE:  # a served stream reader, whose entries are gone
                self._withdraw_answered(blocked)
            if on_queued is not None and blocked.state is State.WAITING:
                on_queued(reply[1])
        elif is_first and blocked.state in HAS_OUTCOME:  # the reply has come after the withdrawal
            self._discard(blocked, reply)
        elif blocked.state is State.SERVED:
            self._release(blocked)
        elif reply != UNKNOWN:
            self.complete(blocked.number, reply)
        elif blocked.state in WANTS_DATA and not self._retry_from_log(blocked, known, self._register):
            self._start_search(blocked)

    def on_register_failed(self, blocked: BlockedClient, error: RespError) -> None:
        if blocked.registration is not Registration.QUEUED:
            blocked.registration = Registration.NOT_QUEUED
            self._dismiss(blocked, error)
        elif blocked.state in WANTS_DATA:
            self._register(blocked)

    def _withdraw(self, blocked: BlockedClient) -> None:
        if blocked.state in HAS_OUTCOME:
            return
        self._enter(blocked, State.WITHDRAWING)
        known = self._known(blocked)
        args = Withdraw(self._node, blocked.number, known).encode()
        on_reply = partial(self._on_withdrawn, blocked, known=known)
        submit(self._batcher.write, args, on_reply, blocked.client, partial(self._on_withdraw_failed, blocked))

    def _withdraw_answered(self, blocked: BlockedClient) -> None:
        submit(self._batcher.write, Withdraw(self._node, blocked.number, blocked.known).encode(), None, blocked.client)

    def _on_withdrawn(self, blocked: BlockedClient, reply: Any, known: int) -> None:
        if reply is None:
            self.complete(blocked.number, OMITTED_REPLY if self._must_read_again(blocked) else blocked.timeout_reply)
        elif reply != UNKNOWN:
            self.complete(blocked.number, reply[0])
        elif not self._retry_from_log(blocked, known, self._withdraw):
            self._start_search(blocked)

    def _leader_view(self) -> object:
        return self._changes, self._leadership.leader()

    def _must_read_again(self, blocked: BlockedClient) -> bool:
        """Whether a withdrawn client is a stream reader whose reply may have been lost, which no leader remembers."""
        if blocked.answer is None or blocked.leader_view == self._leader_view():
            return False
        return command_of(blocked.command)[1][0] != PEEK_OP and is_blocking_read(blocked.command)

    def _retry_from_log(self, blocked: BlockedClient, known: int, retry: Callable[[BlockedClient], None]) -> bool:
        """Retries a request after the leader could not tell whether an entry after index `known` served the client.

        It retries, and returns True, only if this node's own log can supply the answer, or if a leader has reported a
        later index meanwhile.
        """
        machine = self._state.reader
        is_in_log = (
            machine is not None and self._leadership.follows_log and self._known(blocked) >= self._recorded(machine)
        )
        if not is_in_log and self._known(blocked) <= known:
            return False
        retry(blocked)
        return True

    def _on_withdraw_failed(self, blocked: BlockedClient, error: RespError) -> None:
        if self._leadership.is_shard_removed:  # its wait queues are gone, and no retry would be answered
            self.complete(blocked.number, _maybe_served())
            return
        if errors.is_admission_error(error) or error == outdated_routing():
            self._withdraw(blocked)  # the leader is alive, and will know whether the client was served
        elif blocked.state not in HAS_OUTCOME:
            self._dismiss(blocked, errors.timeout())
            self._withdraw(blocked)

    def _dismiss(self, blocked: BlockedClient, error: RespError) -> None:
        """Fails the client with `error` because no leader is reachable or none knows whether it was served.

        The client is also withdrawn from the wait queues, because a leader may still queue it or may have served it.
        """
        if blocked.state in HAS_OUTCOME:
            return
        answer, blocked.answer, blocked.on_queued = blocked.answer, None, None
        if answer is not None:
            answer(error)
        if blocked.state in WANTS_DATA:
            self._withdraw(blocked)

    # -- unresolved clients

    def _start_search(self, blocked: BlockedClient) -> None:
        if blocked.registration is not Registration.QUEUED:  # there is no index from which to search
            self.complete(blocked.number, _maybe_served())
        elif blocked.state is State.WAITING:
            self._enter(blocked, State.UNRESOLVED)
        elif blocked.state is State.WITHDRAWING:
            self._enter(blocked, State.UNRESOLVED_WITHDRAWAL)

    def unresolved(self) -> list[tuple[int, int]]:
        """Returns the number of each unresolved client, and the log index up to which it was not served."""
        return [(each.number, each.known) for each in self.timed.values() if each.state in IN_SEARCH]

    def resume(self, number: int, index: int) -> None:
        """Repeats the registration or withdrawal of an unresolved client that was not served up to entry `index`."""
        blocked = self.timed.get(number)
        if blocked is None or blocked.state not in IN_SEARCH or index <= blocked.known:
            return
        blocked.known = index
        if blocked.state is State.UNRESOLVED:
            self._enter(blocked, State.WAITING)
            self._register(blocked)
        else:
            self._withdraw(blocked)

    def limit_search(self, number: int, deadline: float) -> None:
        """Ends the log search for an unresolved client at `deadline`, unless it ends earlier."""
        if (blocked := self.timed.get(number)) is not None and blocked.state in IN_SEARCH:
            blocked.deadline = min(blocked.deadline, deadline)

    # -- outcomes

    def expire(self, now: float) -> None:
        """Ends the states whose deadline has passed."""
        for blocked in [each for each in self.timed.values() if each.deadline <= now]:
            if blocked.state is State.UNRESOLVED:
                self._dismiss(blocked, _maybe_served())
            elif blocked.state is not State.UNRESOLVED_WITHDRAWAL:
                self._release(blocked)
            elif blocked.is_overdue or self._leadership.is_shard_removed:
                self.complete(blocked.number, _maybe_served())
            else:  # the search goes on, so that an element can still be pushed back
                blocked.is_overdue = True
                blocked.deadline = now + OVERDUE_S_MAX
                self._dismiss(blocked, _maybe_served())

    def _release(self, blocked: BlockedClient) -> None:
        """Delivers a reply from the log without the leader's report, unless earlier commands may be in flight."""
        if blocked.state is State.SERVED and blocked.registration is not Registration.PENDING:
            self.complete(blocked.number, blocked.logged_reply)

    def complete(self, number: int, reply: Reply) -> None:
        """Ends a client's command with `reply`. Only its first outcome counts, which may be a reply from the log."""
        if (blocked := self._clients.pop(number, None)) is None:
            return
        if blocked.state is State.SERVED:
            reply = blocked.logged_reply
        blocked.state = State.DONE
        self.timed.pop(number, None)
        answer, blocked.answer, blocked.on_queued = blocked.answer, None, None
        if answer is None:
            self._discard(blocked, reply)
        else:
            answer(reply)

    def _discard(self, blocked: BlockedClient, reply: Reply) -> None:
        was_queued = blocked.registration is Registration.QUEUED
        if was_queued and isinstance(reply, RespError) and errors.is_outcome_unknown(reply):
            log_undelivered(blocked.command, reply)
        self.undo_pop(blocked.command, reply)

    def undo_pop(self, command: list[bytes], reply: Reply) -> bool:
        """Pushes back the elements in the `reply` to a blocking `command`. Returns whether there were any.

        Those of one loop iteration return last to first, so that their queue keeps its order.
        """
        words = command_of(command)[1]
        if words[0] == PEEK_OP or (back := undo_pop_command(words, reply)) is None:
            return False
        push = wrap_like(command, back)
        self._restores.insert(0, (push, self.undelivered.hold(push)))
        asyncio.get_running_loop().call_soon(self.submit_restores)
        return True

    def push_back(self, command: list[bytes]) -> None:
        """Pushes back elements that were popped for a client that has disconnected or received an error.

        The push is retried only if it was certainly not applied.
        """

        def on_outcome(reply: Reply) -> None:
            release()
            if not isinstance(reply, RespError):
                return
            if errors.is_admission_error(reply):  # this can last for hours, and retrying at once would be a busy loop
                self._restores.append((command, self.undelivered.hold(command)))
            elif errors.failure_of(reply) is errors.Failure.UNAVAILABLE:
                self.restore(command)
            else:
                log_undelivered(command, reply)

        release = self.undelivered.hold(command)
        submit(self._batcher.write, command, on_outcome, on_overdue=lambda _error: None)

    def applied(self, result: Result) -> None:
        """Answers the blocked clients that an entry proposed by this node has served, once that entry is applied.

        `result` is the outcome of executing the entry's commands, which lists those clients and their replies.
        """
        machine = self._state.reader
        if machine is None:
            return
        for name, reply in result.served:
            encoded = encode_replies([reply], self._batcher.tunables.large_value_bytes)
            machine.wait_queues.note(machine.applied, name, encoded)
        for (node, number), reply in (*result.served, *result.served_readers):
            if node == self._node:
                self.complete(number, reply)
            else:
                self._send(node, ClientServed(self._shard, number, reply).wire())

    def record_served(self, origin: Origin) -> None:
        """Records that an entry of another leader has served a blocked client, and answers it if it is on this node.

        `origin` is the part of the entry that holds the client's node, its `number` (negated) and its reply.
        """
        machine = self._state.reader
        assert machine is not None
        machine.wait_queues.note(machine.applied, (origin.node, -origin.request), origin.replies)
        if origin.node != self._node or (replies := decode_replies(origin.replies, 1)) is None:
            return  # a reply too large for the log comes from the leader instead
        if (blocked := self._clients.get(-origin.request)) is None or blocked.state is State.SERVED:
            return
        if self._state.is_observed() or blocked.registration is Registration.PENDING:
            blocked.logged_reply = replies[0]
            self._enter(blocked, State.SERVED)
        else:
            self.complete(blocked.number, replies[0])

    def submit_restores(self) -> None:
        """Submits the pushes that are due. Call it periodically, for those that were refused, such as with OOM."""
        commands, self._restores = self._restores, []
        for command, release in commands:
            release()
            self.restore(command)

    def register_again(self) -> None:
        """Registers all waiting clients again, after a leader change or a broken connection to a peer."""
        self._changes += 1
        for blocked in list(self.timed.values()):
            self._release(blocked)
        for blocked in self.waiting():
            self._register(blocked)

    def waiting(self) -> list[BlockedClient]:
        """Returns the clients that belong in the leader's wait queues."""
        clients = self._clients.values()
        return [each for each in clients if each.registration is Registration.QUEUED and each.state in WANTS_DATA]

    def confirm_unserved(self, numbers: list[int], index: int) -> None:
        """Records a former leader's report that the clients numbered `numbers` were not served up to entry `index`."""
        for number in numbers:
            blocked = self._clients.get(number)
            if blocked is not None and blocked.registration is Registration.QUEUED:
                blocked.known = max(blocked.known, index)

    def keep_log_evidence(self) -> None:
        """Remembers up to which index the local log shows each client as unserved.

        Call it before this node's replica of the shard is removed.
        """
        for blocked in self._clients.values():
            blocked.known = self._known(blocked)

    def tick(self, now: float) -> None:
        """Registers all waiting clients again every `REGISTER_EVERY_S`.

        It is for a node that cannot see leader changes, because it has no up-to-date replica of the shard.
        """
        if self._clients and now - self._registered_at >= REGISTER_EVERY_S:
            self._registered_at = now
            self.register_again()
