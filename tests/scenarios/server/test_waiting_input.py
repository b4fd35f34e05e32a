"""A paused connection is still read, within a limit on memory, and a client that has left overwrites nothing."""

import pytest

from respkv.constants.tunables import Tunables
from respkv.server.clients.flow_control import READ_AHEAD_BYTES
from respkv.server.limits import client_limits
from respkv.server.limits.read_ahead import STALLED_S
from tests.sim.cluster import Sim

VALUE = "v" * (100 << 10)
LIMIT_BYTES = 8 << 20
SMALL = Tunables(input_memory_bytes=LIMIT_BYTES)


def write_blocked(sim, node="a"):
    """Returns a client that leaves a reply unread."""
    sim.call(node, "SETRANGE big 1200000 x")
    client = sim.connect(node)
    client.socket.stop_reading()
    client.send("GET big")
    sim.run_until(lambda: client.socket.protocol.is_write_blocked)
    return client


def send_singly(client, command, count):
    for _ in range(count):
        client.send(command)


def unparsed_bytes(client):
    return client.socket.protocol.flow.unparsed_bytes


@pytest.mark.parametrize(("shards", "node"), [(1, "a"), (3, "c")])
def test_writes_run_behind_an_unread_reply_until_one_that_returns_data(shards, node):
    with Sim(shards=shards) as sim:
        client, keys = write_blocked(sim, node), [sim.keys_of_shard(shard)[0] for shard in range(shards)]
        client.send(*(f"RPUSH {key} 1" for key in keys * 3), f"LPOP {keys[0]}", f"RPUSH {keys[0]} 2")
        sim.run(0.5)
        assert [sim.call("b", f"LLEN {key}") for key in keys] == [3] * shards
        client.socket.resume_reading()
        assert client.outcomes()[-2:] == [b"1", 3]


@pytest.mark.parametrize("half_closes", [False, True])
def test_a_client_may_send_its_whole_pipeline_before_it_reads(half_closes):
    with Sim() as sim:
        client = write_blocked(sim)
        send_singly(client, f"ECHO {VALUE}", 30)
        if half_closes:
            client.socket.shutdown(0)
        sim.run_until(lambda: unparsed_bytes(client) > 27 * len(VALUE))
        client.socket.resume_reading()
        assert client.outcomes()[1:] == [VALUE.encode()] * 30
        sim.run(0.1)
        assert client.socket.is_closed == half_closes


@pytest.mark.parametrize("count", [1, 4])
def test_clients_that_never_read_are_disconnected_at_the_nodes_limit(count):
    with Sim(nodes=1, tunables=SMALL) as sim:
        clients = [write_blocked(sim) for _ in range(count)]
        for client in clients:
            send_singly(client, f"ECHO {VALUE}", 100)
        for _ in range(int(2 * STALLED_S / 0.1)):
            assert sum(map(unparsed_bytes, clients)) < LIMIT_BYTES
            sim.run(0.1)
        assert all(client.socket.is_closed for client in clients)
        assert len(sim.events("client_evicted")) == count


def test_the_limit_follows_the_nodes_memory(monkeypatch):
    monkeypatch.setattr(client_limits, "usable_bytes", lambda: 4 * LIMIT_BYTES)
    with Sim(nodes=1) as sim:
        client = write_blocked(sim)
        send_singly(client, f"ECHO {VALUE}", 100)
        sim.run_until("client_evicted", 2 * STALLED_S)


def test_a_slow_reader_is_slowed_and_not_disconnected():
    with Sim(nodes=1, tunables=SMALL) as sim:
        client = write_blocked(sim)
        send_singly(client, f"ECHO {VALUE}", 100)
        for _ in range(4):
            sim.run(STALLED_S / 2)
            client.socket.read_some(1000)
            assert unparsed_bytes(client) < LIMIT_BYTES
        client.socket.resume_reading()
        assert client.outcomes()[1:] == [VALUE.encode()] * 100


def test_a_bulk_loader_is_slowed_and_not_disconnected():
    with Sim(tunables=SMALL, cluster_timeout_ms=60_000) as sim:
        client = sim.send("a", "WAIT 0 0")
        sim.slow_disk("b", STALLED_S + 1)
        sim.slow_disk("c", STALLED_S + 1)
        send_singly(client, f"SET key {VALUE}", 100)
        sim.run(STALLED_S + 0.5)
        assert READ_AHEAD_BYTES < unparsed_bytes(client) < LIMIT_BYTES * 2 // 3
        sim.repair_disk("b")
        sim.repair_disk("c")
        assert client.outcomes()[1:] == [b"OK"] * 100


def test_a_client_that_has_not_logged_in_gets_no_larger_allowance():
    with Sim(nodes=1) as sim:
        sim.call("a", "CONFIG SET requirepass secret")
        client = sim.connect("a")
        client.socket.stop_reading()
        for _ in range(40):
            client.socket.sendall(b"GET x\r\n" * 5000)
        sim.run(1)
        assert client.socket.protocol.is_write_blocked
        assert unparsed_bytes(client) < 2 * READ_AHEAD_BYTES


def behind_a_stalled_write(sim, padding):
    """Returns the hold on commits, and a client whose write of `order` waits, before `padding` further commands."""
    commits, old = sim.hold_commits(), sim.connect("a")
    for command in ("SET other 1", "UNSUBSCRIBE", "SET order pending"):
        old.send(command)
        sim.run(0.01)
    send_singly(old, f"SET padding {VALUE}", padding)
    return commits, old


@pytest.mark.parametrize("retries_after_s", [0.001, 0.25])
@pytest.mark.parametrize("padding", [0, 2, 4, 30])
def test_a_close_behind_any_amount_of_input_overwrites_nothing(padding, retries_after_s):
    with Sim() as sim:
        commits, old = behind_a_stalled_write(sim, padding)
        old.socket.close_quietly()
        sim.run(retries_after_s)
        new = sim.send("a", "SET order paid")
        sim.run(0.3 - retries_after_s)
        commits.release()
        assert new.outcome() == b"OK"
        sim.run(0.5)
        assert sim.call("a", "GET order") == b"paid"
        assert sim.info("a")["connected_clients"] == "2"


def test_a_client_that_half_closes_behind_much_input_gets_all_replies():
    with Sim() as sim:
        commits, client = behind_a_stalled_write(sim, 30)
        client.socket.shutdown(0)
        sim.run(0.3)
        commits.release()
        assert client.outcomes()[2:] == [b"OK"] * 31


def test_a_client_without_replies_loses_nothing_behind_much_input():
    with Sim() as sim:
        commits, client = sim.hold_commits(), sim.send("a", "CLIENT REPLY OFF")
        send_singly(client, f"RPUSH jobs {VALUE}", 30)
        client.socket.close_quietly()
        sim.run(0.3)
        later = sim.send("a", "RPUSH jobs last")
        commits.release()
        assert later.outcome() == 31


def test_a_stall_does_not_stop_a_client_whose_few_replies_are_unread():
    with Sim() as sim:
        client = sim.connect("a")
        client.socket.stop_reading()
        client.send("PING")
        commits = sim.hold_commits()
        send_singly(client, f"RPUSH jobs {VALUE}", 30)
        sim.run(0.3)
        commits.release()
        sim.run(0.5)
        assert sim.call("a", "LLEN jobs") == 30


def test_a_client_that_closes_without_reading_a_large_reply_loses_no_write():
    with Sim() as sim:
        client = write_blocked(sim)
        client.send("GET big", "SET done 1")
        client.socket.close()
        sim.run(0.1)
        assert sim.call("a", "GET done") == b"1"
