"""SCAN: which shards it asks, and how many keys and calls that takes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock, patch

import pytest

from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.keys import SCAN_PART_KEYS
from respkv.server.dispatch.general import GeneralRoute
from tests.sim.cluster import Sim
from tests.sim.slot_moves import STEP_S, begin_slow_handover, stage
from tests.sim.sockets import SimWire

TAGS = {slot_of(b"%d" % number): b"{%d}" % number for number in range(20_000)}


def fill(client: SimWire, keys: list[bytes]) -> list[bytes]:
    client.pipeline(*([b"SET", key, b"v"] for key in keys))
    return sorted(keys)


def numbered(count: int) -> list[bytes]:
    return [b"key:%d" % number for number in range(count)]


def pages(client: SimWire, options: str, cursor: bytes = b"0") -> Iterator[list[bytes]]:
    while True:
        cursor, keys = client(f"SCAN {cursor.decode()} {options}")
        yield keys
        if cursor == b"0":
            return


def joined(found: Any) -> list[bytes]:
    return sorted(key for keys in found for key in keys)


def commands_by_shard(sim: Sim, shards: int) -> list[int]:
    return [sum(sim.handle("a", shard).traffic.local) for shard in range(shards)]


@pytest.mark.parametrize("database", [0, 1])
def test_only_the_owner_of_the_cursor_is_asked_and_returns_count_keys(database: int) -> None:
    with Sim(nodes=1, shards=3) as sim:
        client = sim.connect("a")
        client(f"SELECT {database}")
        stored = fill(client, numbered(600))
        for slot in (0, 3200, 12_000):
            expected = commands_by_shard(sim, 3)
            expected[sim["a"].server.router.shard_of_slot[slot]] += 1
            assert 40 <= len(client(f"SCAN {slot} COUNT 40")[1]) < 45
            assert commands_by_shard(sim, 3) == expected
        found = list(pages(client, "COUNT 40"))
        assert joined(found) == stored
        assert min(map(len, found[:-1])) >= 20


@pytest.mark.parametrize(("shards", "database", "calls_max"), [(3, 0, 7), (12, 1, 20)])
def test_small_and_empty_ranges_take_no_calls_of_their_own(shards: int, database: int, calls_max: int) -> None:
    with Sim(nodes=1, shards=shards) as sim:
        client = sim.connect("a")
        client(f"SELECT {database}")
        assert client("SCAN 0") == [b"0", []]
        stored = fill(client, numbered(8))
        assert [sorted(keys) for keys in pages(client, "COUNT 100")] == [stored]
        stored = fill(client, numbered(120))
        found = list(pages(client, "COUNT 20"))
        assert joined(found) == stored
        assert len(found) <= calls_max
        found = list(pages(client, "MATCH key:1? TYPE string COUNT 20"))
        assert joined(found) == sorted(numbered(20)[10:])


@pytest.mark.parametrize("database", [0, 1])
def test_large_slots_on_both_sides_of_the_end_of_a_range_are_returned_once(database: int) -> None:
    """In database 1, the two slots share a bucket."""
    with Sim(nodes=1, shards=3) as sim:
        client = sim.connect("a")
        client(f"SELECT {database}")
        end = sim["a"].server.router.topology.ranges(2)[0][1] + 1
        slots = max(slot for slot in TAGS if slot < end), min(slot for slot in TAGS if slot >= end)
        assert slots[0] // 16 == slots[1] // 16
        large = [TAGS[slot] + key for slot in slots for key in numbered(SCAN_PART_KEYS + 50)]
        stored = fill(client, large + numbered(20))
        assert joined(pages(client, "COUNT 10")) == stored


def test_a_cursor_may_be_continued_in_a_transaction_or_a_script() -> None:
    script = "return(redis.call('SCAN',ARGV[1],'COUNT',30))"
    with Sim(nodes=1, shards=3) as sim:
        client = sim.connect("a")
        stored, cursor, found = fill(client, numbered(240)), b"0", list[list[bytes]]()
        while cursor != b"0" or not found:
            scan = f"SCAN {cursor.decode()} COUNT 30"
            if len(found) % 3 == 0:
                [[cursor, keys]] = client.pipeline("MULTI", scan, "EXEC")[-1]
            else:
                cursor, keys = client(scan if len(found) % 3 == 1 else f"EVAL {script} 0 {cursor.decode()}")
            found.append(keys)
        assert joined(found) == stored
        assert len(found[0]) >= 30


def test_the_cluster_view_passes_over_the_ranges_of_other_nodes() -> None:
    with Sim(nodes=2, shards=4) as sim:
        stored, found = fill(sim.connect("a"), numbered(200)), list[list[bytes]]()
        for name in "ab":
            own = list(pages(sim.connect(name, cluster_view=True), "COUNT 20"))
            assert min(map(len, own[:-1])) >= 10
            found += own
        assert joined(found) == stored
        assert len(found) <= 13


@pytest.mark.slow
def test_a_call_that_meets_a_handover_ends_with_the_range_of_the_owner() -> None:
    """Node `d` has no replica. The owner, shard 2, takes no part in the handover, which does not wait for its reply."""
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        client = sim.connect("d")
        stored = fill(client, [b"k{g}", TAGS[min(TAGS)]])
        stage(sim, "g", target=0)
        responses = sim.hold(sources=sim.leader(2), targets="d")
        client.send("SCAN 0")
        sim.run(STEP_S)
        begin_slow_handover(sim)
        responses.release()
        cursor, keys = client.reply()
        assert (int(cursor), keys) == (sim["d"].server.router.topology.ranges(2)[0][1] + 1, [TAGS[min(TAGS)]])
        assert joined([keys, *pages(client, "", cursor)]) == stored


@pytest.fixture
def fan_out() -> Iterator[Mock]:
    with patch.object(GeneralRoute, "_fan_out", autospec=True, side_effect=GeneralRoute._fan_out) as method:
        yield method


@pytest.mark.parametrize("database", [0, 1])
def test_the_leader_of_the_only_shard_answers_at_once_and_as_a_follower_does(database: int, fan_out: Mock) -> None:
    with Sim(read_mode="lease") as sim:
        leader, follower = sim.connect("a"), sim.connect("b")
        leader.pipeline("SELECT 2", "SET elsewhere 1")
        for client in (leader, follower):
            client(f"SELECT {database}")
        stored, [before] = fill(leader, numbered(100)), commands_by_shard(sim, 1)
        found = list(pages(leader, "COUNT 30"))
        assert (joined(found), commands_by_shard(sim, 1)) == (stored, [before + len(found)])
        assert str(leader("SCAN nowhere")) == "ERR invalid cursor"
        assert list(pages(follower, "COUNT 30")) == found
        assert not fan_out.called


def test_a_scan_of_the_only_shard_sees_the_writes_before_it_in_its_pipeline() -> None:
    with Sim() as sim:
        assert sim.connect("a").pipeline("SET key 1", "SCAN 0", "DEL key", "SCAN 0")[1::2] == [
            [b"0", [b"key"]],
            [b"0", []],
        ]


@pytest.mark.parametrize("node", ["a", "b"])
def test_a_scan_of_the_only_shard_sees_no_later_write(node: str) -> None:
    with Sim() as sim:
        assert sim.connect(node).pipeline("SCAN 0", "SCAN 0", "SET key 1") == [[b"0", []], [b"0", []], b"OK"]


def test_a_deposed_leader_of_the_only_shard_does_not_answer() -> None:
    with Sim() as sim:
        sim.isolate("a")
        sim.run_until(
            lambda: sim.replica("b").handle.leadership.leads or sim.replica("c").handle.leadership.leads,
            "another node leads",
        )
        assert sim.send("a", "SCAN 0").outcome() == "CLUSTERDOWN"
