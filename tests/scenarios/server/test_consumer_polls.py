"""A stream consumer that polls is not idle, although its polls write nothing."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim

READ = "XREADGROUP GROUP group worker"
POLLS = [
    READ + " STREAMS {0} >",
    READ + " STREAMS {0} 0",
    READ + " BLOCK 50 STREAMS {0} >",
    READ + " BLOCK 50 STREAMS {0} {1} > >",
    "XCLAIM {0} group worker 0 1-1",
    "XAUTOCLAIM {0} group worker 0 0",
]
IDLE_SCRIPT = "return redis.call('XINFO', 'CONSUMERS', KEYS[1], 'group')[1][6]"


def create_groups(client, *keys: str) -> None:
    for key in keys:
        client.pipeline(f"XGROUP CREATE {key} group $ MKSTREAM", f"XGROUP CREATECONSUMER {key} group worker")


def fields(reply: list) -> dict:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def consumer(client, key: str) -> dict:
    return fields(client(f"XINFO CONSUMERS {key} group")[0])


def seen_ms(client, key: str) -> int:
    [group] = fields(client(f"XINFO STREAM {key} FULL"))[b"groups"]
    return fields(fields(group)[b"consumers"][0])[b"seen-time"]


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("poll", POLLS)
def test_a_poll_that_finds_nothing_resets_the_idle_time_without_a_log_entry(poll):
    with Sim(shards=2) as sim, sim.connect("c") as client:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client("SELECT 1")
        create_groups(client, key, other)
        created_ms = seen_ms(client, key)
        sim.run(2)
        logs = [sim.replica(sim.leader(shard), shard).group.log for shard in (0, 1)]
        before = [log.last_index for log in logs]
        client(poll.format(key, other))
        assert [log.last_index for log in logs] == before
        assert consumer(client, key)[b"idle"] < 500
        assert consumer(client, key)[b"inactive"] == -1
        assert client(["EVAL", IDLE_SCRIPT, 1, key]) < 500
        assert seen_ms(client, key) >= created_ms + 2000


def test_a_poll_counts_only_for_its_own_consumer():
    with Sim(nodes=1) as sim, sim.connect("a") as client:
        create_groups(client, "events", "other")
        client("SELECT 1")
        create_groups(client, "events")
        sim.run(2)
        client.pipeline(f"{READ} STREAMS events >", "SELECT 0", "XGROUP CREATECONSUMER events group worker")
        client.pipeline(f"{READ} STREAMS other >", "XREADGROUP GROUP group worker2 STREAMS events >")
        assert consumer(client, "events")[b"idle"] >= 2000


@pytest.mark.parametrize("claim", ["XCLAIM events group new 0 1-1", "XAUTOCLAIM events group new 0 0"])
def test_a_claim_that_finds_nothing_creates_its_consumer(claim):
    with Sim(nodes=1) as sim, sim.connect("a") as client:
        client.pipeline("XGROUP CREATE events group $ MKSTREAM", claim)
        assert consumer(client, "events")[b"name"] == b"new"


def test_a_new_leader_counts_a_blocked_consumer_as_polling():
    with Sim() as sim, sim.connect("b") as client:
        create_groups(client, "events")
        sim.run(5)
        sim.send("c", f"{READ} BLOCK 0 STREAMS events >")
        sim.run(0.1)
        sim.kill("a")
        sim.run_until(lambda: sim.leader() != "a")
        sim.run(0.5)
        assert consumer(client, "events")[b"idle"] < 1000
