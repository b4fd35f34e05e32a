"""Peer messages for pub/sub, keyspace events, cache invalidation and CLIENT PAUSE.

| kind       | fields after (kind, shard)                                               | response   |
| ---------- | ------------------------------------------------------------------------ | ---------- |
| `PUBLISH`  | request, whether it is a shard channel, channel, message                 | `RESPONSE` |
| `ASK`      | request, subscription kind (plus `COUNTS` for subscriber counts), names  | `RESPONSE` |
| `PAUSE`    | request, milliseconds (0 ends the pause), whether it covers all commands | `RESPONSE` |
| `RESPONSE` | request, numbers, names                                                  | none       |
| `WANTS`    | event classes that the sender wants, whether it wants changed keys       | none       |
| `EVENTS`   | (class, event, key)...                                                   | none       |
| `CHANGED`  | term, generation, whether the shard was flushed, (key, writer's mark)... | none       |

`shard` is 0 where it does not apply. Delivery is at most once, and in order per sender. A message is lost if the link
is down, and is dropped if more than `PEER_BYTES_MAX` are already queued for the peer (`dropped` counts these; `WANTS`
is exempt). A request to several nodes completes when each has responded or lost its link, or after a timeout, by
default `RESPONSE_TIMEOUT_S`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import structlog

from respkv.net.schema import Count, Shape, require
from respkv.raft.group import Clock

if TYPE_CHECKING:
    from respkv.cluster.peers import Peers

log = structlog.get_logger()

PUBLISH = 50
ASK = 51
RESPONSE = 52
WANTS = 53
EVENTS = 54
CHANGED = 55
PAUSE = 56

PEER_BYTES_MAX = 64 << 20
RESPONSE_TIMEOUT_S = 0.5
_LOG_INTERVAL_S = 1.0


class Publish(Shape):
    request: Count
    sharded: bool
    channel: bytes
    message: bytes


class Ask(Shape):
    request: Count
    what: Count
    names: list[bytes]


class ResponseMessage(Shape):
    request: Count
    numbers: list[Count]
    names: list[bytes]


class Wants(Shape):
    events: Annotated[int, msgspec.Meta(ge=0, lt=1 << 16)]
    caches: bool


class Events(Shape):
    events: list[tuple[Annotated[int, msgspec.Meta(ge=0, lt=1 << 16)], bytes, bytes]]


class Changed(Shape):
    term: Count
    generation: Count
    whole: bool
    keys: list[tuple[bytes, bytes]]


class Pause(Shape):
    request: Count
    milliseconds: Count
    everything: bool


SHAPES: Final[dict[int, type[Shape]]] = {
    PUBLISH: Publish, ASK: Ask, RESPONSE: ResponseMessage, WANTS: Wants, EVENTS: Events, CHANGED: Changed, PAUSE: Pause,
}  # fmt: skip

Response = tuple[list[int], list[bytes]]
Handler = Callable[[str, list[Any]], Response | None]
"""Handles a message from a peer, and returns the response if the message has one."""


class _PendingRequest:
    """A request to several nodes that is waiting for their responses."""

    def __init__(self, waiting: set[str], deadline: float, done: Callable[[list[Response]], None]) -> None:
        self.waiting = waiting
        self.deadline = deadline
        self.done = done
        self.responses: list[Response] = []


class PeerMessages:
    """Sends and receives these messages over one node's peer links. `handlers` maps each kind to its handler."""

    def __init__(self, peers: Peers) -> None:
        self.handlers: dict[int, Handler] = {}
        self.dropped = 0
        self._peers = peers
        self._request_ids = itertools.count(1)
        self._pending: dict[int, _PendingRequest] = {}
        self._logged_at = float("-inf")

    @property
    def peers(self) -> Sequence[str]:
        """The names of the connected peers."""
        return list(self._peers.links)

    def send(self, peer: str, message: tuple[Any, ...]) -> bool:
        """Sends `message` to `peer`. Returns False if it was dropped or the link is down."""
        if message[0] != WANTS and self._peers.waiting_bytes(peer) > PEER_BYTES_MAX:
            self.dropped += 1
            if Clock.now() - self._logged_at > _LOG_INTERVAL_S:
                self._logged_at = Clock.now()
                log.warning("messages_dropped", peer=peer, dropped=self.dropped)
            return False
        return self._peers.send(peer, message)

    def ask(
        self,
        kind: int,
        fields: tuple[Any, ...],
        done: Callable[[list[Response]], None],
        within_s: float = RESPONSE_TIMEOUT_S,
    ) -> None:
        """Sends a request to all connected peers, and later calls `done` with the responses that arrived in time."""
        request = next(self._request_ids)
        asked = {peer for peer in self.peers if self.send(peer, (kind, 0, request, *fields))}
        if asked:
            self._pending[request] = _PendingRequest(asked, Clock.now() + within_s, done)
        else:
            asyncio.get_running_loop().call_soon(done, [])

    def receive(self, peer: str, message: list[Any]) -> None:
        """Handles a message from `peer`. Raises BadMessage, on which the caller must close the link."""
        require(message, SHAPES)
        kind = message[0]
        if kind == RESPONSE:
            self._on_response(peer, message[2], (message[3], message[4]))
            return
        response = self.handlers[kind](peer, message)
        if response is not None:
            self.send(peer, (RESPONSE, 0, message[2], *response))

    def _on_response(self, peer: str, request: int, response: Response) -> None:
        pending = self._pending.get(request)
        if pending is not None and peer in pending.waiting:
            pending.responses.append(response)
            self._stop_waiting_for(request, pending, peer)

    def _stop_waiting_for(self, request: int, pending: _PendingRequest, peer: str) -> None:
        pending.waiting.discard(peer)
        if not pending.waiting:
            self._complete(request)

    def _complete(self, request: int) -> None:
        pending = self._pending.pop(request)
        pending.done(pending.responses)

    def link_down(self, peer: str) -> None:
        """Stops waiting for responses from `peer`, whose link has closed."""
        for request, pending in list(self._pending.items()):
            if peer in pending.waiting:
                self._stop_waiting_for(request, pending, peer)

    def tick(self) -> None:
        """Completes the requests that have timed out. Call a few times per second."""
        now = Clock.now()
        for request in [request for request, pending in self._pending.items() if pending.deadline <= now]:
            self._complete(request)
