"""The wait queues of blocked clients, across the leaders of a shard."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.shard.protocol.blocking import BLOCK_OP, UNKNOWN, WAITING, WITHDRAW_OP
from respkv.shard.protocol.entry import encode_replies
from respkv.shard.protocol.runs import Ops
from respkv.shard.state import wait_queues
from tests.support.one_leader import Leader, leading

PUSH = [b"RPUSH", b"k", b"a"]


def block(number: int, known: int = -1) -> list[bytes]:
    return [BLOCK_OP, b"n2", b"%d" % number, b"5", b"%d" % known, b"BLPOP", b"k", b"0"]


def withdraw(number: int, known: int) -> list[bytes]:
    return [WITHDRAW_OP, b"n2", b"%d" % number, b"%d" % known]


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path) as leader:
        leader("SET other 1")
        yield leader


def run(leader: Leader, *commands: list[bytes]) -> list[Any]:
    """Applies one entry, and records the clients that it served as `respkv.shard.pipeline.blocking.blocked` does."""
    result = leader.run(Ops(list(commands)))
    replies = leader.commit(result)
    for name, reply in result.served:
        leader.machine.wait_queues.note(leader.machine.applied, name, encode_replies([reply]))
    return replies


def test_a_waiter_is_served_once_however_often_it_is_registered(leader: Leader) -> None:
    assert run(leader, block(1)) == [[WAITING, 1, b"BLPOP", b"k", b"0"]]
    assert run(leader, block(1, 1)) == [[WAITING, 2, b"BLPOP", b"k", b"0"]]
    assert run(leader, PUSH, PUSH) == [1, 1]
    assert run(leader, block(1, 2), withdraw(1, 2), [b"LLEN", b"k"]) == [[b"k", b"a"], [[b"k", b"a"]], 1]


def test_old_replies_are_dropped_but_their_clients_are_not_served_again(leader: Leader) -> None:
    reply = [b"k", bytes(1_000_000)]
    encoded = encode_replies([reply])
    for number in range(1, 101):
        leader.machine.wait_queues.note(1, ("n2", number), encoded)
    _, oldest, newest, length = run(leader, PUSH, block(1, 0), block(100, 0), [b"LLEN", b"k"])
    assert (oldest, newest, length) == (UNKNOWN, reply, 1)


def test_a_discarded_run_leaves_the_queues_unchanged(leader: Leader) -> None:
    run(leader, block(1))
    leader.run(Ops([block(2), withdraw(2, 0), withdraw(1, 1), PUSH]))
    assert run(leader, PUSH, PUSH) == [1, 1]
    assert run(leader, withdraw(1, 1), withdraw(2, 1)) == [[[b"k", b"a"]], None]


def test_a_waiter_gets_one_element_however_many_runs_were_discarded(leader: Leader) -> None:
    run(leader, block(1))
    leader.run(Ops([PUSH]))
    leader.run(Ops([[b"INCR", b"other"]]))
    assert run(leader, PUSH, PUSH, PUSH, [b"LLEN", b"k"]) == [1, 1, 2, 2]


def test_a_discarded_run_does_not_bring_back_the_waiter_of_a_lost_node(leader: Leader) -> None:
    run(leader, block(1))
    leader.run(Ops([PUSH]))
    assert leader.machine.wait_queues.lose("n2")
    assert run(leader, PUSH, [b"LLEN", b"k"]) == [1, 1]


def test_a_leader_does_not_serve_a_client_that_another_may_have_served(leader: Leader) -> None:
    run(leader, block(1))
    run(leader, PUSH)
    leader.restart()
    assert run(leader, PUSH, block(1, 2), withdraw(1, 2)) == [1, UNKNOWN, UNKNOWN]
    assert run(leader, block(2, 3)) == [[b"k", b"a"]]


def test_a_leader_knows_how_far_back_its_history_reaches(leader: Leader) -> None:
    for number in (1, 2):
        run(leader, block(number))
        run(leader, PUSH)
    for number in range(wait_queues._SERVED_MAX - 1):  # displaces client 1
        leader.machine.wait_queues.note(leader.machine.applied, ("n3", number), b"")
    assert run(leader, PUSH, block(1, 2), block(2, 4)) == [1, UNKNOWN, [b"k", b"a"]]


def test_a_waiter_stays_queued_while_the_key_has_another_type(leader: Leader) -> None:
    run(leader, [b"SET", b"k", b"text"])
    assert run(leader, block(1, 2))[0][0] == WAITING
    assert run(leader, [b"DEL", b"k"], PUSH, [b"EXISTS", b"k"]) == [1, 1, 0]
