"""Tracks this node's clients that are blocked on keys of one shard, in BLPOP and similar commands.

A client's *registration* sends its command to the leader as a `Block` operation, which serves the client or queues it
as a waiter. Its *withdrawal* asks the leader to remove it from the wait queues.

The leader keeps the wait queues in memory (`respkv.shard.state.wait_queues`). After a leader change or a broken
connection to a peer, this node therefore registers its unserved clients again, and also if the leader has dropped them
because this node was silent (`respkv.server.host.waiter_nodes`). Its own log, or else a leader's last reply, tells it
which clients were served. A node without a replica registers its clients again every few seconds.

Log entries can overtake the leader's invalidations and its responses to the client's earlier commands. While writes are
observed, or the registration is unanswered, a reply from the log therefore waits for the leader's own report. A broken
link, a new term or the cluster timeout also ends that wait, but only after the registration has an outcome.

A replica that was created from a snapshot cannot tell whom earlier entries have served. So that such a replica can take
over the waiters as the next leader, the leader that steps down tells each node up to which entry its clients were not
served (`SteppedDown`).

If neither the leader nor this node remembers whether a client was served, the client is *unresolved* until a replica
has searched its log (`respkv.shard.pipeline.outcome_client`). It gets `-TIMEOUT` if none has the entries.

A client that times out is answered once the leader confirms that it was not served. A client that gets an error or
disconnects is still withdrawn from the wait queues, and any element popped for it is pushed back.
`respkv.shard.pipeline.undelivered` has the rules for that.

A script that has run past the BUSY threshold can still serve a blocked client. As in Redis, a client that times out
meanwhile is answered when the script ends.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from respkv import errors
from respkv.commands.waiting import undo_pop_command
from respkv.reply import Reply, RespError
from respkv.shard.pipeline.batcher import Batcher
from respkv.shard.pipeline.callers import submit
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.undelivered import Release, Undelivered, log_undelivered
from respkv.shard.protocol.blocking import PEEK_OP, REROUTED, UNKNOWN, WAITING, Block, Withdraw
from respkv.shard.protocol.entry import Origin, decode_replies, encode_replies
from respkv.shard.protocol.messages import ClientServed, Send
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.runs import command_of, wrap_like
from respkv.shard.state.executor import Result
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine

REGISTER_EVERY_S: Final = 5.0


def _maybe_served() -> RespError:
    return errors.timeout("an earlier leader may have served this client")


class BlockedClient:
    """A client in a blocking command. `answer` is called once, with its reply.

    Attributes:
        number: identifies it among this node's blocked clients, in log entries and in messages between nodes.
        known: the log index up to which a leader has confirmed that it was not served; negative until one queues it.
        is_registering: its first registration has no outcome yet, so its earlier commands may still be in flight.
        is_withdrawing: its removal from the wait queues has been requested.
        is_abandoned: it has disconnected or received an error, and takes no further reply.
        timeout_reply: the reply that it gets if it times out.
        on_queued: gets the log index after which its first registration found no data.
    """

    __slots__ = (
        "answer",
        "arrived_ms",
        "client",
        "command",
        "is_abandoned",
        "is_registering",
        "is_withdrawing",
        "known",
        "number",
        "on_queued",
        "timeout_reply",
    )

    def __init__(
        self,
        client: Any,
        number: int,
        arrived_ms: int,
        command: list[bytes],
        answer: Callable[[Reply], None],
        on_queued: Callable[[int], None] | None,
    ) -> None:
        self.client = client
        self.number = number
        self.arrived_ms = arrived_ms
        self.command = command
        self.answer = answer
        self.on_queued = on_queued
        self.timeout_reply: Reply = None
        self.known = -1
        self.is_registering = True
        self.is_withdrawing = self.is_abandoned = False


class BlockedClients:
    """The clients of `node` that are blocked on keys of one shard.

    `restore` passes a command to `push_back` of the shard that owns its key, which a migration may have changed.

    Attributes:
        applying: the index of the entry that is being applied, whose served clients may be unknown yet; otherwise -1.
        unresolved: by client number, the deadline of the log search that must show whether the client was served.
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
        self.unresolved: dict[int, float] = {}
        self.undelivered = Undelivered()
        self.restore = restore
        self._shard = leadership.shard
        self._leadership = leadership
        self._batcher = batcher
        self._state = state
        self._send = send
        self._node = node
        self._clients: dict[int, BlockedClient] = {}
        self._logged: dict[int, tuple[BlockedClient, Reply, float]] = {}  # served clients, with reply and deadline
        self._number = random.getrandbits(48)  # random, to differ from the numbers used before a restart
        self._changes = 0  # counts the events in which a leader may have lost its waiters
        self._registered_at = 0.0
        self._refused_restores: list[tuple[list[bytes], Release]] = []

    def __len__(self) -> int:
        """The number of clients, and of pops and pushes that a stopping node must wait for."""
        return len(self._clients) + len(self._logged) + len(self.undelivered)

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
    ) -> BlockedClient:
        """Submits a command that may block, which arrived at the Unix time `arrived_ms`.

        `answer` is called with its reply, possibly before this returns. `is_rerouted` means that the command has
        already waited on another shard, so it keeps waiting if its key now has another type.
        """
        self._number += 1
        blocked = BlockedClient(client, self._number, arrived_ms, command, answer, on_queued)
        if is_rerouted:
            blocked.known = REROUTED
        self._clients[self._number] = blocked
        self._register(blocked)
        return blocked

    def give_up(self, blocked: BlockedClient, timeout_reply: Reply) -> None:
        """Times the client out. It gets `timeout_reply` unless it turns out to have been served."""
        if not blocked.is_withdrawing:
            blocked.timeout_reply = timeout_reply
            self._withdraw(blocked)

    def leave(self, blocked: BlockedClient) -> None:
        """Withdraws a client that has disconnected."""
        blocked.is_abandoned = True
        if not blocked.is_withdrawing:
            self._withdraw(blocked)

    def pass_on(self, peek: BlockedClient) -> None:
        """Tells the leader that the client of a woken peek takes no more data. The leader's timer covers a failure."""
        if peek.known >= 0:  # otherwise it has found data without being queued
            submit(self._batcher.write, Withdraw(self._node, peek.number, peek.known).encode(), None, peek.client)

    # -- requests to the leader

    def _register(self, blocked: BlockedClient) -> None:
        if blocked.number not in self._clients:  # a leader that has forgotten serving it would pop again
            self._release_logged(blocked.number)
            return
        changes, known = self._changes, self._known(blocked)

        def on_reply(reply: Any) -> None:
            self._on_registered(blocked, reply, known, is_stale=changes != self._changes)

        write, failed = self._batcher.write, partial(self._on_register_failed, blocked)
        args = Block(self._node, blocked.number, blocked.arrived_ms, known, blocked.command).encode()
        if known < 0:  # only its reply shows whether it has popped at once, because the client was never queued
            self.undelivered.track_pop(
                blocked.command, write, args, on_reply, blocked.client, on_failure=failed, on_overdue=failed
            )
        else:
            submit(write, args, on_reply, blocked.client, on_failure=failed)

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

    def _on_registered(self, blocked: BlockedClient, reply: Any, known: int, *, is_stale: bool) -> None:
        """Handles the leader's reply to a registration.

        `known` is the index up to which the registration declared the client unserved. `is_stale` means that the leader
        has changed or a connection has broken since, so the waiter may be lost.
        """
        blocked.is_registering = False
        if isinstance(reply, list) and reply[:1] == [WAITING]:
            _, blocked.known, *blocked.command = reply
            if not blocked.is_withdrawing:
                self.unresolved.pop(blocked.number, None)
                if is_stale:
                    self._register(blocked)
                if known < 0 and blocked.on_queued is not None and blocked.number in self._clients:
                    blocked.on_queued(reply[1])
        elif known < 0 and blocked.number not in self._clients:  # the reply has come after the withdrawal
            self._undo_pop(blocked, reply)
        elif reply != UNKNOWN:
            self.complete(blocked.number, reply)
        elif not blocked.is_withdrawing and not self._retry_from_log(blocked, known, self._register):
            self._start_search(blocked)

    def _on_register_failed(self, blocked: BlockedClient, error: RespError) -> None:
        blocked.is_registering = False
        if blocked.known < 0:
            self._dismiss(blocked, error)
        elif blocked.number in self._clients and not blocked.is_withdrawing:
            self._register(blocked)

    def _withdraw(self, blocked: BlockedClient) -> None:
        if blocked.number not in self._clients:
            return
        self.unresolved.pop(blocked.number, None)
        blocked.is_withdrawing, known = True, self._known(blocked)
        args = Withdraw(self._node, blocked.number, known).encode()
        on_reply = partial(self._on_withdrawn, blocked, known=known)
        submit(self._batcher.write, args, on_reply, blocked.client, partial(self._on_withdraw_failed, blocked))

    def _on_withdrawn(self, blocked: BlockedClient, reply: Any, known: int) -> None:
        if reply is None:
            self.complete(blocked.number, blocked.timeout_reply)
        elif reply != UNKNOWN:
            self.complete(blocked.number, reply[0])
        elif not self._retry_from_log(blocked, known, self._withdraw):
            self._start_search(blocked)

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
            return
        blocked.is_withdrawing = False
        self._dismiss(blocked, errors.timeout())

    def _dismiss(self, blocked: BlockedClient, error: RespError) -> None:
        """Fails the client with `error` because no leader is reachable or none knows whether it was served.

        The client is also withdrawn from the wait queues, because a leader may still queue it or may have served it.
        """
        if blocked.number not in self._clients:
            return
        if not blocked.is_abandoned:
            blocked.is_abandoned = True
            blocked.answer(error)
        if not blocked.is_withdrawing:
            self._withdraw(blocked)

    # -- unresolved clients

    def _start_search(self, blocked: BlockedClient) -> None:
        if blocked.known < 0:  # there is no index from which to search
            self.complete(blocked.number, _maybe_served())
        elif blocked.number in self._clients:
            self.unresolved.setdefault(blocked.number, self._batcher.now() + self._batcher.timeout_s)

    def unresolved_indexes(self) -> list[tuple[int, int]]:
        """Returns the number of each unresolved client, and the log index up to which it was not served."""
        return [(number, self._clients[number].known) for number in self.unresolved]

    def resume(self, number: int, index: int) -> None:
        """Repeats the registration or withdrawal of an unresolved client that was not served up to entry `index`."""
        if number in self.unresolved and index > (blocked := self._clients[number]).known:
            del self.unresolved[number]
            blocked.known = index
            (self._withdraw if blocked.is_withdrawing else self._register)(blocked)

    def limit_search(self, number: int, deadline: float) -> None:
        """Ends the log search for an unresolved client at `deadline`, unless it ends earlier."""
        if number in self.unresolved:
            self.unresolved[number] = min(self.unresolved[number], deadline)

    def fail_unresolved(self, now: float) -> None:
        """Fails the unresolved clients whose deadline has passed."""
        for blocked in [self._clients[number] for number, deadline in self.unresolved.items() if deadline <= now]:
            if blocked.is_withdrawing:
                self.complete(blocked.number, _maybe_served())
            else:
                self._dismiss(blocked, _maybe_served())

    # -- outcomes

    def complete(self, number: int, reply: Reply) -> None:
        """Ends a client's command with `reply`. Only its first outcome counts, which may be a reply from the log."""
        self._release_logged(number)
        if (blocked := self._remove(number)) is not None:
            self._deliver(blocked, reply)

    def _release_logged(self, number: int) -> None:
        if number in self._logged:
            self._deliver(*self._logged.pop(number)[:2])

    def _remove(self, number: int) -> BlockedClient | None:
        self.unresolved.pop(number, None)
        return self._clients.pop(number, None)

    def _deliver(self, blocked: BlockedClient, reply: Reply) -> None:
        if blocked.is_abandoned:
            self._undo_pop(blocked, reply)
        else:
            blocked.answer(reply)

    def _undo_pop(self, blocked: BlockedClient, reply: Reply) -> None:
        if isinstance(reply, RespError) and errors.is_outcome_unknown(reply) and blocked.known >= 0:
            log_undelivered(blocked.command, reply)
        words = command_of(blocked.command)[1]
        back = None if words[0] == PEEK_OP else undo_pop_command(words, reply)
        if back is not None:
            self.restore(wrap_like(blocked.command, back))

    def push_back(self, command: list[bytes]) -> None:
        """Pushes back elements that were popped for a client that has disconnected or received an error.

        The push is retried only if it was certainly not applied.
        """

        def on_outcome(reply: Reply) -> None:
            release()
            if not isinstance(reply, RespError):
                return
            if errors.is_admission_error(reply):  # this can last for hours, and retrying at once would be a busy loop
                self._refused_restores.append((command, self.undelivered.hold(command)))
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
        for (node, number), reply in result.served:
            machine.wait_queues.note(machine.applied, (node, number), encode_replies([reply], self._batcher.tunables))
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
        if (blocked := self._remove(-origin.request)) is None:
            return
        if self._state.is_observed() or blocked.is_registering:
            self._logged[blocked.number] = blocked, replies[0], self._batcher.now() + self._batcher.timeout_s
        else:
            self._deliver(blocked, replies[0])

    def deliver_logged(self, until: float) -> None:
        """Delivers the replies from the log that await the leader's report, if their deadline is at most `until`."""
        for blocked, _reply, deadline in list(self._logged.values()):
            if deadline <= until and not blocked.is_registering:
                self._release_logged(blocked.number)

    def retry_restores(self) -> None:
        """Retries the pushes of `push_back` that were refused, such as with OOM or MISCONF. Call it periodically."""
        commands, self._refused_restores = self._refused_restores, []
        for command, release in commands:
            release()
            self.restore(command)

    def register_again(self) -> None:
        """Registers all waiting clients again, after a leader change or a broken connection to a peer."""
        self._changes += 1
        self.deliver_logged(math.inf)
        for blocked in [
            blocked for blocked in self._clients.values() if blocked.known >= 0 and not blocked.is_withdrawing
        ]:
            self._register(blocked)

    def confirm_unserved(self, numbers: list[int], index: int) -> None:
        """Records a former leader's report that the clients numbered `numbers` were not served up to entry `index`."""
        for number in numbers:
            blocked = self._clients.get(number)
            if blocked is not None and blocked.known >= 0:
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
