"""A shard handle on a node without a replica, whose peers the test plays."""

from __future__ import annotations

from typing import Any

from respkv.cluster.topology import Shard
from respkv.replies.reply import RespError
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol.messages import FORWARD, OUTCOME_QUERY, READ, Hint, Outcome, OutcomeReport
from tests.support.clock import ManualTime
from tests.support.shard import lone_handle


class Client(Caller):
    """A caller that records its replies. With `behind`, it shares the connection of that earlier caller."""

    def __init__(self, behind: Client | None = None) -> None:
        super().__init__(size=10)
        self.answers: dict[int, Any] = {}
        self.ended = 0
        self._client = behind or self

    @property
    def client(self) -> Client:
        return self._client

    def put(self, token: int, value: Any) -> None:
        assert token not in self.answers
        self.answers[token] = value

    def fail(self, ok: bytes, error: RespError) -> None:
        """Does nothing, because this caller has no plain SETs."""

    def done(self) -> None:
        assert not self.ended
        self.ended += 1


def outcome(client: Client) -> str:
    """Returns "applied" or the error code of the client's command."""
    assert client.ended
    return client.answers[0].text.split()[0] if isinstance(client.answers[0], RespError) else "applied"


class NonReplica:
    """A handle without a Raft group, which records the receivers of its outcome queries, and its requests."""

    def __init__(self) -> None:
        self.time = ManualTime()
        self.sent: list[tuple[str, Any]] = []
        self.queried: list[str] = []
        self.links = {"a", "b", "c"}
        self.woken = 0
        self.handle = lone_handle(
            Shard(0, (), ("a", "b", "c")),
            "x",
            send=self._send,
            wake=self._wake,
            is_connected=lambda peer: peer in self.links,
            clock=self.time.clock,
        )

    def _send(self, peer: str, message: Any) -> bool:
        if peer not in self.links:
            return False
        if message[0] == OUTCOME_QUERY:
            self.queried.append(peer)
        elif message[0] in (FORWARD, READ):
            self.sent.append((peer, message))
        return True

    def _wake(self) -> None:
        self.woken += 1

    def write(self, name: bytes) -> Client:
        client = Client()
        self.handle.write(client, 0, [b"ADD", name])
        self.handle.pump()
        return client

    def report(self, peer: str, leader: Hint, *batches: Outcome) -> None:
        """Responds to an outcome query of the handle as `peer`, which takes `leader` for the leader."""
        assert peer in self.queried
        self.handle.inbox.receive(peer, OutcomeReport(0, leader, 1, -1, list(batches), []).wire())
        self.handle.pump()

    def confirm(self, peer: str, term: int = 3) -> None:
        """Responds as the leader to the handle's last query, which must have gone to `peer`."""
        assert self.queried[-1] == peer
        self.report(peer, (peer, term))

    def run_iteration(self, seconds: float = 0.1) -> None:
        self.time.advance(seconds)
        self.handle.tick()
        self.handle.pump()
