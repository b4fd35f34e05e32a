"""The cross-shard MGETs of several clients share their requests, but not their conflicts, delays and errors."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.server.dispatch.cross_shard import read_groups
from respkv.shard.overload.costs import signature_of
from respkv.shard.protocol.cross_shard import STAMPED_OP
from respkv.shard.protocol.messages import READ, parse
from tests.scenarios.safety.cross_shard import STEP_S, X0, X1, X2, Y1, begin, commit_without_telling_b, three_shards
from tests.sim import cold
from tests.sim.mutations import finds

pytestmark = pytest.mark.slow

ZEROS = [b"0", b"0"]


@pytest.fixture
def never_late(monkeypatch):
    monkeypatch.setattr(read_groups, "LATE_S_MIN", 60)


def send_group(sim, *commands, node="d", clients=None):
    """Sends each command from its own client, after one that keeps the first from being executed alone."""
    clients = clients or [sim.connect(node) for _ in commands]
    sim.send(node, f"MGET {X0} {X2}")
    for client, command in zip(clients, commands, strict=True):
        client.send(command)
    return clients


def in_database(sim, database, count):
    clients = [sim.connect("d") for _ in range(count)]
    assert all(client(f"SELECT {database}") == b"OK" for client in clients)
    return clients


def replies(clients):
    return [client.reply() for client in clients]


def reads_in(requests):
    return [args for request in requests for args in parse(request).commands if args[0] == STAMPED_OP]


def lookups(sim, node):
    stats = sim.info(node, "stats")
    return int(stats["keyspace_hits"]), int(stats["keyspace_misses"])


def test_clients_share_cheap_reads_and_each_lookup_counts_once():
    count = read_groups.READERS_MAX + 10
    with three_shards() as sim:
        requests = sim.record(READ, sources="d", targets="b")
        clients = send_group(sim, *[f"MGET {Y1} {X2} {X1} {X1}"] * count)
        assert replies(clients) == [[None, b"0", b"0", b"0"]] * count
        assert 0 < len(reads_in(requests)) < count / 8
        assert not any(map(signature_of, reads_in(requests)))
        assert lookups(sim, "b") == (2 * count, count)


def test_databases_do_not_share_a_group():
    with three_shards() as sim:
        clients = in_database(sim, 0, 2) + in_database(sim, 1, 2)
        clients[-1](f"MSET {X1} 1 {X2} 2")
        send_group(sim, *[f"MGET {X1} {X2}"] * 4, clients=clients)
        assert replies(clients) == [ZEROS] * 2 + [[b"1", b"2"]] * 2


@finds("read_group_not_validated")
def test_only_the_command_whose_key_has_changed_is_repeated():
    with pytest.MonkeyPatch.context() as patch, three_shards() as sim:
        patch.setattr(read_groups, "LATE_S_MIN", 60)
        clients, second_read = in_database(sim, 1, 3), sim.hold(sources="d", targets="c")
        requests = sim.record(READ, sources="d", targets="b")
        send_group(sim, f"MGET {X1} {X2}", *[f"MGET {Y1} {X2}"] * 2, clients=clients)
        sim.run(STEP_S)
        assert sim.connect("a").pipeline("SELECT 1", f"MSET {X1} 1 {X2} 1") == [b"OK", b"OK"]
        second_read.release()
        assert replies(clients) == [[b"1", b"1"], [None, b"1"], [None, b"1"]]
        assert len(reads_in(requests)) == 2


def test_a_command_does_not_get_the_values_of_a_group_that_has_started(never_late):
    with three_shards() as sim:
        responses = sim.hold(sources="b", targets="d")
        earlier = send_group(sim, *[f"MGET {X1} {X2}"] * 2)
        sim.run(STEP_S)
        sim.call("c", f"SET {X2} 1")
        later = begin(sim, "d", f"MGET {X1} {X2}", f"SET {X2} 2")
        responses.release()
        assert [later.reply(), later.reply()] == [[b"0", b"1"], b"OK"]
        assert all(reply[0] == b"0" for reply in replies(earlier))


def test_an_unavailable_shard_fails_only_its_commands_and_delays_only_one_group(monkeypatch):
    commands = f"MGET {X1} {X2}", f"MGET {X0} {X2}"
    with three_shards() as sim:
        sim.kill("b")
        for late_s in (read_groups.LATE_S_MIN, 60):
            monkeypatch.setattr(read_groups, "LATE_S_MIN", late_s)
            failing, other = send_group(sim, *commands)
            sim.run(STEP_S)
            assert other.has_reply
            assert other.reply() == ZEROS
        assert "CLUSTERDOWN" in str(failing.reply())
        sim.rejoin("b")
        assert sim.call("d", commands[0]) == ZEROS
        requests = sim.record(READ, sources="d", targets="b")
        assert replies(send_group(sim, *commands * 3)) == [ZEROS] * 6
        assert len(reads_in(requests)) == 1


def test_a_locked_key_holds_back_only_its_commands():
    with three_shards() as sim:
        outcome = commit_without_telling_b(sim, f"MSET {X0} 1 {X1} 1")
        locked, other = send_group(sim, f"MGET {X1} {X2}", f"MGET {Y1} {X2}", node="b")
        assert other.reply() == [None, b"0"]
        assert not locked.has_reply
        outcome.release()
        assert locked.reply() == [b"1", b"0"]


@pytest.mark.parametrize("node", "bd")
def test_a_cold_key_holds_back_only_its_client_which_then_stays_out_of_groups(node, monkeypatch):
    with three_shards() as sim:
        slow, *others = clients = [sim.connect(node) for _ in range(3)]
        for late_s in (read_groups.LATE_S_MIN, 60):
            monkeypatch.setattr(read_groups, "LATE_S_MIN", late_s)
            cold.evict(sim, "b", page_bytes=1)
            cold.hang(sim, "b")
            send_group(sim, f"MGET {X1} {X2}", *[f"MGET {Y1} {X2}"] * 2, node=node, clients=clients)
            sim.run(7 * STEP_S)  # a remote leader reports its wait for the disk on a tick
            assert all(client.has_reply for client in others)
            assert replies(others) == [[None, b"0"]] * 2
            assert not slow.has_reply
            cold.release(sim, "b")
            assert slow.reply() == ZEROS


@pytest.mark.parametrize("part_bytes_max", [10_000, 400_000])
def test_an_oversized_reply_fails_only_its_command(part_bytes_max, never_late):
    with three_shards(tunables=Tunables(reply_bytes_max=500_000, reply_part_bytes_max=part_bytes_max)) as sim:
        sim.connect("d").pipeline(["SET", Y1, "v" * 300_000], ["SET", X2, "v" * 300_000])
        oversized, small = replies(send_group(sim, f"MGET {Y1} {X2}", f"MGET {X0} {X1}"))
        assert "reply exceeds maximum" in str(oversized)
        assert small == ZEROS


def test_groups_form_when_all_replies_are_slow():
    with three_shards() as sim:
        clients = [sim.connect("d") for _ in range(40)]
        requests = sim.record(READ, sources="d", targets="b")
        for _ in range(3):
            requests.clear()
            responses = sim.hold(sources="b", targets="d")
            send_group(sim, *[f"MGET {X1} {X2}"] * 40, clients=clients)
            sim.run(2 * STEP_S)
            responses.release()
            assert replies(clients) == [ZEROS] * 40
        assert len(reads_in(requests)) == 2


def test_a_late_shard_repeats_no_keymiss_event():
    with three_shards() as sim:
        for node in "abcd":
            sim.call(node, "CONFIG SET notify-keyspace-events Em")
        sim.call("d", f"DEL {X0} {X1}")
        before, late = int(sim.info("a")["keyspace_misses"]), sim.hold(READ, targets="b")
        clients = [sim.send("d", f"MGET {X0} {X1}") for _ in range(5)]
        sim.run(0.1)
        late.release()
        assert replies(clients) == [[None, None]] * 5
        assert int(sim.info("a")["keyspace_misses"]) == before + 5
