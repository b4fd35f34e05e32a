"""A client that disconnects before its blocking pop is answered takes no element, although the pop finds data."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import ACK, APPEND
from tests.sim.cluster import Sim
from tests.sim.sockets import LATENCY_S, SimWire

SYNC_S = 0.02  # the duration of a commit
LIST = ("RPUSH {key} 1 2 3", "LRANGE {key} 0 -1")
SORTED_SET = ("ZADD {key} 1 1 2 2 3 3", "ZRANGE {key} 0 -1")
ELEMENTS = [b"1", b"2", b"3"]

# Each pop, with the commands that fill and read its key.
POPS = {
    "BRPOP {key} 0": LIST,
    "BLPOP {key}:empty {key} 5": LIST,
    "BLMPOP 0 1 {key} LEFT COUNT 2": LIST,
    "BZPOPMIN {key} 0": SORTED_SET,
    "BZPOPMAX {key} 5": SORTED_SET,
    "BZMPOP 0 1 {key} MAX COUNT 2": SORTED_SET,
}

# The packets that the client sends. If none of them fills the key, another client has.
REQUESTS = [
    [["{pop}"]],
    [["{fill}", "{pop}"]],
    [["{fill}"], ["{pop}"]],
    [["SET {key}:other 1"], ["{fill}", "{pop}"]],
    [["GET {key}:other", "{pop}"]],
    [["MULTI", "{fill}", "EXEC", "{pop}"]],
    [["{pop}", "{pop}"]],
    [["{fill}", "{pop}", "PING"]],
    [["{pop}"], ["{pop}"]],
]


def reset(_sim: Sim, client: SimWire) -> None:
    client.socket.close()


def send_fin(sim: Sim, client: SimWire) -> None:
    sim.run(LATENCY_S)  # a real socket reports its end one loop iteration after its data
    client.socket.shutdown(socket.SHUT_WR)


def kill(sim: Sim, client: SimWire) -> None:
    sim.send(client.socket.node.name, f"CLIENT KILL ID {client.socket.protocol.session.id}")


Leave = Callable[[Sim, SimWire], None]
_numbers = itertools.count()


def abandon(sim: Sim, name: str, pop: str, packets: list, leave: Leave, *, delay_s: float, db: int = 0) -> None:
    """Sends the packets, disconnects `delay_s` later, and checks that the key ends up with all its elements."""
    key = f"{{jobs}}{next(_numbers)}"
    fill, read = (command.format(key=key) for command in POPS[pop])
    with sim.connect(name) as other:
        client = sim.connect(name)
        assert client(f"SELECT {db}") == other(f"SELECT {db}") == b"OK"
        if not any("{fill}" in packet for packet in packets):
            other(fill)
        for packet in packets:
            sim.run(SYNC_S / 10)
            other.send("INCR {jobs}count")  # it may share a batch with the packet
            client.send(*(command.format(key=key, fill=fill, pop=pop.format(key=key)) for command in packet))
        sim.run(delay_s)
        leave(sim, client)
        other.outcomes()
        sim.run(10 * SYNC_S)
        assert client.socket.is_closed, (pop, packets, leave)
        assert other(read) == ELEMENTS, (pop, packets, leave)


def slow_down_commits(sim: Sim) -> None:
    for name in sim.running:
        sim.slow_disk(name, SYNC_S)


@pytest.mark.sample(5)
@pytest.mark.parametrize("delay_s", [0, SYNC_S / 2], ids=["at once", "during the commit"])
@pytest.mark.parametrize(
    ("nodes", "shards", "name"),
    [(1, 1, "a"), (1, 3, "a"), (3, 1, "a"), (3, 1, "b"), (4, 1, "d")],
    ids=["one node", "three shards", "leader", "follower", "no replica"],
)
def test_the_element_returns_whatever_precedes_or_follows_the_pop(nodes, shards, name, delay_s):
    with Sim(nodes=nodes, shards=shards) as sim:
        slow_down_commits(sim)
        for packets, leave in itertools.product(REQUESTS, [reset, send_fin, kill] if nodes == shards == 1 else [reset]):
            abandon(sim, name, "BRPOP {key} 0", packets, leave, delay_s=delay_s)
        assert sim.events("undelivered_element") == []


@pytest.mark.parametrize("db", [0, 1])
def test_every_kind_of_pop_is_undone_in_its_database(db):
    with Sim(nodes=1) as sim:
        slow_down_commits(sim)
        for pop, packets in itertools.product(POPS, REQUESTS[:2]):
            abandon(sim, "a", pop, packets, reset, delay_s=SYNC_S / 2, db=db)


@pytest.mark.parametrize("gap_s", [0, 0.02])
@pytest.mark.parametrize("earlier", ["SET {slow} 1", "GET {slow}", "GET {slow}|EXPIRE {jobs} 99", "PUBLISH news m"])
def test_no_element_is_lost_while_an_earlier_command_delays_the_reply(earlier, gap_s):
    with Sim(shards=2) as sim:
        (jobs,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.call("a", f"RPUSH {jobs} 1 2 3")
        sim.connect("b")("SUBSCRIBE news")
        sim["b"].pause(0.3)  # it leads the other shard, and counts the subscribers
        pop = [f"BRPOP {jobs} 0"]
        client = sim.send("a", *earlier.format(slow=slow, jobs=jobs).split("|"), *([] if gap_s else pop))
        if gap_s:
            sim.run(gap_s)
            client.send(*pop)
        assert not client.socket.wait(0.2)
        client.socket.close()
        sim.run(1)
        assert sim.call("a", f"LRANGE {jobs} 0 -1") == ELEMENTS


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("name", ["a", "c"])
def test_no_element_is_lost_while_an_earlier_script_waits_for_its_message_to_arrive(shards, name):
    with Sim(shards=shards) as sim:
        (jobs,) = sim.keys_of_shard(0)
        script = ["EVAL", "redis.call('PUBLISH', 'news', 'm') return redis.call('LLEN', KEYS[1])", 1, jobs]
        sim.connect("b")("SUBSCRIBE news")
        assert sim.connect(name).pipeline(f"RPUSH {jobs} 1 2 3", script) == [3, 3]
        sim["b"].pause(0.3)
        client = sim.send(name, script, f"BRPOP {jobs} 0")
        assert not client.socket.wait(0.2)
        client.socket.close()
        sim.run(1)
        assert sim.call("a", f"LRANGE {jobs} 0 -1") == ELEMENTS


@pytest.mark.parametrize("delay_s", [0, LATENCY_S])
@pytest.mark.parametrize("earlier", [["RPUSH jobs 1"], ["MULTI", "RPUSH jobs 1", "EXEC"]], ids=len)
def test_a_client_that_has_closed_its_side_gets_the_earlier_replies_and_no_element(earlier, delay_s):
    with Sim(nodes=1) as sim:
        slow_down_commits(sim)
        client = sim.send("a", *earlier, "BRPOP jobs 0")
        sim.run(delay_s)
        client.socket.shutdown(socket.SHUT_WR)
        assert client.replies(len(earlier))[-1] in (1, [1])
        sim.run(10 * SYNC_S)
        assert (client.has_reply, client.socket.is_closed, sim.call("a", "LLEN jobs")) == (False, True, 1)


def test_the_element_goes_to_a_client_that_has_blocked_meanwhile():
    with Sim() as sim:
        sim.call("a", "RPUSH jobs only")
        commits = sim.hold_commits()
        leaving = sim.send("b", "BRPOP jobs 0")
        sim.run(0.05)
        waiting = sim.send("c", "BRPOP jobs 0")
        leaving.socket.close()
        sim.run(0.05)
        commits.release()
        assert waiting.reply() == [b"jobs", b"only"]


def test_the_element_returns_if_the_next_leader_commits_the_pop():
    with Sim() as sim:
        sim.call("a", "RPUSH jobs 1 2 3")
        last_index, commits = sim.replica("a").group.log.last_index, sim.hold(ACK, targets="a")
        client = sim.send("b", "BRPOP jobs 0")
        sim.run_until(lambda: sim.replica("c").group.log.last_index > last_index)
        client.socket.close()
        sim.kill("a")
        commits.discard()
        sim.elect("c")
        sim.run(2)
        assert sim.call("c", "LRANGE jobs 0 -1") == ELEMENTS


@pytest.mark.parametrize("through", ["b", "d"], ids=["follower", "no replica"])
def test_an_element_too_large_for_the_log_returns_although_its_pop_commits_after_the_timeout(through):
    with Sim(nodes=4, cluster_timeout_ms=1000, tunables=Tunables(entry_replies_bytes_max=100)) as sim:
        sim.call(through, ["RPUSH", "jobs", bytes(200)])
        entries = sim.hold(APPEND, where=lambda message: message[-1])
        assert sim.send(through, "BLPOP jobs 0").outcome() == "TIMEOUT"
        sim.run(1)
        entries.discard()
        sim.run(5)
        assert sim.call("a", "LRANGE jobs 0 -1") == [bytes(200)]
        assert not sim.events("undelivered_element")
