"""One node with three shards, whose round messages a test can observe and drop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from respkv.net.schema import Message
from tests.sim.cluster import Sim
from tests.sim.executions import slow_scripts
from tests.support.wire import Wire

SET_ALL = "for _, key in ipairs(ARGV) do redis.call('INCR', key) end "


class Node:
    """The node's current process. Messages between its shards do not cross the network, so `Sim.hold` misses them.

    Attributes:
        a, b, c: a key of shard 0, 1 and 2.
        messages: the round messages that were sent.
        drops: selects those that are not delivered.
    """

    def __init__(self, sim: Sim) -> None:
        self.sim = sim
        self.core = sim["a"].core
        self.service = self.core.server.cross_shard
        self.stats = self.service.stats
        self.messages: list[Message] = []
        self.drops: Callable[[Message], object] = lambda _message: False
        self.deliver = self.service.receive
        self.service.receive = self._intercept
        self.client = sim.client("a", decode_responses=True)
        self.a, self.b, self.c = map(self.key, range(3))
        slow_scripts(sim)

    def _intercept(self, peer: str, message: Message) -> None:
        self.messages.append(message)
        if not self.drops(message):
            self.deliver(peer, message)

    def key(self, shard: int, prefix: str = "k") -> str:
        return self.sim.keys_of_shard(shard, prefix=prefix)[0]

    def send(self, *commands: str | Sequence[Any]) -> Wire:
        return self.sim.send("a", *commands)

    def is_locked(self, shard: int) -> bool:
        return self.core.handles[shard].state.writer.locks.has_intent

    def wait_for(self, kind: type[Message]) -> Any:
        """Waits until a message of this type has been sent, and returns the first."""
        return self.sim.run_until(lambda: next((each for each in self.messages if type(each) is kind), None), str(kind))

    def wait_settled(self) -> None:
        participants = self.service.participants.values()
        self.sim.run_until(lambda: not any(each.is_active for each in participants), "all rounds are settled")
