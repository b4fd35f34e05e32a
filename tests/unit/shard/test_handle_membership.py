"""A shard handle whose node gains or loses its replica, or whose shard moves, while requests are in flight."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.cluster.topology import Shard
from respkv.raft.configuration import Configuration
from respkv.replies.reply import Reply
from respkv.shard.protocol.blocking import UNKNOWN, WAITING, Block
from respkv.shard.protocol.messages import APPLIED, FORWARDED, READ_DONE, REFUSED, STEPPED_DOWN
from respkv.shard.protocol.validation import checked_runs
from tests.support.non_replica import Client, NonReplica, outcome
from tests.support.shard import NO_SERVER

NODES = ("a", "b", "c", "d", "x")


class Node(NonReplica):
    """Node x after a membership change. Its replica, if attached, follows node a in term 3."""

    def __init__(self, *replicas: str) -> None:
        super().__init__()
        self.links.add("d")
        self.follow(*replicas)

    def follow(self, *replicas: str) -> None:
        self.handle.leadership.follow(Shard(0, (), replicas), NODES)

    def attach(self, *voters: str) -> Any:
        group: Any = SimpleNamespace(
            leader=False,
            is_apply_paused=False,
            is_halted=False,
            leader_id="a",
            term=3,
            applied=1,
            votes=True,
            lease_until=0.0,
            configuration=Configuration(voters=dict.fromkeys(voters, "")),
            elections=SimpleNamespace(transferred_term=-1),
            follower=SimpleNamespace(is_behind=False, vouched=(0, 0), is_vouched=lambda *_: False),
        )
        machine = MagicMock(applied=1)
        machine.wait_queues.known_from = 1
        self.handle.attachment.attach(group, machine, NO_SERVER, offload=MagicMock(), fatal=MagicMock())
        return group

    @property
    def last(self) -> tuple[str, int]:
        """The receiver and the term of the latest request."""
        peer, message = self.sent[-1]
        return peer, message[3]

    def respond(self, status: int, content: Any, kind: int = FORWARDED) -> None:
        peer, message = self.sent[-1]
        self.handle.inbox.receive(peer, [kind, 0, message[2], status, content])
        self.handle.pump()

    def last_block(self) -> Block:
        (run,) = checked_runs(self.sent[-1][1][4], [], lambda _args: True)
        return Block.decode(run.commands[0])


def test_a_non_voter_that_knows_no_leader_forwards_like_a_node_without_a_replica() -> None:
    node = Node("a", "b", "x")
    group = node.attach("a", "b", "c")
    group.leader_id = None
    first = node.write(b"1")
    node.confirm("a")
    assert (node.last, node.handle.inflight.needs_log) == (("a", 3), False)
    group.leader_id, group.configuration = "a", Configuration(voters=dict.fromkeys("abx", ""))
    node.respond(APPLIED, [1])
    second = node.write(b"2")
    assert (node.last, node.handle.inflight.needs_log) == (("a", 3), True)
    node.respond(APPLIED, [2])
    assert (first.answers, second.answers) == ({0: 1}, {0: 2})


def test_a_replica_that_missed_its_removal_follows_the_next_leader() -> None:
    node = Node("b", "c", "d")
    node.attach("a", "b", "x")
    client = node.write(b"1")
    assert node.last == ("a", 3)
    node.respond(REFUSED, ["d", 4])
    node.confirm("d", 4)
    assert node.last == ("d", 4)
    node.respond(APPLIED, [1])
    assert client.answers == {0: 1}


def test_the_replica_is_needed_until_the_batches_that_rely_on_its_log_are_resolved() -> None:
    node = Node("a", "b", "c")
    node.attach("a", "b", "x")
    first = node.write(b"1")
    node.handle.leadership.retire()
    second = node.write(b"2")
    assert node.handle.inflight.needs_log
    node.respond(APPLIED, [1])
    node.confirm("a")
    assert (node.last, node.handle.inflight.needs_log) == (("a", 3), False)
    node.handle.attachment.detach()
    node.respond(APPLIED, [2])
    assert (first.answers, second.answers, node.handle.pending_bytes) == ({0: 1}, {0: 2}, 0)


def test_a_batch_is_not_retried_if_its_link_breaks_after_the_replica_is_detached() -> None:
    node = Node("a", "b", "c")
    node.attach("a", "b", "x")
    client = node.write(b"1")
    node.handle.attachment.detach()
    node.handle.inbox.link_down("a")
    node.handle.pump()
    assert (outcome(client), len(node.sent)) == ("TIMEOUT", 1)


def test_the_leader_is_found_outside_the_target_although_the_targets_guess_each_other() -> None:
    node = Node("a", "b")
    node.write(b"1")
    node.report("a", ("b", -1))
    node.report("b", ("a", -1))
    assert node.queried == ["a", "b", "c"]


@pytest.mark.parametrize("event", ["stepped down", "left the cluster"])
def test_an_idle_node_stops_using_a_former_leader_before_its_link_closes(event: str) -> None:
    node = Node("d", "c")
    if event == "stepped down":
        node.handle.inbox.receive("a", [STEPPED_DOWN, 0, 9, []])
    else:
        node.handle.leadership.follow(Shard(0, (), ("d", "c")), ("c", "d", "x"))
    node.write(b"1")
    assert node.queried == ["d"]


def test_a_read_only_script_is_retried_after_a_leader_steps_down() -> None:
    node, client = Node("d"), Client()
    node.handle.read(client, 0, [b"EVAL_RO", b"return 7", b"0"])
    node.handle.pump()
    node.handle.inbox.receive("a", [STEPPED_DOWN, 0, 9, []])
    node.run_iteration()
    assert node.last == ("d", -1)
    node.respond(APPLIED, [7], READ_DONE)
    assert client.answers == {0: 7}


def test_a_blocked_client_moves_to_a_leader_that_started_from_a_later_snapshot() -> None:
    node, command = Node("d"), [b"BLPOP", b"queue", b"0"]
    answers: list[Reply] = []
    blocked = node.handle.blocked.block("client", 1, command, answers.append)
    node.handle.pump()
    node.confirm("a")
    node.respond(APPLIED, [[WAITING, 5, *command]])
    node.handle.blocked.register_again()
    node.handle.pump()
    node.respond(REFUSED, ["d", 4])
    node.confirm("d", 4)
    assert node.last_block().known == 5
    node.handle.inbox.receive("a", [STEPPED_DOWN, 0, 90, [blocked.number]])
    node.respond(APPLIED, [UNKNOWN])
    assert (answers, node.last_block().known) == ([], 90)
