"""Counts the followers that have acknowledged a shard's log, for WAIT and WAITAOF.

Only a leader knows its followers' progress, so a node sends an `AcksRequest` to the leader of each shard that it does
not lead. A request that gets no response within `acks_timeout_s` counts as zero followers, and is retried.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from respkv.constants.tunables import Tunables
from respkv.net.schema import Count, Message
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.messages import Hint

ACKS_REQUEST: Final = 30
ACKS_RESPONSE: Final = 31
ACKS_NOT_LEADER: Final = 32

POLL_S = 0.01

Progress = tuple[int, int]
"""A log index and the number of followers that have acknowledged it."""


class AcksRequest(Message, tag=ACKS_REQUEST):
    """Asks a shard's leader how many followers have acknowledged `index`. Index 0 means the leader's last entry."""

    request: Count
    index: Count


class AcksResponse(Message, tag=ACKS_RESPONSE):
    """The number of followers that have stored `index` as durably as `appendfsync` requires."""

    request: Count
    index: Count
    followers: Count


class AcksNotLeader(Message, tag=ACKS_NOT_LEADER):
    """The response of a node that does not lead the shard, with the (leader, term) that it knows of, if any."""

    request: Count
    leader: Hint


class Acks(Service):
    """Sends and serves one node's queries about follower progress. `waiting` counts the waiting clients."""

    messages = (AcksRequest, AcksResponse, AcksNotLeader)

    def __init__(self, handles: Sequence[ShardHandle], messenger: Messenger, tunables: Tunables) -> None:
        self.waiting = 0
        self._timeout_s = tunables.acks_timeout_s
        self._node = messenger.node
        self._handles = handles
        self._send = messenger.send
        self._requests = itertools.count(1)
        self._pending: dict[int, asyncio.Future[Progress | None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.is_stopping = False

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a client's wait as a task, and counts it in `waiting`."""
        self.waiting += 1
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self.waiting -= 1

    def stop(self) -> None:
        """Makes every wait return at its next poll, because the node is stopping."""
        self.is_stopping = True

    async def followers(
        self,
        shards: Sequence[int],
        required: int,
        should_stop: Callable[[], bool],
        is_removed: Callable[[int], bool] = lambda _shard: False,
    ) -> int:
        """Returns the minimum, over `shards`, of the number of followers that have the leader's current log.

        Returns as soon as that number reaches `required`, or earlier if `should_stop()` is true or the node is
        stopping. A shard stops counting once `is_removed` is true for it.
        """
        index = dict.fromkeys(shards, 0)
        acked = dict.fromkeys(shards, 0)
        while True:
            shards = [shard for shard in shards if not is_removed(shard)]
            lagging = [shard for shard in shards if not index[shard] or acked[shard] < required]
            answers = await asyncio.gather(*(self.query(shard, index[shard]) for shard in lagging))
            for shard, (known, count) in zip(lagging, answers, strict=True):
                index[shard], acked[shard] = known, count
            least = min((acked[shard] for shard in shards), default=0)
            if least >= required or self.is_stopping or should_stop():
                return least
            await asyncio.sleep(POLL_S)

    async def query(self, shard: int, index: int) -> Progress:
        """Returns (index, number of followers that have it), with 0 followers if the leader cannot be queried."""
        handle = self._handles[shard]
        leader = handle.leadership.leader()
        if leader is None:
            return index, 0
        if leader[0] == self._node:
            return self._count(shard, index) or (index, 0)
        request = next(self._requests)
        if not self._send(leader[0], AcksRequest(shard, request, index)):
            handle.leadership.no_leader_at(leader[0])
            return index, 0
        answer = self._pending[request] = asyncio.get_running_loop().create_future()
        try:
            return await asyncio.wait_for(answer, self._timeout_s) or (index, 0)
        except TimeoutError:
            handle.leadership.no_leader_at(leader[0])
            return index, 0
        finally:
            del self._pending[request]

    def _count(self, shard: int, index: int) -> Progress | None:
        """Returns (index, number of followers that have it), or None if this node does not lead the shard."""
        group = self._handles[shard].leadership.group
        if group is None or not group.readable:
            return None
        last = group.log.last_index
        index = min(index or last, last)
        return index, sum(last - lag >= index for lag in group.lag().values())

    def receive(self, peer: str, message: AcksRequest | AcksResponse | AcksNotLeader) -> None:
        if isinstance(message, AcksRequest):
            self._send(peer, self._response_to(message))
            return
        pending = self._pending.get(message.request)
        if pending is None or pending.done():
            return
        if isinstance(message, AcksNotLeader):
            self._handles[message.shard].leadership.refused(peer, message.leader)
            pending.set_result(None)
        else:
            pending.set_result((message.index, message.followers))

    def _response_to(self, message: AcksRequest) -> AcksResponse | AcksNotLeader:
        progress = self._count(message.shard, message.index)
        if progress is None:
            return AcksNotLeader(message.shard, message.request, self._handles[message.shard].leadership.leader())
        return AcksResponse(message.shard, message.request, *progress)
