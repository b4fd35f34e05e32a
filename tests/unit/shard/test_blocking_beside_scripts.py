"""Forwarded blocking commands whose client gives up or leaves while a script keeps their shard busy."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.cluster.topology import Shard
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.shard.pipeline.batching.batcher import Batcher
from respkv.shard.pipeline.blocking.blocked import BlockedClients
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.blocking import WAITING
from respkv.shard.state.local import LocalState
from tests.support.clock import stopped_clock

BRPOP = [b"BRPOP", b"jobs", b"1"]
BUSY = RespError("BUSY Redis is busy running a script.")


@pytest.fixture(autouse=True)
def immediate_loop(monkeypatch):
    monkeypatch.setattr("asyncio.get_running_loop", lambda: Mock(call_soon=lambda callback: callback()))


class Follower(Batcher):
    """Collects the commands that a follower would forward for one client, which already waits."""

    def __init__(self) -> None:
        super().__init__(stopped_clock(), DEFAULT_TUNABLES)
        self.replies: list[object] = []
        leadership = LeaderHint(Shard(0, (), ("n1",)), "n2", stopped_clock())
        state = LocalState(on_change=lambda: None, on_slot_epoch=lambda: None)
        self.blocked = BlockedClients(leadership, "n2", self, state, send=lambda *_: True, restore=self._restore)
        self.client = self.blocked.block(None, 0, BRPOP, self.replies.append)
        self.seal().applied([[WAITING, 1, *BRPOP]])

    def _restore(self, command: list[bytes]) -> None:
        self.blocked.push_back(command)


def test_a_client_gets_an_element_pushed_by_a_busy_script_before_its_timeout() -> None:
    follower = Follower()
    client = follower.client
    follower.blocked.give_up(client, None)
    follower.seal().fail(BUSY)
    follower.blocked.complete(client.number, [b"jobs", b"job"])
    follower.seal().applied([[[b"jobs", b"job"]]])
    assert follower.replies == [[b"jobs", b"job"]]
    assert not follower.callers


@pytest.mark.parametrize(("error", "retries"), [(BUSY, True), (errors.cluster_down(), True), (errors.timeout(), False)])
def test_restoring_an_element_is_retried_only_if_it_was_not_applied(error: RespError, retries: bool) -> None:
    follower = Follower()
    follower.blocked.leave(follower.client)
    follower.seal().applied([[[b"jobs", b"job"]]])
    follower.seal().fail(error)
    follower.blocked.submit_restores()
    resent = follower.seal().runs[0].commands if follower.callers else []
    assert resent == [[b"RPUSH", b"jobs", b"job"]] * retries
