"""Clients that send a large pipeline before they read, and then take all replies or leave.

Their requests are those of the slow senders, and so are most checks. Large ECHOs between them fill the connection in
both directions. A client that has left writes the same keys again through the same node, as after a timeout.
"""

from __future__ import annotations

import random
import socket
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING
from unittest.mock import patch

import hiredis

from respkv.server.clients import connection, flow_control
from respkv.server.dispatch import runner
from respkv.server.limits import read_ahead
from tests.sim.checks.catalog import Check
from tests.sim.checks.excuses import ANY_CAUSE, FAULT_MARGIN_S
from tests.sim.checks.invariants import Broken
from tests.sim.kernel import report_socket_states
from tests.sim.sockets import Socket
from tests.sim.workloads.client_tasks import SLOTS_USED, ClientTask, Disconnected, Steps, key_in, words
from tests.sim.workloads.slow_senders import Request, SlotHistory, SlowRequests, SlowSender

if TYPE_CHECKING:
    from tests.sim.world import World

ECHO_BYTES = 100_000
SEND_POLL_S = 0.01
STUCK_S = 10.0
"""A node that reads nothing for this long after the faults have ended would never do so."""

# With these limits, the pipelines of all other clients wait unparsed too.
_SMALL_LIMITS = (
    *((module, "READ_AHEAD_BYTES", 300) for module in (flow_control, read_ahead, runner)),
    (flow_control, "PIECE_BYTES", 100),
    (connection, "WRITE_BUFFER_BYTES", 1000),
)


def prepare(world: World) -> None:
    """Sets up a seed that has bulk senders. Half of them get small limits."""
    report_socket_states(world)
    if random.Random(f"input limits {world.seed}").random() < 0.5:
        for each in _SMALL_LIMITS:
            world.patches.enter_context(patch.object(*each))


@dataclass
class AbandonedPipeline:
    """The requests that a client sent from `sent_at` on, in order, before it left."""

    client: str
    histories: list[SlotHistory]
    requests: list[Request]
    sent_at: float
    left_at: float

    def violations(self, world: World, labels: set[bytes]) -> Iterator[str]:
        """Checks that a prefix of the pipeline has run, given the `labels` in the final lists."""
        keys = [{history.list_key} for history in self.histories]
        for ordered in [set().union(*keys)] if world.parameters.orders_pipelines else keys:
            pushes = [each for each in self.requests if each.key in ordered and each.is_unanswered_write]
            has_run = [each.label in labels for each in pushes]
            world.checks[Check.DEPARTED_PREFIX] += bool(pushes)
            if has_run != sorted(has_run, reverse=True) and not self._may_have_failed(world):
                yield "\n".join([f"{self.client}: not a prefix has run: {has_run}", *map(str, pushes)])

    def _may_have_failed(self, world: World) -> bool:
        start, end = self.sent_at - FAULT_MARGIN_S, self.left_at + FAULT_MARGIN_S
        return world.excuses.grant_during("gap in an abandoned pipeline", ANY_CAUSE, start, end)


@dataclass
class BulkRequests:
    """The requests of all bulk senders. `shared` checks each connection's keys."""

    shared: SlowRequests
    abandoned: list[AbandonedPipeline] = field(default_factory=list)


class BulkSender(SlowSender):
    """Sends one pipeline per connection in chunks. As on a blocking socket, each waits until the last has been read."""

    choose_node = ClientTask.choose_node

    def __init__(self, world: World, name: str, requests: BulkRequests) -> None:
        super().__init__(world, name, requests.shared)
        self._abandoned = requests.abandoned

    def use_connection(self) -> Steps[None]:
        rng, world = self.rng, self.world
        name = f"bulk{len(self._requests.histories)}"
        histories = [
            SlotHistory(str(self), key_in(world, slot, f"{name}.list"), key_in(world, slot, f"{name}.string"))
            for slot in rng.sample(range(SLOTS_USED), rng.choice((1, 2, 3)))
        ]
        self._requests.histories += histories
        leaves, sent_at = rng.random() < 0.6, world.now
        # Without unread replies, a close is no reset, and waits behind the input.
        if not leaves or rng.random() < 0.5:
            self.socket.stop_reading()
        requests = yield from self._send_chunks(histories, rng.choice((0.05, 0.5, inf)) if leaves else inf)
        if leaves:
            yield rng.choice((0.0, 0.05, 0.5))
            self._abandoned.append(AbandonedPipeline(str(self), histories, requests, sent_at, world.now))
            yield from self._leave_and_rewrite(histories)
        else:
            yield from self._read_all(requests)
        yield self.think_s()

    def _send_chunks(self, histories: list[SlotHistory], patience_s: float) -> Steps[list[Request]]:
        """Returns the requests that were sent, which are fewer if the node has read nothing for `patience_s`."""
        rng, requests = self.rng, list[Request]()
        for _ in range(rng.choice((2, 5, 40))):
            chunk = [self._request(rng.choice(histories)) for _ in range(rng.choice((1, 2, 6)))]
            if rng.random() < 0.8:
                label = chunk[-1].label
                chunk.append(Request(label, b"", [words("ECHO", label.ljust(ECHO_BYTES))]))
            requests += chunk
            self.send(*(command for each in chunk for command in each.commands))
            if not (yield from self._wait_until_read(patience_s)):
                break
        return requests

    def _wait_until_read(self, patience_s: float) -> Steps[bool]:
        world, began_at = self.world, self.world.now
        calm_since = world.now
        yield 0.001
        while self.socket.waiting_bytes:
            if self.socket.is_closed:
                raise self._disconnected()
            if world.now >= began_at + patience_s:
                return False
            calm_since = calm_since if world.faults_ended else world.now
            if world.now >= calm_since + STUCK_S:
                raise Broken(f"{self}: the node has stopped reading, with {len(self.socket.unread)} bytes unsent")
            yield SEND_POLL_S
        return True

    def _read_all(self, requests: list[Request]) -> Steps[None]:
        if half_closes := self.rng.random() < 0.3:
            self.socket.shutdown(socket.SHUT_WR)
        self.socket.resume_reading()
        try:
            yield from self._await(deque(requests), inf, has_departed=half_closes)
        except Disconnected:
            raise self._disconnected() from None
        self.world.checks[Check.UNREAD_PIPELINES] += 1
        for each in requests:
            if not each.key and each.outcome == "applied" and each.replies != each.commands[0][1:]:
                raise Broken(f"{self}: the ECHO after {each.label} has another reply: {str(each.replies)[:100]}")

    def _disconnected(self) -> Exception:
        if self.socket.has_lost_process:
            return Disconnected()
        return Broken(f"{self}: the node has closed the connection before its last reply")

    def _leave_and_rewrite(self, histories: list[SlotHistory]) -> Steps[None]:
        old, node = self.socket, self.socket.node
        old.leave()
        while not (old.has_left or old.is_closed):  # a paused node cannot tell the order of events in several sockets
            yield 0.001
        if old.has_lost_process or not node.accepts_clients:
            return
        self.socket = Socket(node, partial(node.server.connect, False), on_output=self._on_output)
        self._reader = hiredis.Reader()
        self._sent_at.clear()
        for history in self.rng.sample(histories, len(histories)):
            for _ in range(2):
                request = self._request(history)
                request.has_reconnected = True
                if request.is_read:  # it may see any part of the abandoned pipeline
                    history.requests.pop()
                    continue
                self.send(*request.commands)
                yield from self._await(deque([request]), inf)
                self.world.checks[Check.DEPARTED_WRITES] += request.outcome == "applied"
