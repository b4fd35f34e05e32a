"""A WAIT that a commit implies does not separate the writes of a pipeline. Any other does."""

from __future__ import annotations

import pytest

from respkv.raft.messages import ACK
from tests.sim.cluster import Sim


def writes_with(wait, count=4):
    return [command for n in range(count) for command in (f"SET key {n}" if n % 2 else "INCR n", wait)]


@pytest.mark.parametrize("through", "ab")
@pytest.mark.parametrize(
    ("wait", "appendfsync", "entries"),
    [
        ("WAIT 0 0", "always", 1),
        ("wait 1 100", "everysec", 1),
        ("WAITAOF 1 1 0", "always", 1),
        ("WAIT 2 0", "always", 4),
        ("WAITAOF 1 1 0", "everysec", 4),
    ],
)
def test_writes_share_an_entry_if_its_commit_implies_the_wait(through, wait, appendfsync, entries):
    with Sim(appendfsync=appendfsync) as sim, sim.connect(through) as client:
        sim.run(1)
        log, (name, *_, followers, _) = sim.replica("a").group.log, wait.lower().split()
        before = log.last_index
        replies = client.pipeline(*writes_with(wait), "GET key")
        assert (replies[::2], log.last_index - before) == ([1, b"OK", 2, b"OK", b"3"], entries)
        for reply in replies[1::2]:
            local, count = reply if name == "waitaof" else (1, reply)
            assert (local, int(followers) <= count <= 2) == (1, True)
        assert sim.info(through, "commandstats")[f"cmdstat_{name}"].startswith("calls=4,")


def test_each_wait_gets_its_own_reply():
    with Sim() as sim, sim.connect("a") as client:
        sim["c"].pause()
        waits = ["WAIT 1 0", "WAIT 2 50", "WAIT 1 -1", "WAITAOF 2 1 0", "WAIT 1", "WAITAOF 1 1 0"]
        client.send(*(command for wait in waits for command in ("INCR n", wait)), "INCR n")
        outcomes = [client.outcome() for _ in range(13)]
        assert (outcomes[::2], outcomes[1::2]) == ([1, 2, 3, 4, 5, 6, 7], [1, 1, "ERR", "ERR", "ERR", [1, 1]])
        client.pipeline("ACL SETUSER u on >p ~* +@all -wait", "AUTH u p")
        client.send("INCR n", "WAIT 1 0", "INCR n")
        assert [client.outcome() for _ in range(3)] == [8, "NOPERM", 9]


def test_a_server_command_does_not_overtake_the_wait():
    with Sim() as sim:
        commits = sim.hold_commits()
        client = sim.send("a", "SET a 1", "WAIT 1 0", "SET b 1", "CLIENT SETNAME passed")
        sim.run(0.1)
        assert b"passed" not in sim.call("a", "CLIENT LIST")
        commits.release()
        assert client.replies(4)[2:] == [b"OK", b"OK"]


def test_the_wait_remains_a_barrier_between_shards_that_are_not_ordered():
    with Sim(shards=2, ordered_pipelines=False) as sim:
        (fast,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        commits = sim.hold(ACK, targets="b")
        client = sim.send("a", f"SET {slow} 1", f"SET {fast} 1", "WAIT 1 0", f"SET {fast} 2")
        sim.run(0.1)
        assert sim.call("a", f"GET {fast}") == b"1"
        commits.release()
        assert client.replies(4)[3] == b"OK"


@pytest.mark.parametrize(("timeout_ms", "outcome"), [(100, 0), (0, "CLUSTERDOWN")])
def test_without_a_majority_the_client_learns_that_its_writes_have_failed(timeout_ms, outcome):
    with Sim() as sim:
        sim.isolate("a")
        client = sim.send("a", *writes_with(f"WAIT 1 {timeout_ms}", 2))
        sim.run(10)
        outcomes = [client.outcome() for _ in range(4)]
        assert (outcomes[::2], outcomes[1::2]) == (["TIMEOUT"] * 2, [outcome] * 2)
