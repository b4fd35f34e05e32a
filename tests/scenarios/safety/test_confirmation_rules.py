"""The rules for reads without a lease, each in a situation that seeds rarely reach."""

from __future__ import annotations

from respkv.raft.messages import ACK, APPEND, TIMEOUT_NOW
from respkv.shard.protocol.messages import READ, READ_DONE, ReadRequest
from tests.sim.cluster import Sim
from tests.sim.faults.data_loss import wipe
from tests.sim.mutations import finds
from tests.sim.network import raft

SCRIPT = [b"EVAL_RO", b"return redis.call('GET', KEYS[1])", b"1", b"key"]


def depose(sim, successor, *, unaware="a", shard=0, key="key"):
    """Overwrites `key` under a new leader, while a still leads. Returns the hold of the news to `unaware`."""
    assert sim.call("a", f"SET {key} old") == b"OK"
    sim.run(0.05)
    aware = "".join(name for name in sim.running if name not in unaware)
    news = sim.hold(sources=aware, targets=unaware, where=lambda each: each[1] == shard and each[0] != READ)
    sim.deliver("a", successor, (TIMEOUT_NOW, shard, sim.replica("a", shard).group.term))
    sim.run_until("leader_elected", on=successor, shard=shard)
    assert sim.call(successor, f"SET {key} new") == b"OK"
    assert sim.replica("a", shard).group.leader
    return news


def reply_after(sim, news, client):
    """Gives the deposed leader time to answer before it hears of its successor."""
    sim.run(0.05)
    news.release()
    return client.reply()


def run_past_a_heartbeat(sim):
    sim.run(0.2)
    heartbeats = sim.record(APPEND)
    sim.run_until(lambda: heartbeats)
    sim.run(0.01)


@finds("send_times_repeat")
def test_a_leader_whose_clock_stands_still_can_be_confirmed():
    with Sim() as sim:
        sim["a"].set_clock_rate(0)
        assert [sim.send("a", "GET key").outcome(within_s=0.02) for _ in range(3)] == [None] * 3


@finds("single_voter_without_lease")
def test_a_single_voter_answers_reads_at_once():
    with Sim(nodes=1) as sim:
        assert sim.handle("a").reads.are_immediate


@finds("reads_without_majority")
def test_a_deposed_leader_answers_no_pending_read():
    with Sim() as sim:
        news = depose(sim, "b")
        assert reply_after(sim, news, sim.send("a", SCRIPT)) == b"new"


@finds("earlier_probe_shared")
def test_a_late_response_to_the_probe_of_another_client_confirms_nothing():
    with Sim() as sim:
        sim.call("a", "SET other 1")
        acks = sim.hold(ACK, targets="a")
        sim.send("a", "GET other")
        sim.run(0.01)
        late, acks.messages = acks.messages, []
        acks.discard()
        silence = sim.hold(APPEND, sources="a")
        sim.deliver("a", "b", (TIMEOUT_NOW, 0, sim.replica("a").group.term))
        news = sim.hold(targets="a")
        sim.run_until("leader_elected", on="b")
        assert sim.call("b", "SET key new") == b"OK"
        client = sim.send("a", "GET key")
        sim.run(0.001)
        for source, target, message in late:
            sim.deliver(source, target, message)
        silence.discard()
        assert reply_after(sim, news, client) == b"new"


@finds("confirmed_in_a_later_term")
def test_a_leader_that_returns_does_not_send_the_replies_of_its_former_term():
    with Sim() as sim:
        news = depose(sim, "b")
        client = sim.send("a", "GET key")
        sim.run(0.001)
        news.release()
        sim.run(0.02)
        sim.begin_transfer("b", "a")
        assert client.reply() == b"new"


@finds("one_shard_confirms_all")
def test_a_node_that_has_lost_one_of_two_shards_answers_no_read_of_both():
    for commands in (["MGET {} {}"], ["GET {}", "MGET {1}"]):
        with Sim(shards=2, follow_clients=False) as sim:
            sim.transfer(1, "a")
            keys = [sim.keys_of_shard(shard)[0] for shard in range(2)]
            news = depose(sim, "b", shard=1, key=keys[1])
            client = sim.send("a", *(command.format(*keys) for command in commands))
            sim.run(0.05)
            news.release()
            assert client.replies(len(commands))[-1][-1] == b"new"


@finds("unconfirmed_reads_overtaken")
def test_a_read_that_is_repeated_does_not_see_the_later_write_of_its_client():
    with Sim() as sim:
        news = depose(sim, "b")
        client = sim.send("a", "GET key")
        sim.run(0.001)
        client.send("SET key later")
        assert (reply_after(sim, news, client), client.reply()) == (b"new", b"OK")


@finds("overtaken_value_stays_cached")
def test_a_redirected_invalidation_is_repeated_after_the_value_that_it_has_overtaken():
    """A client would cache that value for ever."""
    with Sim(shards=2, follow_clients=False) as sim:
        sim.transfer(1, "a")
        keys = [sim.keys_of_shard(shard)[0] for shard in range(2)]
        listener, reader = sim.connect("a"), sim.connect("a")
        listener_id = listener("CLIENT ID")
        listener("SUBSCRIBE __redis__:invalidate")
        assert reader(f"CLIENT TRACKING ON REDIRECT {listener_id}") == b"OK"
        acks = sim.hold(ACK, where=lambda message: message[1] == 1)
        reader.send(f"MGET {keys[0]} {keys[1]}")
        sim.run(0.02)
        assert sim.call("a", f"SET {keys[0]} new") == b"OK"
        invalidation = [b"message", b"__redis__:invalidate", [keys[0].encode()]]
        assert listener.reply() == invalidation
        assert not listener.socket.wait(0.2)
        acks.release()
        assert (reader.reply(), listener.outcome(within_s=0.2)) == ([None, None], invalidation)


@finds("two_of_five_confirm", "one_follower_confirms")
def test_a_leader_and_one_of_four_followers_answer_no_read():
    with Sim(nodes=5, replicas=5) as sim:
        news = depose(sim, "c", unaware="ab")
        clients = [sim.send(name, "GET key") for name in "ab"]
        assert [reply_after(sim, news, clients[0]), clients[1].reply()] == [b"new", b"new"]


@finds("non_voter_confirms")
def test_a_read_from_a_node_that_is_no_voter_confirms_nothing():
    """A replica that has been removed, and does not know it, sends such a request."""
    with Sim(nodes=4) as sim:
        responses = sim.hold(READ_DONE, sources="a", targets="d")
        depose(sim, "b")
        sim.deliver("d", "a", ReadRequest(0, 1, sim.replica("a").group.term, [[b"GET", b"key"]]).wire())
        sim.run(0.05)
        assert not responses.messages


@finds("any_term_confirms", "former_term_named")
def test_a_voter_that_does_not_follow_the_log_confirms_nothing():
    """It votes for the successor, but asks the leader that it last knew."""
    with Sim() as sim:
        assert sim.call("c", "GET key") is None
        sim.act("c", lambda: sim.replica("c").group.pause_applying(True))
        sim.act("c", sim.handle("c").leadership.review)
        news = depose(sim, "b")
        requests = sim.record(READ, sources="c", targets="a")
        assert reply_after(sim, news, sim.send("c", "GET key")) == b"new"
        assert requests


def test_a_voter_that_has_lost_its_disk_does_not_confirm_the_leader_that_it_helped_to_replace():
    with Sim() as sim:
        depose(sim, "b").discard()
        news = sim.hold(sources="b", where=raft)
        sim["a"].pause(freezes_clocks=True)
        sim.kill("c")
        wipe(sim["c"])
        sim.start("c")
        sim.run(0.01)
        sim["a"].resume()
        sim.run(0.1)
        clients = [sim.send(name, "GET key") for name in "ac"]
        assert sim.replica("a").group.leader
        assert reply_after(sim, news, clients[0]) != b"old"
        assert clients[1].reply() != b"old"


@finds("late_probe_not_repeated")
def test_a_read_does_not_wait_for_a_heartbeat_if_the_follower_that_it_asks_is_silent():
    for name in "bc":
        with Sim() as sim:
            run_past_a_heartbeat(sim)
            sim[name].pause(0.2)
            assert sim.send("a", "GET key").outcome(within_s=0.05) is None


@finds("entry_replaces_probe", "unconfirmed_reads_join_writes")
def test_a_read_that_arrives_with_a_write_waits_for_no_disk():
    for command in ("GET key", SCRIPT):
        with Sim() as sim:
            reader, writer = sim.connect("a"), sim.connect("a")
            for name in "abc":
                sim.slow_disk(name, 0.2)
            assert [writer("INCR other") for _ in range(3)] == [1, 2, 3]  # by now they sync on a thread
            run_past_a_heartbeat(sim)
            writer.send("INCR other")
            reader.send(command)
            assert (reader.outcome(within_s=0.02), writer.reply()) == (None, 4)


@finds("round_confirmed_by_its_batch")
def test_a_forwarded_batch_does_not_confirm_the_coordinator_of_its_read_only_round():
    """It was sent before the participants were held, and the coordinator may have been replaced in between."""
    with Sim(shards=2) as sim:
        keys = [sim.keys_of_shard(shard)[0] for shard in range(2)]
        sim.call("c", f"SUNION {keys[0]} {keys[1]}")
        acks = sim.hold(ACK, where=lambda message: message[1] == 0)
        client = sim.send("c", f"SUNION {keys[0]} {keys[1]}")
        sim.run_until("read_confirmed")
        assert not client.socket.wait(0.05)
        acks.release()
        assert client.reply() == []


@finds("served_client_answered_early")
def test_a_client_that_times_out_gets_no_element_of_an_entry_that_is_lost():
    with Sim(read_mode="lease") as sim:
        worker = sim.send("a", "BRPOP jobs 0.1")
        sim.run(0.05)
        sim.isolate("a")
        producer = sim.send("a", "LPUSH jobs job")
        sim.elect("b")
        assert not worker.has_reply
        sim.heal()
        assert producer.reply() == 1


@finds("watch_covers_lost_entries")
def test_exec_notices_a_write_that_has_replaced_the_entries_ahead_of_its_watch():
    with Sim(read_mode="lease") as sim:
        sim.call("a", "MSET lock held key same")
        sim.wait_caught_up()
        sim.isolate("a")
        for size in (1, 1000):  # each is large enough to run ahead of the others
            sim.send("a", [b"APPEND", b"other", bytes(size)])
            sim.run(0.002)
        client = sim.send("a", [b"SET", b"lock", bytes(10_000), b"NX"], "WATCH key")
        sim.elect("b")
        is_watched = len(client.socket.received) > len(b"$-1\r\n")
        sim.call("b", "SET key same")
        sim.heal()
        assert client.replies(2) == [None, b"OK"]
        assert client.pipeline("MULTI", "SET key mine", "EXEC")[-1] == (None if is_watched else [b"OK"])


@finds("expired_since_start")
def test_a_read_across_shards_is_validated_if_a_key_has_expired_since_its_start():
    with Sim(shards=3) as sim:
        written, expiring = (sim.keys_of_shard(shard)[0] for shard in (1, 2))
        sim.call("c", "DEBUG PAUSE-CRON 1")
        sim.call("c", f"SET {expiring} value PX 300")
        sim.run(0.15)
        late = sim.hold(READ, sources="a", targets="c")
        client = sim.send("a", f"MGET {written} {expiring}")
        sim.run(0.01)
        assert (sim.call("b", f"SET {written} new"), sim.call("c", f"GET {expiring}")) == (b"OK", b"value")
        sim.run(0.2)
        sim.call("c", f"INCR {{{expiring}}}other")  # an entry records the time
        late.release()
        assert client.reply() == [b"new", None]
