"""A handler that is a generator keeps its place among its client's commands, and never sees half of a handover."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.replies.reply import Reply
from respkv.server.commands import debug
from respkv.server.dispatch.multi_step import MultiStepCall, Steps
from tests.sim.cluster import Sim

KEYS = 60


def count_twice(call: MultiStepCall) -> Steps[Reply]:
    """DEBUG TWICE seconds: returns the sizes of all shards before and after a pause."""
    parts = [(shard, [b"DBSIZE"]) for shard in call.router.ownership.owning]
    before = yield from call.ask(parts)
    yield call.sleep(float(call.args[2]))
    return [before, (yield from call.ask(parts))]


@pytest.fixture
def sim(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sim]:
    monkeypatch.setitem(debug._SUBCOMMANDS, b"TWICE", ((3,), count_twice))
    with Sim(nodes=3, shards=2) as sim:
        sim.call("a", f"DEBUG POPULATE {KEYS}")
        yield sim


def test_it_follows_the_clients_earlier_writes_and_precedes_its_later_ones(sim: Sim) -> None:
    replies = sim.connect("a").pipeline("SET first 1", "DEBUG TWICE 1", "SET second 1", "SELECT 1", "DEBUG TWICE 0")
    assert list(map(sum, replies[1])) == [KEYS + 1, KEYS + 1]
    assert replies[4] == [[0, 0], [0, 0]]


def test_a_transaction_waits_for_it(sim: Sim) -> None:
    [*_, (_, counts, echo), _] = sim.connect("c").pipeline(
        "MULTI", "SET first 1", "DEBUG TWICE 1", "ECHO end", "EXEC", "SET second 1"
    )
    assert (list(map(sum, counts)), echo) == ([KEYS + 1, KEYS + 1], b"end")


def test_its_error_is_counted_inside_and_outside_of_a_transaction(sim: Sim) -> None:
    sim.connect("a").pipeline("DEBUG POPULATE x", "MULTI", "DEBUG POPULATE x", "EXEC")
    assert sim.info("a")["errorstat_ERR"] == "count=2"


@pytest.mark.slow
def test_it_starts_again_after_slots_have_moved(sim: Sim) -> None:
    wire = sim.send("c", "DEBUG TWICE 15")
    sim.operate("ADD-SHARD 2")
    before, after = wire.reply()
    assert (len(before), sum(before), after) == (3, KEYS, before)


def test_a_bug_in_a_later_step_fails_only_that_command(sim: Sim) -> None:
    sim.expects_internal_errors = True
    failure, size = sim.connect("c").pipeline("DEBUG TWICE never", "DBSIZE")
    assert ("internal error" in str(failure), size) == (True, KEYS)


@pytest.mark.parametrize("node", ["a", "b", "c"])
def test_the_only_shard_counts_and_picks_keys_without_steps(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with Sim(nodes=3, shards=1) as sim:
        sha = sim.call("a", "SCRIPT LOAD return").decode()
        monkeypatch.delattr(MultiStepCall, "of")
        queries = "DBSIZE", "RANDOMKEY"
        replies = sim.connect(node).pipeline(
            *queries, "SET key 1", *queries, f"SCRIPT EXISTS {sha} other", "SELECT 1", *queries
        )
        assert replies == [0, None, b"OK", 1, b"key", [1, 0], b"OK", 0, None]
