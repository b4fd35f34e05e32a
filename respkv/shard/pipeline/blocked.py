"""The clients of this node that wait for a key of one shard to have something.

The leader knows them by tickets (`respkv.shard.state.wait_queues`). When there is another one, or a link broke, this
node gives it those that were not served before: it knows of whom entries have served by its own log, or else by what a
leader said last. A node without a replica gives them again every few seconds.

Who has waited long enough is answered when the leader says that it was not served. Who gets an error meanwhile, or has
gone, is taken from the line nevertheless, and what was taken for them is put back.

A busy script can still serve a waiting client. As in Redis, a client that times out meanwhile is answered when the
script ends.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

from respkv import errors
from respkv.commands.core.waiting import gives_back
from respkv.reply import Reply, RespError
from respkv.shard.pipeline.batcher import Batcher, Caller
from respkv.shard.protocol.blocking import UNKNOWN, WAITING, Block, Withdraw
from respkv.shard.protocol.entry import Origin, decode_replies, encode_replies
from respkv.shard.protocol.messages import ClientServed, Send
from respkv.shard.protocol.runs import command_of, sent_alike
from respkv.shard.state.executor import Result
from respkv.shard.state.local import LocalState

ASK_EVERY_S: Final = 5.0


class BlockedClient:
    """One of them. `answer` gets the reply, once.

    known      up to this entry a leader has said that it was not served; -1: none has taken it into its lines yet
    leaves     it is to be taken from them
    has_gone   it does not wait for an answer any more
    """

    __slots__ = ("answer", "arrived_ms", "client", "command", "has_gone", "known", "leaves", "nothing", "number")

    def __init__(
        self, client: Any, number: int, arrived_ms: int, command: list[bytes], answer: Callable[[Reply], None]
    ) -> None:
        self.client = client
        self.number = number
        self.arrived_ms = arrived_ms
        self.command = command
        self.answer = answer
        self.nothing: Reply = None
        self.known = -1
        self.leaves = self.has_gone = False


class _Question(Caller):
    """What the leader is asked about one of them. `on_reply` and `on_failure` get the outcome."""

    __slots__ = ("_client", "_error", "_on_failure", "_on_reply", "_reply")

    def __init__(self, client: Any, on_reply: Callable[[Any], None], on_failure: Callable[[RespError], None]) -> None:
        super().__init__()
        self._client = client
        self._on_reply = on_reply
        self._on_failure = on_failure
        self._reply: Any = None
        self._error: RespError | None = None

    @property
    def client(self) -> Any:
        return self._client

    def put(self, token: int, value: Any) -> None:
        self._reply = value

    def fail_command(self, token: int, error: RespError) -> None:
        self._error = error

    def fail(self, ok: bytes, error: RespError) -> None:
        """Plain SETs of other callers can fail while this command stays in the batch and is executed."""

    def done(self) -> None:
        if self._error is None:
            self._on_reply(self._reply)
        else:
            self._on_failure(self._error)


class Blocked:
    """Those who wait for keys of `proposer`'s shard, on `node`."""

    def __init__(self, shard: int, node: str, batcher: Batcher, state: LocalState, *, send: Send) -> None:
        self._shard = shard
        self._batcher = batcher
        self._state = state
        self._send = send
        self._node = node
        self._clients: dict[int, BlockedClient] = {}
        self._number = random.getrandbits(48)  # of no earlier life of this node
        self._changes = 0  # how often leaders may have lost tickets
        self._asked_at = 0.0
        self._refused_restores: list[list[bytes]] = []

    def __len__(self) -> int:
        return len(self._clients)

    # --- what clients do

    def block(
        self, client: Any, arrived_ms: int, command: list[bytes], answer: Callable[[Reply], None]
    ) -> BlockedClient:
        """Runs a command that may have to wait. `answer` may be called before this returns."""
        self._number += 1
        blocked = BlockedClient(client, self._number, arrived_ms, command, answer)
        self._clients[self._number] = blocked
        self._ask(blocked)
        return blocked

    def give_up(self, blocked: BlockedClient, nothing: Reply) -> None:
        """It has waited long enough, and gets `nothing` if that is what there was."""
        if not blocked.leaves:
            blocked.nothing = nothing
            self._withdraw(blocked)

    def leave(self, blocked: BlockedClient) -> None:
        """It has gone."""
        blocked.has_gone = True
        if not blocked.leaves:
            self._withdraw(blocked)

    # --- what the leader is asked

    def _ask(self, blocked: BlockedClient) -> None:
        changes = self._changes
        question = _Question(
            blocked.client,
            lambda reply: self._on_asked(blocked, reply, is_late=changes != self._changes),
            lambda error: self._on_not_asked(blocked, error),
        )
        block = Block(self._node, blocked.number, blocked.arrived_ms, self._known(blocked), blocked.command)
        self._batcher.write(question, 0, block.encode())

    def _known(self, blocked: BlockedClient) -> int:
        """The last entry of which this node knows whether it has served the client."""
        machine = self._state.reader
        if machine is None or not machine.lines.known_from <= blocked.known <= machine.applied:
            return blocked.known
        return machine.applied

    def _on_asked(self, blocked: BlockedClient, reply: Any, *, is_late: bool) -> None:
        """`is_late`: who has said so may have lost the ticket since."""
        if isinstance(reply, list) and reply[:1] == [WAITING]:
            _, blocked.known, *blocked.command = reply
            if is_late and not blocked.leaves:
                self._ask(blocked)
        elif reply != UNKNOWN:
            self._end(blocked, reply)
        elif not blocked.leaves and not self._learns(blocked, self._ask):
            self._end(blocked, errors.timeout("an earlier leader may have served this client"))

    def _on_not_asked(self, blocked: BlockedClient, error: RespError) -> None:
        if blocked.known < 0:
            self._dismiss(blocked, error)
        elif blocked.number in self._clients and not blocked.leaves:
            self._ask(blocked)

    def _withdraw(self, blocked: BlockedClient) -> None:
        if blocked.number not in self._clients:
            return
        blocked.leaves = True
        question = _Question(
            blocked.client,
            lambda reply: self._on_withdrawn(blocked, reply),
            lambda error: self._on_not_withdrawn(blocked, error),
        )
        self._batcher.write(question, 0, Withdraw(self._node, blocked.number, self._known(blocked)).encode())

    def _on_withdrawn(self, blocked: BlockedClient, reply: Any) -> None:
        if reply is None:
            self._end(blocked, blocked.nothing)
        elif reply != UNKNOWN:
            self._end(blocked, reply[0])
        elif not self._learns(blocked, self._withdraw):
            self._end(blocked, errors.timeout("an earlier leader may have served this client"))

    def _learns(self, blocked: BlockedClient, ask: Callable[[BlockedClient], None]) -> bool:
        """Asks anew if this node's own log will tell what a leader does not know."""
        machine = self._state.reader
        if machine is None or self._known(blocked) < machine.applied:
            return False
        ask(blocked)
        return True

    def _on_not_withdrawn(self, blocked: BlockedClient, error: RespError) -> None:
        if errors.is_refusal(error):  # the leader is alive, and will know whether the client was served
            self._withdraw(blocked)
            return
        blocked.leaves = False
        self._dismiss(blocked, errors.timeout())

    def _dismiss(self, blocked: BlockedClient, error: RespError) -> None:
        """It gets an error, as no leader is to be had. One may have its ticket nevertheless, or may have served it."""
        if blocked.number not in self._clients:
            return
        if not blocked.has_gone:
            blocked.has_gone = True
            blocked.answer(error)
        if not blocked.leaves:
            self._withdraw(blocked)

    # --- what becomes of them

    def served(self, number: int, reply: Reply) -> None:
        """The leader or an entry says so, or both do."""
        blocked = self._clients.get(number)
        if blocked is not None:
            self._end(blocked, reply)

    def _end(self, blocked: BlockedClient, reply: Reply) -> None:
        if self._clients.pop(blocked.number, None) is None:
            return
        if not blocked.has_gone:
            blocked.answer(reply)
            return
        back = gives_back(command_of(blocked.command)[1], reply)
        if back is not None:
            self._give_back(sent_alike(blocked.command, back))

    def _give_back(self, command: list[bytes]) -> None:
        """Restores elements that were popped for a client that has gone. Retries if that was certainly not applied."""

        def on_failure(error: RespError) -> None:
            if errors.is_refusal(error):  # this can last for hours, and retrying at once would be a busy loop
                self._refused_restores.append(command)
            elif error.text.startswith("CLUSTERDOWN "):
                self._give_back(command)

        self._batcher.write(_Question(None, lambda _reply: None, on_failure), 0, command)

    def applied(self, result: Result | None) -> None:
        """An entry of this leader is applied: tells clients who had waited what it has served them."""
        machine = self._state.reader
        if result is None or machine is None:
            return
        for (node, number), reply in result.served:
            machine.lines.note(machine.applied, (node, number), encode_replies([reply]))
            if node == self._node:
                self.served(number, reply)
            else:
                self._send(node, ClientServed(self._shard, number, reply).wire())

    def noted(self, origin: Origin) -> None:
        """Another leader's entry has served a client who had waited."""
        machine = self._state.reader
        assert machine is not None
        machine.lines.note(machine.applied, (origin.node, -origin.request), origin.replies)
        if origin.node == self._node:
            replies = decode_replies(origin.replies, 1)
            if replies is not None:  # else the leader's node tells
                self.served(-origin.request, replies[0])

    def retry_restores(self) -> None:
        """Resubmits the restoring commands that admission control has refused. Call it periodically."""
        commands, self._refused_restores = self._refused_restores, []
        for command in commands:
            self._give_back(command)

    def ask_again(self) -> None:
        """There is another leader, or a link broke: tickets may be lost."""
        self._changes += 1
        for blocked in [blocked for blocked in self._clients.values() if blocked.known >= 0 and not blocked.leaves]:
            self._ask(blocked)

    def tick(self, now: float) -> None:
        """On a node without a replica, which does not hear of another leader."""
        if self._clients and now - self._asked_at >= ASK_EVERY_S:
            self._asked_at = now
            self.ask_again()
