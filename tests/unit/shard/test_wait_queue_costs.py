"""A write executes the commands of the blocked clients that it serves, and does no work for those that keep waiting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.keyspace.db import Db
from respkv.shard.protocol.blocking import WAITING, Block, Withdraw
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import Executor
from tests.support.one_leader import Leader, leading, ops

WAITERS = 300
CREATE = "XGROUP CREATE k g $ MKSTREAM"


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path) as leader:
        yield leader


def block(leader: Leader, *lines: str) -> None:
    """Blocks one client per command. The clients are numbered from 0, in arrival order."""
    blocks = [Block("n2", number, number, -1, line.encode().split()).encode() for number, line in enumerate(lines)]
    assert all(reply[0] == WAITING for reply in leader.apply(Ops(blocks)))


def served_by(leader: Leader, *lines: str) -> list[int]:
    """Applies the commands, and returns the numbers of the clients that they served, in order."""
    result = leader.run(ops(*lines))
    leader.commit(result)
    numbers = {id(reply): number for (_, number), reply in (*result.served, *result.served_readers)}
    return [numbers[id(delivery.reply)] for delivery in result.deliveries]


def count_calls(monkeypatch: pytest.MonkeyPatch, *methods: tuple[type, str]) -> Counter[str]:
    calls: Counter[str] = Counter()

    def count(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def counted(*args: Any) -> Any:
            calls[name] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, counted)

    for method in methods:
        count(*method)
    return calls


@pytest.mark.parametrize(
    ("setup", "waiter", "write", "served"),
    [
        ([CREATE], "XREADGROUP GROUP g c{n} COUNT 1 BLOCK 0 STREAMS k >", "XADD k * f v", [0]),
        ([CREATE], "XREADGROUP GROUP g c{n} BLOCK 0 CLAIM 60000 STREAMS k >", "XADD k * f v", [0]),
        ([CREATE], "XREADGROUP GROUP g c{n} BLOCK 0 STREAMS k >", "XGROUP CREATECONSUMER k g other", []),
        ([CREATE], "XREAD BLOCK 0 STREAMS k $", "XGROUP CREATECONSUMER k g other", []),
        ([], "XREAD BLOCK 0 STREAMS k own{n} 9-0 $", "XADD k 1-0 f v", []),
        ([], "BLPOP own{n} k 0", "RPUSH k a b", [0, 1]),
        ([], "BLPOP k 0", "ZADD k 1 a", []),
        ([], "BZPOPMIN k 0", "ZADD k 1 a", [0]),
        ([], "BLMOVE k own{n} LEFT RIGHT 0", "RPUSH k a", [0]),
    ],
)
def test_a_write_does_no_work_for_clients_that_keep_waiting(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, setup: list[str], waiter: str, write: str, served: list[int]
) -> None:
    leader(*setup)
    block(leader, *[waiter.format(n=number) for number in range(WAITERS)])
    calls = count_calls(monkeypatch, (Executor, "run_bounded"), (Db, "type_of"))
    assert served_by(leader, write) == served
    assert calls["run_bounded"] <= len(served) + 2
    assert calls["type_of"] < 30


def test_waiters_with_different_conditions_are_served_in_arrival_order(leader: Leader) -> None:
    leader(CREATE, "XGROUP CREATE k h $")
    g, h = (f"XREADGROUP GROUP {group} c COUNT 1 BLOCK 0 STREAMS k >" for group in "gh")
    block(leader, h, "XREAD BLOCK 0 STREAMS k 1-0", g, "BLPOP none 0", g, "XREAD BLOCK 0 STREAMS k $", h, g)
    assert served_by(leader, "XADD k 1-0 f v") == [0, 2, 5]
    assert served_by(leader, "XADD k 2-0 f v") == [1, 4, 6]
    assert served_by(leader, "XGROUP SETID k g 0") == [7]


def test_a_discarded_run_restores_the_order_of_the_waiters(leader: Leader) -> None:
    leader(CREATE)
    block(leader, *["XREADGROUP GROUP g c BLOCK 0 STREAMS k >"] * 3)
    assert len(leader.run(ops("XADD k * f v", "XADD k * f v")).served) == 2
    assert served_by(leader, *["XADD k * f v"] * 4) == [0, 1, 2]
    assert not leader.machine.wait_queues.of_key


@pytest.mark.parametrize(
    "discarded", [b"XACK k g 1".split(), Withdraw("n2", 0, 0).encode()], ids=["XACK", "withdrawal"]
)
def test_a_discarded_run_restores_the_claim_time(leader: Leader, discarded: list[bytes]) -> None:
    leader(CREATE, "XADD k 1 f v", "XREADGROUP GROUP g dead STREAMS k >")
    block(leader, "XREADGROUP GROUP g c BLOCK 0 CLAIM 1000 STREAMS k >")
    queues, later_ms = leader.machine.wait_queues, leader.machine.db.now_ms + 1000
    leader.run(Ops([discarded]))
    assert not queues.has_idle_entries(later_ms)
    leader.machine.discard_execution()
    assert queues.has_idle_entries(later_ms)


def test_xread_with_a_repeated_key_waits_for_its_lowest_id(leader: Leader) -> None:
    block(leader, "XREAD BLOCK 0 STREAMS k k 9-0 1-0", "XREAD BLOCK 0 STREAMS k k 1-0 9-0")
    assert served_by(leader, "XADD k 2-0 f v") == [0, 1]


def test_a_released_entry_wakes_a_claiming_waiter_queued_after_a_plain_one(leader: Leader) -> None:
    leader(CREATE, "XADD k 1-0 f v", "XREADGROUP GROUP g first STREAMS k >")
    block(leader, "XREADGROUP GROUP g a BLOCK 0 STREAMS k >", "XREADGROUP GROUP g b BLOCK 0 CLAIM 60000 STREAMS k >")
    assert served_by(leader, "XNACK k g FAIL IDS 1 1-0") == [1]


def test_destroying_a_group_fails_all_of_its_waiters_and_no_others(leader: Leader) -> None:
    leader(CREATE, "XGROUP CREATE k h $")
    block(leader, *[f"XREADGROUP GROUP {group} c BLOCK 0 STREAMS k >" for group in "ghgg"])
    assert served_by(leader, "XGROUP DESTROY k g") == [0, 2, 3]
