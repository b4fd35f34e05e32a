"""A cursor returns all rows of its aggregation, or an error."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.constants.tunables import Tunables
from respkv.replies.reply_limit import ALLOWANCE_BYTES
from respkv.server.clients.reply_memory import ReplyMemory
from tests.sim.cluster import Sim

OPEN = "FT.AGGREGATE idx * SORTBY 1 @n MAX 100 WITHCURSOR COUNT 2"
ROWS = [[b"n", b"%d" % number] for number in range(6)]


def fill(sim: Sim) -> Sim:
    writes = [f"HSET doc:{number} n {number}" for number in range(6)]
    sim.connect("a").pipeline("FT.CREATE idx PREFIX 1 doc: SCHEMA n NUMERIC", *writes)
    return sim


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, tunables=Tunables(cursors_bytes_max=5000)) as sim:
        yield fill(sim)


def test_pages_end_with_a_short_one(sim: Sim) -> None:
    wire = sim.connect("a")
    page, cursor = wire(OPEN)
    assert page == [6, *ROWS[:2]]
    read = f"FT.CURSOR READ idx {cursor}"
    replies = sim.connect("a").pipeline(f"{read} COUNT 1", read, "MULTI", f"{read} COUNT 2", "EXEC", read, read)
    assert replies[:2] == [[[1, ROWS[2]], cursor], [[1, ROWS[3]], cursor]]
    assert replies[4:6] == [[[[2, *ROWS[4:]], cursor]], [[0], 0]]
    assert "Cursor not found" in str(replies[6])
    assert wire(f"{OPEN} COUNT 7") == [[6, *ROWS], 0]
    assert wire("FT.AGGREGATE idx * LOAD 1 withcursor LIMIT 0 1") == [6, []]


def test_a_page_has_the_protocol_of_its_reader(sim: Sim) -> None:
    wire, cursor = sim.connect("a"), sim.connect("a")(OPEN)[1]
    wire("HELLO 3")
    page, _ = wire(f"FT.CURSOR READ idx {cursor} COUNT 1")
    assert page[b"results"] == [{b"extra_attributes": {b"n": b"2"}, b"values": []}]


def test_deletion_and_idle_time_free_the_memory(sim: Sim) -> None:
    wire = sim.connect("a")
    first, second = wire(OPEN)[1], wire(f"{OPEN} MAXIDLE 1000")[1]
    assert "would exceed 5000 bytes" in str(wire(OPEN))
    info = wire("FT.INFO idx")
    assert info[info.index(b"cursor_stats") + 1][1::2] == [2, 2, 128, 2]
    assert wire(f"FT.CURSOR DEL idx {first}") == b"OK"
    assert "Cursor does not exist" in str(wire(f"FT.CURSOR DEL idx {first}"))
    for _ in range(2):
        sim.run(0.7)
        assert wire(f"FT.CURSOR READ idx {second} COUNT 1")[1] == second
    sim.run(1.1)
    assert "Cursor not found" in str(wire(f"FT.CURSOR READ idx {second}"))
    assert all(wire(OPEN)[1] for _ in range(2))


def test_each_read_needs_the_owner_its_permission_and_the_index(sim: Sim) -> None:
    admin, owner = sim.connect("a"), sim.connect("a")
    admin("ACL SETUSER app on nopass %R~doc:* +@search")
    owner("AUTH app any")
    read = f"FT.CURSOR READ idx {owner(OPEN)[1]}"
    assert "Cursor not found" in str(admin(read))
    admin("ACL SETUSER app resetkeys")
    assert "NOPERM" in str(owner(read))
    admin("ACL SETUSER app allkeys")
    assert owner(read)[0] == [2, *ROWS[2:4]]
    admin("FT.ALTER idx SCHEMA ADD t TAG")
    assert owner(f"{read} COUNT 1")[0] == [1, ROWS[4]]
    admin("FT.DROPINDEX idx")
    assert "The index was dropped" in str(owner(read))


def test_a_cursor_does_not_pass_to_a_new_index_of_the_same_name(sim: Sim) -> None:
    wire = sim.connect("a")
    cursor, _ = wire(OPEN)[1], wire(OPEN)
    wire("FLUSHALL")
    fill(sim)
    assert "The index was dropped" in str(wire(f"FT.CURSOR READ idx {cursor}"))
    assert all(wire(OPEN)[1] for _ in range(2))


def test_transactions_and_scripts_cannot_open_a_cursor(sim: Sim) -> None:
    wire = sim.connect("a")
    replies = [wire.pipeline("MULTI", OPEN, other, "EXEC")[-1][0] for other in ("GET a", "DEL a")]
    replies.append(wire(["EVAL", "return redis.call(unpack(ARGV))", 0, *OPEN.split()]))
    assert all("in a transaction or script" in str(reply) for reply in replies)


@pytest.mark.slow
def test_a_migration_a_failover_and_an_abandoned_read_lose_no_rows() -> None:
    with Sim(nodes=3, shards=2) as sim:
        wire = fill(sim).connect("c", cluster_view=True)
        read = f"FT.CURSOR READ idx {wire(OPEN)[1]}"
        assert "Cursor not found" in str(sim.connect("b")(read))
        sim.operate("ADD-SHARD 2")
        assert wire(read)[0] == [2, *ROWS[2:4]]
        sim.kill(sim.leader(0))
        abandoned = sim.send("c", read)
        sim.run(0.01)
        assert "being read by another connection" in str(wire(read))
        abandoned.socket.close()
        sim.run(10)
        assert wire(f"{read} COUNT 5") == [[2, *ROWS[4:]], 0]


@pytest.mark.slow
@pytest.mark.parametrize("steps", ["LOAD 1 @n", "GROUPBY 1 @n"])
def test_a_cursor_holds_more_rows_than_a_reply(sim: Sim, steps: str) -> None:
    wire, script = sim.connect("a"), "for n = 6, 10099 do redis.call('HSET', 'doc:' .. n, 'n', n) end"
    wire(["EVAL", script, 0])
    assert "10000 rows" in str(wire(f"FT.AGGREGATE idx * {steps}"))
    assert len(wire(f"FT.AGGREGATE idx * {steps} WITHCURSOR COUNT 20000")[0]) == 1 + 10100


def test_no_page_is_lost_while_the_node_has_too_many_undelivered_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    with Sim(nodes=1) as sim:
        wire = fill(sim).connect("a")
        wire.pipeline(*(f"HSET doc:{number} text {'x' * ALLOWANCE_BYTES}" for number in range(3)))
        _, cursor = wire("FT.AGGREGATE idx * LOAD 2 @n @text WITHCURSOR COUNT 1")
        monkeypatch.setattr(ReplyMemory, "make_room", lambda *_: False)
        page, _ = wire(f"FT.CURSOR READ idx {cursor}")
        assert page[1][:2] == ROWS[1]
