"""The forwarded reads of unpipelined clients share a batch, but no delay. Node a leads, and d has no replica."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.shard.protocol.messages import READ, READ_DONE
from tests.sim.cluster import Sim


def batches_at(sim, node):
    return {id(entry) for client in sim.world.nodes[node].core.server.clients.values() for entry in client.reply_queue}


@pytest.mark.parametrize("node", "bd")
def test_the_reads_of_one_iteration_share_a_batch_and_skip_the_executor(node):
    with Sim(nodes=4) as sim:
        sim.connect(node).pipeline("SET s 1 EX 999", "HSET h f 2", "SELECT 1", "MSET s 3 t 4")
        wires = [sim.connect(node) for _ in range(4)]
        wires[3].pipeline("SELECT 1")
        responses = sim.hold(READ_DONE)
        with patch.object(sim.replica("a").machine, "read", side_effect=AssertionError):
            for wire, command in zip(wires, ["get s", "HGET h f", "GET none", "MGET s t"], strict=True):
                wire.send(command)
            sim.run(0.01)
        assert len(batches_at(sim, node)) == len(responses.messages) == 1
        responses.release()
        assert [wire.reply() for wire in wires] == [b"1", b"2", None, [b"3", b"4"]]


def test_a_silent_shard_delays_only_its_own_readers():
    with Sim(shards=3) as sim:
        sim.wait_for_leaders("abc")
        silent = sim.hold(READ_DONE, sources="a")
        late, prompt = (sim.send("b", f"STRLEN {sim.keys_of_shard(shard)[0]}") for shard in (0, 2))
        assert prompt.outcome(within_s=0.02) == 0
        assert not late.has_reply
        silent.release()
        assert late.outcome() == 0


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (["SET k v", "GET k"], b"$-1\r\n+OK\r\n$1\r\nv\r\n"),
        (["CLIENT REPLY OFF"], b"$-1\r\n"),
        (["HELLO 3"], b"$-1\r\n%7\r\n"),
        (["QUIT"], b"$-1\r\n+OK\r\n"),
    ],
)
def test_later_commands_of_the_client_do_not_affect_its_read(later, expected):
    with Sim() as sim:
        requests = sim.hold(READ)
        client, other = sim.send("b", "GET k"), sim.send("b", "STRLEN other")
        sim.run(0.01)
        client.send(*later)
        sim.run(0.05)
        requests.release()
        assert other.outcome() == 0
        sim.run(0.01)
        assert client.socket.recv(len(expected)) == expected


def test_a_node_that_becomes_the_leader_answers_the_reads_that_it_had_forwarded():
    with Sim() as sim:
        sim.call("a", "SET k v")
        sim.hold(READ)
        readers = [sim.send("b", "GET k") for _ in range(3)]
        sim.run(0.01)
        sim.transfer(0, "b")
        assert [reader.outcome() for reader in readers] == [b"v"] * 3
        assert not batches_at(sim, "b")


def test_the_reads_of_a_slow_client_are_forwarded_as_soon_as_it_has_caught_up():
    with Sim(nodes=2, replicas=1) as sim:
        sim.call("a", [b"SET", b"k", bytes(2 << 20)])
        client, reads = sim.connect("b"), sim.handle("b").reads
        client.socket.stop_reading()
        client.send(*["GET k"] * 4)
        sim.run(0.5)
        assert reads.waiting
        client.socket.resume_reading()
        sim.run(0.005)
        assert not reads.waiting
