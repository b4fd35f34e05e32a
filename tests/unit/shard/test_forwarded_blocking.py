"""Forwarded blocking commands that a leader with a full disk refuses, or that are sent again to a new leader."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.cluster.topology import Shard
from respkv.commands.core.table import Growth
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, RespError
from respkv.shard.pipeline.batching.admission import reduce
from respkv.shard.pipeline.batching.batcher import Batcher
from respkv.shard.pipeline.blocking.blocked import BlockedClients
from respkv.shard.pipeline.callers import Caller
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.blocking import BLOCK_OP, WAITING, WITHDRAW_OP
from respkv.shard.protocol.operations import growth_of
from respkv.shard.protocol.runs import AS_OP, Ops, sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.local import LocalState
from tests.support.clock import stopped_clock
from tests.support.one_leader import leading

FULL = errors.misconf("no room")
BRPOP = [b"BRPOP", b"jobs", b"1"]
EVAL = [b"EVAL", b"return 1", b"0"]


@pytest.fixture(autouse=True)
def immediate_loop(monkeypatch):
    monkeypatch.setattr("asyncio.get_running_loop", lambda: Mock(call_soon=lambda callback: callback()))


class Follower(Batcher):
    """Collects the commands that a follower would forward."""

    def __init__(self) -> None:
        super().__init__(stopped_clock(), DEFAULT_TUNABLES)
        self.replies: list[Any] = []
        leadership = LeaderHint(Shard(0, (), ("n1",)), "n2", stopped_clock())
        state = LocalState(on_change=lambda: None, on_slot_epoch=lambda: None)
        self.blocked = BlockedClients(leadership, "n2", self, state, send=lambda *_: True, restore=self._restore)

    def _restore(self, command: list[bytes]) -> None:
        self.blocked.push_back(command)


def test_a_blocking_command_that_is_refused_gets_the_error_and_the_rest_of_its_batch_runs() -> None:
    follower = Follower()
    follower.blocked.block(None, 0, BRPOP, follower.replies.append)
    follower.seal().fail(FULL)
    follower.write(Caller(), 0, EVAL)  # joins the withdrawal of the blocking command
    batch = follower.seal()
    reduce(batch, FULL)
    batch.applied([None] * len(batch.sinks))
    assert follower.replies == [FULL]
    assert not follower.blocked


def test_a_pop_that_stays_in_the_batch_delivers_its_element_although_a_set_was_refused() -> None:
    follower = Follower()
    follower.blocked.block(None, 0, BRPOP, follower.replies.append)
    follower.write(Caller(), 0, [b"INCR", b"counter"])
    batch = follower.seal()
    assert reduce(batch, FULL)
    batch.applied([[b"jobs", b"job"]])
    assert follower.replies == [[b"jobs", b"job"]]


def test_a_waiting_client_times_out_with_nil_while_the_disk_is_full() -> None:
    follower = Follower()
    client = follower.blocked.block(None, 0, BRPOP, follower.replies.append)
    follower.seal().applied([[WAITING, 1, *BRPOP]])
    follower.blocked.give_up(client, NULL_ARRAY)
    follower.write(Caller(), 0, [b"DEL", b"key"])
    batch = follower.seal()
    assert reduce(batch, FULL)
    batch.applied([None])
    assert follower.replies == [NULL_ARRAY]


@pytest.mark.parametrize("error", [FULL, RespError("OOM command not allowed when used memory > 'maxmemory'.")])
def test_an_element_popped_for_a_disconnected_client_is_restored_once_writes_are_admitted(error: RespError) -> None:
    follower = Follower()
    client = follower.blocked.block(None, 0, BRPOP, follower.replies.append)
    follower.seal().applied([[WAITING, 1, *BRPOP]])
    follower.blocked.leave(client)
    follower.seal().applied([[[b"jobs", b"job"]]])
    for _ in range(3):
        follower.seal().fail(error)
        assert not follower.callers  # no busy loop
        follower.blocked.submit_restores()
    batch = follower.seal()
    assert batch.runs == [Ops([[b"RPUSH", b"jobs", b"job"]])]
    batch.applied([1])
    follower.blocked.submit_restores()
    assert not follower.callers


def test_a_stopping_node_waits_for_a_push_and_logs_it_if_it_has_no_outcome() -> None:
    follower = Follower()
    follower.blocked.push_back(sent_by(2, b"", [b"RPUSH", b"jobs", b"job"]))
    assert follower.blocked
    follower.seal().fail(FULL)
    assert follower.blocked
    with capture_logs() as logs:
        follower.blocked.undelivered.log_pending()
    assert [(log["event"], log["database"], log["keys"]) for log in logs] == [("undelivered_element", 2, ["jobs"])]
    follower.blocked.submit_restores()
    follower.seal().applied([1])
    assert not follower.blocked


@pytest.mark.parametrize("error", [errors.wrong_type(), errors.timeout("the reply was lost when a link broke")])
def test_a_push_that_must_not_be_repeated_is_logged(error: RespError) -> None:
    follower = Follower()
    follower.blocked.push_back([b"RPUSH", b"jobs", b"job"])
    with capture_logs() as logs:
        follower.seal().fail(error)
    follower.blocked.submit_restores()
    assert [(log["event"], log["reason"]) for log in logs] == [("undelivered_element", error.text)]
    assert not follower.blocked


@pytest.mark.parametrize(
    ("args", "growth"),
    [
        ([WITHDRAW_OP, b"n2", b"1", b"1"], Growth.NONE),
        ([BLOCK_OP, b"n2", b"1", b"0", b"-1", b"XREAD", b"BLOCK", b"0", b"STREAMS", b"s", b"$"], Growth.NONE),
        ([BLOCK_OP, b"n2", b"1", b"0", b"-1", *sent_by(1, b"", [b"BRPOPLPUSH", b"a", b"b", b"0"])], Growth.ADDS),
        ([AS_OP, b"alice", *exec_args([], [EVAL, [b"SET", b"k", b"v"]])], Growth.ADDS),
    ],
)
def test_a_wrapped_command_has_the_growth_of_the_command_inside(args: list[bytes], growth: Growth) -> None:
    assert growth_of(args) is growth


def test_xread_keeps_waiting_at_a_new_leader_although_its_key_has_another_type(tmp_path: Path) -> None:
    xread = [b"XREAD", b"BLOCK", b"0", b"STREAMS", b"key", b"0-0"]
    with leading(tmp_path) as leader:
        leader("SET key string")
        assert leader.apply(Ops([[BLOCK_OP, b"n2", b"1", b"0", b"0", *xread]])) == [[WAITING, 1, *xread]]
