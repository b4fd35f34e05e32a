"""The queries of a read-only transaction delay no write, and the transaction stays atomic."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from respkv.server.dispatch.index_query import IndexQuery
from tests.scenarios.search.support import CREATE, RED, add_red, found, indexes_of, red, slow_down_queries
from tests.sim.cluster import Sim

pytestmark = pytest.mark.slow

KEYS = sorted(f"doc:{{a}}{number}" for number in range(20))  # of shard 0
TAGS = "FT.TAGVALS docs color"


@pytest.fixture(params=[1, 3])
def sim(request: pytest.FixtureRequest) -> Iterator[Sim]:
    with Sim(shards=request.param) as sim:
        sim.connect("a").pipeline(CREATE, "FT.ALIASADD live docs")
        assert add_red(sim, len(KEYS), "doc:{a}") == red(sim) == KEYS
        yield sim


def is_pinned(sim: Sim) -> bool:
    return any(each.pin is not None and each.pin.is_ready for each in indexes_of(sim, "a").started)


@pytest.mark.parametrize("others", [[], ["GET other"], ["PING"]])
def test_other_clients_write_meanwhile(sim: Sim, others: list[str]) -> None:
    slow_down_queries(sim.replica("a"))
    wire = sim.send("b", "MULTI", *others, RED, "EXEC", f"DEL {KEYS[1]}")
    sim.run_until(lambda: is_pinned(sim))
    assert (sim.connect("c").pipeline("INCR other", f"DEL {KEYS[0]}"), is_pinned(sim)) == ([1, 1], True)
    *_, replies, deleted = wire.replies(len(others) + 4)
    assert (found(replies.pop()), deleted) == (KEYS, 1)
    assert replies == [{"GET other": None, "PING": b"PONG"}[each] for each in others]


def disturbed(sim: Sim, monkeypatch, commands: list[str], change: Callable[[], object], times: int = 1) -> Any:
    """Returns the reply to a transaction. `change` precedes the query in each of its first attempts."""
    held, run_at = [], IndexQuery.run_at

    def held_run_at(query: IndexQuery, versions: Any) -> Any:
        if len(held) < times:
            yield held.append
        return (yield from run_at(query, versions))

    monkeypatch.setattr(IndexQuery, "run_at", held_run_at)
    wire = sim.send("b", "MULTI", *commands, "EXEC")
    for attempt in range(times):
        sim.run_until(lambda attempt=attempt: len(held) > attempt)
        change()
        sim.act("b", held[attempt])
    return wire.replies(len(commands) + 2)[-1]


@pytest.mark.parametrize("times", [1, 3])
def test_it_sees_one_state_although_documents_change(sim: Sim, monkeypatch, times: int) -> None:
    keys = iter(KEYS)
    commands = [RED, "EXISTS " + " ".join(KEYS)]
    page, count = disturbed(sim, monkeypatch, commands, lambda: sim.call("c", ["DEL", next(keys)]), times)
    assert (found(page), count) == (KEYS[times:], len(KEYS) - times)


def test_it_sees_one_state_although_a_document_expires(sim: Sim, monkeypatch) -> None:
    sim.connect("a").pipeline("DEBUG SET-ACTIVE-EXPIRE 0", f"PEXPIRE {KEYS[0]} 500")
    page, count = disturbed(sim, monkeypatch, [RED, f"EXISTS {KEYS[0]}"], lambda: sim.run(0.6))
    assert (found(page), count) == (KEYS[1:], 0)


def test_it_sees_one_state_although_an_alias_is_deleted(sim: Sim, monkeypatch) -> None:
    commands = ["FT.TAGVALS live color", "FT.ALIASLIST docs"]
    tags, aliases = disturbed(sim, monkeypatch, commands, lambda: sim.call("c", "FT.ALIASDEL live"))
    assert (isinstance(tags, list), aliases) == (False, [])


def test_it_covers_a_shard_that_is_added(sim: Sim, monkeypatch) -> None:
    keys, shard = sorted(KEYS + add_red(sim, 30)), len(sim.leaders)
    [page] = disturbed(sim, monkeypatch, [RED], lambda: sim.operate(f"ADD-SHARD {shard}"))
    assert found(page) == keys


def test_it_checks_watched_keys(sim: Sim) -> None:
    wire = sim.connect("b")
    assert wire.pipeline("WATCH other", "MULTI", TAGS, "EXEC")[-1] == [[b"red"]]
    wire("WATCH other")
    sim.call("c", "INCR other")
    assert wire.pipeline("MULTI", TAGS, "EXEC")[-1] is None


def test_it_follows_the_clients_writes_and_protocol(sim: Sim) -> None:
    wire = sim.connect("b")
    assert wire.pipeline("HSET doc:x color blue", "MULTI", TAGS, "EXEC")[-1] == [[b"blue", b"red"]]
    wire.pipeline("MULTI", TAGS, "HELLO 3", TAGS)
    reply, tags = wire.raw("EXEC"), b"2\r\n$4\r\nblue\r\n$3\r\nred\r\n"
    assert (reply.startswith(b"*3\r\n*" + tags), reply.endswith(b"~" + tags)) == (True, True)
