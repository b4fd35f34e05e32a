"""A command takes effect exactly once, and is answered only when it has committed."""

from __future__ import annotations

from unittest.mock import patch

from respkv.raft.messages import ACK
from respkv.shard.pipeline.leading import proposer
from respkv.shard.protocol.messages import FORWARD, FORWARDED
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.network import raft
from tests.sim.storage import trim_logs


@finds("replies_before_commit")
def test_replies_wait_for_the_commit():
    with Sim() as sim:
        acks, clients = sim.hold(ACK, targets="a"), [sim.connect("a"), sim.connect("a")]
        for client in clients:
            client.send("INCR key")
            assert not client.socket.wait(0.05)
        acks.release()
        assert [client.reply() for client in clients] == [1, 2]


@finds("proposals_of_any_term", "gives_up_early")
def test_commands_whose_entries_were_overwritten_are_retried():
    with Sim() as sim:
        lost = sim.hold(sources="a", where=raft), sim.hold(targets="a", where=raft)
        clients = {key: sim.connect("a") for key in "xy"}
        for key, client in clients.items():
            client.send(f"SET {key} 1")
            sim.run(0.05)
        sim.elect("b")
        sim.call("b", "INCR other")
        for hold in lost:
            hold.discard()
        assert [client.reply() for client in clients.values()] == [b"OK", b"OK"]
        assert sim.call("b", "MGET x y") == [b"1", b"1"]


# -- forwarding


def lose_the_response(sim, command):
    """Sends a command through `b`, whose link to the leader is reset after the commit. Returns the reply."""
    client, lost = sim.connect("b"), sim.hold(sources="a", targets="b")
    client.send(command)
    sim.run_until(lambda: any(message[0] == FORWARDED for _, _, message in lost.messages))
    lost.discard()
    sim.reconnect("a", "b")
    return client.reply()


@finds("proposes_twice")
def test_a_request_whose_response_was_lost_is_not_repeated():
    with Sim() as sim:
        assert lose_the_response(sim, "INCR key") == 1
        assert sim.call("b", "GET key") == b"1"


@finds("large_replies_executed_again")
def test_a_command_whose_reply_is_not_in_the_log_is_not_repeated():
    """A leader of 0.9.0 logs no reply above 1 MiB."""
    with Sim() as sim, patch.object(proposer, "encode_logged", return_value=b""):
        sim.call("a", "RPUSH list first second")
        assert isinstance(lose_the_response(sim, "LPOP list"), Exception)
        assert sim.call("b", "LLEN list") == 1


@finds("replies_to_another_request")
def test_a_reply_from_the_log_goes_to_its_own_request():
    with Sim() as sim:
        first, second = sim.connect("b"), sim.connect("b")
        late = sim.hold(FORWARD, sources="b", targets="a")
        first.send("INCRBY x 1")
        sim.run(0.01)
        second.send("INCRBY y 2")
        sim.run(0.01)
        sim.hold(FORWARDED, sources="a", targets="b")
        sim.deliver(*late.messages[1])
        assert (second.reply(), first.socket.wait(0.2)) == (2, False)


@finds("forwards_of_any_term")
def test_a_request_from_an_earlier_term_is_refused():
    with Sim() as sim:
        client, late = sim.connect("c"), sim.hold(FORWARD, sources="c", targets="a")
        client.send("INCR key")
        sim.run(0.01)
        sim.transfer(0, "b")
        assert client.reply() == 1
        sim.transfer(0, "a")
        late.release()
        sim.run(0.05)
        assert sim.call("a", "GET key") == b"1"


@finds("requests_divided", "log_not_searched")
def test_a_forwarded_pipeline_commits_as_a_whole_and_is_answered_from_the_log():
    with Sim() as sim:
        client, leader = sim.connect("b"), sim.replica("a").group
        applied = leader.applied
        client.send("INCR x", "INCR y")
        sim.run_until(lambda: leader.applied > applied)
        sim.kill("a")
        assert [client.reply(), client.reply()] == [1, 1]


@finds("snapshot_without_requests")
def test_a_request_that_a_snapshot_may_contain_is_not_repeated():
    with Sim(journal_keep_bytes=0, journal_segment_bytes=4096, cluster_timeout_ms=100_000) as sim:
        client, lost = sim.connect("c"), sim.hold(sources="a", targets="c")
        client.send("INCR key")
        sim.run(0.05)
        lost.discard()
        sim.isolate("c", notice=True)
        trim_logs(sim, "a")
        sim.heal()
        sim.run_until("snapshot_installed", on="c")
        assert isinstance(client.reply(), Exception)
        assert sim.call("c", "GET key") == b"1"


# -- WATCH


def run_transaction(client):
    assert [client("MULTI"), client("INCR other")] == [b"OK", b"QUEUED"]
    return client("EXEC")


@finds("watched_keys_ignored", "watched_by_value")
def test_a_write_that_restores_a_watched_value_aborts_the_transaction():
    with Sim() as sim:
        client = sim.connect("b")
        client("SET key old")
        client("WATCH key")
        for value in ("new", "old"):
            sim.call("c", f"SET key {value}")
        assert run_transaction(client) is None


@finds("versions_of_another_leader")
def test_a_watch_under_a_new_leader_does_not_revive_an_older_one():
    with Sim() as sim:
        client = sim.connect("a")
        client("SET key old")
        sim.transfer(0, "b")
        client("WATCH key")
        sim.transfer(0, "c")
        sim.call("c", "SET key new")
        sim.connect("c")("WATCH key")
        assert run_transaction(client) is None


@finds("watches_end_with_the_leadership", "write_history_only_of_the_leader")
def test_after_a_transfer_and_a_failover_only_a_conflict_aborts_a_transaction():
    with Sim(shards=2) as sim:
        sim.transfer(1, "a")
        (first, first_written), (second, second_written) = (sim.keys_of_shard(shard, 2) for shard in (0, 1))
        clients = [sim.connect("c") for _ in range(3)]
        for client, keys in zip(clients, (f"{first} {second}", first_written, second_written), strict=True):
            client(f"WATCH {keys}")
        sim.call("c", f"MSET {first_written} 1 {second_written} 1")
        sim.call("c", f"DEL {first_written} {second_written}")
        sim.transfer(0, "b")
        sim.kill("a")
        sim.run_until("leader_elected")
        assert list(map(run_transaction, clients)) == [[1], None, None]


@finds("write_history_without_a_start")
def test_a_write_that_the_new_leader_got_in_a_snapshot_aborts_the_transaction():
    with Sim(journal_keep_bytes=0, journal_segment_bytes=4096, cluster_timeout_ms=100_000) as sim:
        client = sim.connect("b")
        client("SET key old")
        client("WATCH key")
        sim.isolate("c", notice=True)
        sim.call("a", "SET key old")
        trim_logs(sim, "a")
        sim.heal()
        sim.run_until("snapshot_installed", on="c")
        sim.transfer(0, "c")
        assert run_transaction(client) is None


@finds("write_history_without_a_start")
def test_a_write_before_the_restart_of_the_new_leader_aborts_the_transaction():
    with Sim() as sim:
        client = sim.connect("b")
        client("SET key old")
        client("WATCH key")
        sim.call("c", "SET key old")
        sim.run(1)
        sim.restart("c")
        sim.run(1)
        sim.transfer(0, "c")
        assert run_transaction(client) is None


# -- blocked clients


@finds("waiters_not_registered_again")
def test_a_blocked_client_is_served_by_the_next_leader():
    with Sim() as sim:
        client = sim.connect("c")
        client.send("BLPOP list 1")
        sim.run(0.05)
        sim.transfer(0, "b")
        sim.call("b", "RPUSH list item")
        assert client.socket.wait(0.1)
        assert client.reply() == [b"list", b"item"]


@finds("served_by_two_leaders")
def test_a_blocked_client_that_was_served_is_not_served_by_the_next_leader():
    with Sim(nodes=4) as sim:
        client = sim.connect("d")
        client.send("BLPOP list 0")
        sim.run(0.05)
        sim.hold(sources="a", targets="d")
        sim.call("a", "RPUSH list first second")
        sim.kill("a")
        assert client.reply() == [b"list", b"first"]
        assert sim.call("b", "LRANGE list 0 -1") == [b"second"]
