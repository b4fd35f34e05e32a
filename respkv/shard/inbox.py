"""Passes a shard's peer messages, and the loss of a peer, to the components of the pipeline that they concern."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from respkv.shard.attachment import Attachment
from respkv.shard.overload.budget import Budget
from respkv.shard.pipeline.blocking.blocked import BlockedClients
from respkv.shard.pipeline.forwarding.forward_client import ForwardClient
from respkv.shard.pipeline.forwarding.forward_server import ForwardServer
from respkv.shard.pipeline.forwarding.outcome_client import OutcomeClient
from respkv.shard.pipeline.forwarding.outcome_server import OutcomeServer
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.reading.reads import Reads
from respkv.shard.pipeline.throttling.turns import Turns
from respkv.shard.protocol.blocking import detach_blocks
from respkv.shard.protocol.messages import (
    ClientServed,
    Delayed,
    Forward,
    ForwardLarge,
    ForwardResponse,
    IndexesBehind,
    MayCut,
    MayOvertake,
    Measured,
    OldestInFlight,
    OutcomeQuery,
    OutcomeReport,
    ReadRequest,
    ReadResponse,
    Send,
    SteppedDown,
    Vouch,
    parse,
)
from respkv.shard.state.local import LocalState


class Inbox:
    """Receives what other nodes send for one shard, except for Raft's own messages."""

    def __init__(
        self,
        leadership: LeaderHint,
        state: LocalState,
        attachment: Attachment,
        blocked: BlockedClients,
        reads: Reads,
        turns: Turns,
        forwarding: ForwardClient,
        requests: ForwardServer,
        outcome_client: OutcomeClient,
        outcome_server: OutcomeServer,
        budget: Budget,
        *,
        send: Send,
        wake: Callable[[], None],
    ) -> None:
        self._leadership = leadership
        self._state = state
        self._attachment = attachment
        self._blocked = blocked
        self._reads = reads
        self._turns = turns
        self._forwarding = forwarding
        self._requests = requests
        self._outcome_client = outcome_client
        self._outcome_server = outcome_server
        self._budget = budget
        self._send = send
        self._wake = wake

    def receive(self, peer: str, wire: Any) -> None:  # noqa: C901 - one case for each kind of message
        """Handles a message that node `peer` sent for this shard.

        Raises:
            BadMessage: the message is invalid and had no effect. The caller must close the connection to `peer`.
        """
        match message := parse(wire):
            case ReadResponse():
                self._reads.on_response(message)
            case ReadRequest():
                self._requests.on_read(peer, message)
            case Forward() | ForwardLarge():
                self._requests.on_forward(peer, message)
                self._wake()
            case ForwardResponse():
                self._forwarding.on_response(message)
                self._wake()
            case Vouch():
                group = self._leadership.group
                if group is not None and group.follower.on_vouch(peer, message.term, message.index):
                    self._wake()
            case Delayed():
                self._reads.on_delayed(message)
                self._forwarding.on_delayed(message)
                self._wake()
            case MayOvertake() | MayCut():
                self._requests.on_permission(peer, message)
                self._wake()
            case Measured():
                self._budget.note_measured(message.costs)
            case OldestInFlight() if self._attachment.leader_role is not None:
                self._attachment.leader_role.proposer.unlogged_replies.forget_before(peer, message.request)
            case IndexesBehind():
                self._turns.throttle.on_report(message)
                self._wake()
            case OutcomeQuery():
                self._send(peer, self._outcome_server.report(peer, message, self._leadership.group).wire())
            case OutcomeReport():
                self._outcome_client.on_report(peer, message)
                self._wake()
            case ClientServed():
                self._blocked.complete(message.number, message.reply)
            case SteppedDown():
                self._leadership.stepped_down(peer)
                self._outcome_client.forget_position(peer)
                self._blocked.confirm_unserved(message.numbers, message.applied)
                if not self._leadership.follows_log:
                    self._blocked.register_again()

    def link_down(self, peer: str) -> None:
        self._forwarding.link_down(peer)
        self.drop_waiters(peer)
        self._blocked.register_again()
        self._wake()

    def drop_waiters(self, peer: str) -> bool:
        """Drops the waiters of node `peer`, also those that are about to be queued. Returns whether it had any."""
        had_any = self._state.reader is not None and self._state.reader.wait_queues.lose(peer)
        for batch in self._attachment.unanswered_batches():
            if batch.origin is not None and batch.origin.node == peer:
                had_any |= detach_blocks(batch.runs)
        return had_any
