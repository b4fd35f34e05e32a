"""A slow query delays no other client, and returns one state of each shard."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.search import pin
from tests.scenarios.search.support import (
    CREATE,
    RED,
    SMALL_STEPS,
    add_red,
    found,
    indexes_of,
    red,
    slow_down_queries,
    stall_indexing,
)
from tests.sim.cluster import Sim
from tests.sim.slot_moves import begin_move, finish_move
from tests.sim.sockets import SimWire

SLOW = "FT.SEARCH docs * RETURN 1 color LIMIT 0 100 TIMEOUT 0"
KEYS = sorted(f"doc:{{a}}{number}" for number in range(20))  # of shard 0
FIRST, LAST = KEYS[0], KEYS[-1]
ALL_RED = dict.fromkeys(KEYS, "red")


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(shards=3, tunables=replace(DEFAULT_TUNABLES, page_items_max=4)) as sim:
        sim.call("a", CREATE)
        assert add_red(sim, len(KEYS), "doc:{a}") == red(sim) == KEYS
        slow_down_queries(sim.replica("a"))
        yield sim


def colors(reply: Any) -> dict[str, str]:
    assert isinstance(reply, list), reply
    return {key.decode(): fields[1].decode() for key, fields in zip(reply[1::2], reply[2::2], strict=True)}


def is_pinned(sim: Sim) -> bool:
    return any(each.pin is not None and each.pin.is_ready for each in indexes_of(sim, "a").started)


def begin(sim: Sim, *commands: str, through: str = "b") -> SimWire:
    """Sends commands, by default a slow query, and waits until that runs in the background."""
    wire = sim.send(through, *(commands or [SLOW]))
    sim.run_until(lambda: is_pinned(sim))
    return wire


@pytest.mark.slow
@pytest.mark.parametrize("through", "ab")
def test_other_clients_read_and_write_meanwhile(sim: Sim, through: str) -> None:
    slow, other = begin(sim, through=through), sim.connect(through)
    assert other.pipeline(f"HSET {FIRST} color blue", f"DEL {LAST}", "HSET doc:{a}new color red") == [0, 1, 1]
    assert (other(f"HGET {FIRST} color"), is_pinned(sim)) == (b"blue", True)
    later = sim.send(through, RED)
    assert colors(slow.reply()) == ALL_RED
    assert found(later.reply()) == [*KEYS[1:-1], "doc:{a}new"]


@pytest.mark.slow
def test_it_returns_the_earlier_content_of_a_changed_json_document(sim: Sim) -> None:
    wire, text = sim.connect("c"), json.dumps({"color": "red", "filler": "x" * 5000})
    wire.pipeline("FT.DROPINDEX docs DD", "FT.CREATE docs ON JSON SCHEMA $.color AS color TAG")
    assert wire.pipeline(*(["JSON.SET", key, "$", text] for key in KEYS)) == [b"OK"] * len(KEYS)
    assert red(sim) == KEYS
    slow = begin(sim)
    assert [wire(f'JSON.SET {LAST} $.color "{color}"') for color in ("blue", "green")] == [b"OK"] * 2
    assert colors(slow.reply()) == ALL_RED


@pytest.mark.slow
def test_it_keeps_its_place_in_a_pipeline(sim: Sim) -> None:
    slow = begin(sim, f"HSET {FIRST} color blue", SLOW, f"HSET {LAST} color blue")
    assert (slow.reply(), colors(slow.reply()), slow.reply()) == (0, ALL_RED | {FIRST: "blue"}, 0)


@pytest.mark.slow
def test_it_omits_what_had_expired_when_it_was_sent(sim: Sim) -> None:
    commands = ["DEBUG SET-ACTIVE-EXPIRE 0", f"PEXPIRE {FIRST} 100", f"PEXPIRE {LAST} 100000"]
    assert sim.connect("a").pipeline(*commands) == [b"OK", 1, 1]
    sim.run(0.2)
    slow = begin(sim)
    assert sim.call("a", f"PEXPIRE {LAST} 1") == 1
    assert colors(slow.reply()) == dict.fromkeys(KEYS[1:], "red")


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [True, False])
def test_it_starts_again_only_if_a_changed_hash_is_too_large_to_keep(sim: Sim, monkeypatch, is_kept: bool) -> None:
    monkeypatch.setattr(pin, "KEPT_HASH_BYTES_MAX", 10_000 if is_kept else 10)
    sim.call("a", ["HSET", LAST, *range(100)])
    slow = begin(sim)
    with monkeypatch.context() as paused:  # a write while the query reads the large hash always restarts it
        paused.setattr(sim.replica("a").machine.slow_queries, "advance", lambda **_: None)
        assert sim.connect("c").pipeline(f"HSET {FIRST} color blue", f"HSET {LAST} color blue") == [0, 0]
    if not is_kept:
        (query,) = sim.replica("a").machine.slow_queries._queries.values()
        sim.run_until(lambda: query.pins_lost and is_pinned(sim))
        assert (sim.call("c", f"HSET {KEYS[1]} color blue"), is_pinned(sim)) == (0, True)
    assert colors(slow.reply()) == (ALL_RED if is_kept else ALL_RED | {FIRST: "blue", LAST: "blue"})


@pytest.mark.slow
def test_it_fails_with_the_cause_if_it_keeps_losing_its_pin(sim: Sim, monkeypatch) -> None:
    monkeypatch.setattr(pin, "KEPT_BYTES_MAX", 0)
    slow = begin(sim)
    while sim.replica("a").machine.slow_queries:
        assert sim.call("c", f"HINCRBY {LAST} size 1") > 0
    assert str(slow.reply()).startswith("TRYAGAIN the query was interrupted repeatedly")


@pytest.mark.slow
def test_it_catches_up_only_with_the_writes_before_it(sim: Sim) -> None:
    stall_indexing(sim, "a")
    wire, (indexer,) = sim.connect("c"), indexes_of(sim, "a").started
    wire.pipeline(*(f"HSET {key} color green" for key in KEYS))
    slow = sim.send("b", SLOW.replace("*", "@color:{green}"))
    sim.run_until(lambda: indexer.pin is not None)
    assert wire.pipeline(f"DEL {LAST}", *(f"HSET {key} color blue" for key in KEYS[:-1])) == [1] + [0] * 19
    assert not indexer.pin.is_ready
    while indexer.pin is not None:
        assert wire(f"HSET doc:{{a}}new{sim.world.now} color green") == 1
    assert colors(slow.reply()) == dict.fromkeys(KEYS, "green")


@pytest.mark.slow
def test_it_starts_again_if_a_transaction_needs_the_index(sim: Sim) -> None:
    slow, (indexer,) = begin(sim), indexes_of(sim, "a").started
    first_pin = indexer.pin
    assert found(sim.connect("c").pipeline("MULTI", f"HSET {FIRST} color blue", RED, "EXEC")[-1][1]) == KEYS[1:]
    assert (first_pin.is_lost, indexer.pin in (None, first_pin)) == (True, False)
    assert colors(slow.reply()) in (ALL_RED, ALL_RED | {FIRST: "blue"})  # it may start before the commit


@pytest.mark.slow
@pytest.mark.parametrize("command", ["FLUSHALL", "FT.DROPINDEX docs"])
def test_it_fails_if_its_index_is_dropped(sim: Sim, command: str) -> None:
    slow = begin(sim)
    assert sim.call("c", command) == b"OK"
    assert "no such index" in str(slow.reply()).lower()
    assert not sim.events("index_failed")


def test_it_outlasts_a_failover(sim: Sim) -> None:
    slow = begin(sim)
    sim.kill("a")
    assert colors(slow.reply()) == ALL_RED


@pytest.mark.slow
def test_it_outlasts_a_handover(sim: Sim) -> None:
    begin_move(sim, "{a}", target=1)
    sim.run(2)
    slow = begin(sim)
    finish_move(sim)
    assert colors(slow.reply()) == ALL_RED


@pytest.mark.slow
def test_it_fails_at_its_time_limit_and_returns_nothing(sim: Sim) -> None:
    add_red(sim, 80, "doc:{a}more")
    assert "Timeout limit was reached after 100 ms" in str(sim.call("b", "FT.SEARCH docs * LIMIT 0 300 TIMEOUT 100"))
    assert "Timeout limit was reached after 2000 ms" in str(sim.call("b", "FT.SEARCH docs * LIMIT 0 300"))
    assert sim.call("b", "FT.SEARCH docs * LIMIT 0 300 TIMEOUT 0")[0] == 100
    assert b"FT.SEARCH" in sim.call("b", "SLOWLOG GET 1")[0][3]
    assert not [entry for entry in sim.call("a", "SLOWLOG GET -1") if entry[3][0].startswith(b"\0")]


@pytest.mark.slow
def test_it_is_abandoned_when_its_client_disconnects(sim: Sim) -> None:
    add_red(sim, 1000, "doc:{a}more")
    sim.run(1)
    begin(sim, "FT.SEARCH docs * LIMIT 0 1000 TIMEOUT 0").socket.close()
    sim.run(6)
    assert not is_pinned(sim)
    assert not sim.replica("a").machine.slow_queries


@pytest.mark.slow
def test_the_prefixes_are_checked_in_the_background_too(sim: Sim) -> None:
    sim.call("a", "ACL SETUSER alice on >secret +@all ~doc:*")
    sim.wait_caught_up()
    first, second = begin(sim), sim.send("b", "AUTH alice secret", SLOW)
    sim.run_until(lambda: len(sim.replica("a").machine.slow_queries) == 2)
    sim.call("a", "ACL SETUSER alice resetkeys")
    assert colors(first.reply()) == ALL_RED
    assert "NOPERM" in str(second.replies(2)[1])


@pytest.mark.slow
def test_a_lost_pin_does_not_make_background_indexing_skip_a_key(sim: Sim) -> None:
    sim.connect("c").pipeline("FT.DROPINDEX docs DD", "FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG text TEXT")
    sim.run(1)
    resume, text = stall_indexing(sim, "a"), " ".join(f"word{number}" for number in range(5000))
    for key in (FIRST, LAST):
        sim.call("c", ["HSET", key, "color", "red", "text", text])
    indexes, slow = indexes_of(sim, "a"), sim.send("b", SLOW)
    (indexer,) = indexes.started
    sim.run_until(lambda: indexer.pin is not None)  # it is suspended within the text of one key
    indexes.suspender.now = sim.replica("a").machine.suspender.now  # as the background work will be within the other
    indexes.on_slots_changed()
    resume()
    assert colors(slow.reply()) == {FIRST: "red", LAST: "red"}


@pytest.mark.slow
def test_it_leaves_no_background_work_when_its_replica_stops(sim: Sim) -> None:
    begin(sim).socket.close()
    assert sim.call("c", f"HSET {FIRST} color blue") == 0
    sim.act("a", sim.replica("a").indexing.stop)  # as before the storage engine is closed
    assert sim.replica("a").indexing._task is None


@pytest.mark.slow
def test_writes_to_any_number_of_keys_do_not_wait_for_it() -> None:
    with Sim(tunables=SMALL_STEPS) as sim:
        sim.call("a", CREATE)
        keys, wire = add_red(sim, 60), sim.connect("a")
        assert red(sim) == keys
        slow_down_queries(sim.replica("a"))
        slow = begin(sim)
        for start in range(30, 60, 5):
            assert wire.pipeline(*(f"HSET {key} color blue" for key in keys[start : start + 5])) == [0] * 5
        assert is_pinned(sim)
        assert colors(slow.reply()) == dict.fromkeys(keys, "red")
        assert red(sim) == keys[:30]


def test_it_ends_with_an_error_when_its_user_is_deleted(sim: Sim) -> None:
    sim.call("a", "ACL SETUSER alice on >secret +@all ~doc:*")
    sim.wait_caught_up()
    slow = begin(sim, "AUTH alice secret", SLOW)
    assert sim.call("a", "ACL DELUSER alice") == 1
    assert "the connection was closed before the query ended" in str(slow.replies(2)[1])


@pytest.mark.slow
def test_a_repeated_query_replaces_its_earlier_attempt_on_other_shards() -> None:
    with Sim(shards=3) as sim:
        sim.call("a", CREATE)
        keys = add_red(sim, 100, "doc:{a}")
        assert red(sim) == keys
        slow_down_queries(sim.replica("a"))
        begin_move(sim, "{g}", target=2)
        slow, queries = begin(sim), sim.replica("a").machine.slow_queries
        (earlier,) = queries._queries.values()
        sim.world.delays_handover = False
        sim.run_until(lambda: any(each is not earlier for each in queries._queries.values()))
        assert (len(queries), earlier.is_done) == (1, False)
        assert colors(slow.reply()) == dict.fromkeys(keys, "red")
        assert not earlier.is_done
