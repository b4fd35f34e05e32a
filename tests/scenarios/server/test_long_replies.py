"""A pipeline of writes and large reads runs at its client's pace, so its replies may exceed the limit in total."""

import pytest
from msgspec.structs import replace

from respkv.constants.tunables import Tunables
from respkv.replies import reply_limit
from respkv.server.clients import batches
from tests.sim.cluster import Sim

pytestmark = pytest.mark.slow

VALUE = b"v" * 200_000
STEP_BYTES = 400_000
LIMIT_BYTES = 6 << 20
UNITS = 100
SMALL = Tunables(entry_replies_bytes_max=STEP_BYTES, reply_part_bytes_max=STEP_BYTES)
SCRIPT = "redis.call('INCR', KEYS[1]) return redis.call('GET', KEYS[2])"

# The commands of unit `n`, which leave the counter `c` at `n` and return the value of `k`, and their replies.
KINDS = {
    "INCR": lambda c, k, n: ([f"INCR {c}", f"GET {k}"], [n, VALUE]),
    "SET": lambda c, k, n: ([f"SET {c} {n}", f"GET {k}", f"GET {c}"], [b"OK", VALUE, b"%d" % n]),
    "option of SET": lambda c, k, n: ([f"INCR {c}", f"SET {k} new NX GET"], [n, VALUE]),
    "transaction": lambda c, k, n: (
        ["MULTI", f"INCR {c}", f"GET {k}", "EXEC"],
        [b"OK", b"QUEUED", b"QUEUED", [n, VALUE]],
    ),
    "script": lambda c, k, n: ([["EVAL", SCRIPT, 2, c, k]], [VALUE]),
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(reply_limit, "CLIENT_BYTES_MAX", LIMIT_BYTES)
    for module in (reply_limit, batches):
        monkeypatch.setattr(module, "BACKLOG_BYTES", STEP_BYTES)


def send_unread(sim, node, kind, shards):
    """Returns a client whose pipeline has stopped part of the way, its counter, and the replies that it is owed."""
    counter, key = sim.keys_of_shard(shards[0], 2)[0], sim.keys_of_shard(shards[1], 2)[1]
    sim.call("a", ["SET", key, VALUE])
    units = [KINDS[kind](counter, key, number) for number in range(1, UNITS + 1)]
    client = sim.connect(node)
    client.socket.stop_reading()
    client.send(*(command for commands, _ in units for command in commands))
    sim.run(1)
    assert 0 < int(sim.call("c", f"GET {counter}")) * len(VALUE) < LIMIT_BYTES
    return client, counter, [reply for _, replies in units for reply in replies]


def assert_completes(sim, client, counter, expected):
    client.socket.resume_reading()
    replies = client.outcomes()
    assert [str(got)[:60] for got, wanted in zip(replies, expected, strict=True) if got != wanted] == []
    assert sim.call("c", f"GET {counter}") == b"%d" % UNITS


@pytest.mark.sample(4)
@pytest.mark.parametrize("node", "abd")
@pytest.mark.parametrize("kind", KINDS)
def test_a_pipeline_waits_for_its_reader_and_then_gets_every_reply(kind, node):
    with Sim(nodes=4, tunables=SMALL) as sim:
        assert_completes(sim, *send_unread(sim, node, kind, (0, 0)))


@pytest.mark.sample(3)
@pytest.mark.parametrize("shards", [(0, 1), (1, 2), (2, 0)])
@pytest.mark.parametrize("kind", KINDS)
def test_so_does_one_across_shards(kind, shards):
    with Sim(shards=3, tunables=SMALL) as sim:
        assert_completes(sim, *send_unread(sim, "b", kind, shards))


@pytest.mark.parametrize("node", "ab")
def test_a_waiting_pipeline_outlasts_its_timeout_and_a_change_of_leader(node):
    with Sim(tunables=SMALL) as sim:
        waiting = send_unread(sim, node, "SET", (0, 0))
        sim.run(5)
        sim.transfer(0, "c")
        assert_completes(sim, *waiting)


@pytest.mark.parametrize("node", "ab")
def test_a_pipeline_may_begin_with_the_large_value_that_it_reads(node):
    with Sim(tunables=replace(SMALL, large_value_bytes=len(VALUE) // 2)) as sim:
        client = sim.send(node, ["SET", "key", VALUE], *["INCR counter", "GET key"] * UNITS)
        replies = client.outcomes()
        assert replies[1::2] == list(range(1, UNITS + 1))
        assert replies[2::2].count(VALUE) == UNITS


@pytest.mark.parametrize("node", "ab")
def test_a_pipeline_may_end_with_a_large_value(node):
    with Sim(tunables=replace(SMALL, large_value_bytes=len(VALUE) + 1)) as sim:
        sim.call("a", ["SET", "key", VALUE])
        replies = sim.send(node, *["INCR counter", "GET key"] * UNITS, ["SET", "last", VALUE * 2]).outcomes()
        assert (replies.count(VALUE), replies[-1]) == (UNITS, b"OK")
