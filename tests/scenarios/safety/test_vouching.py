"""A follower commits what its leader has vouched for (`respkv.shard.pipeline.leading.vouching`). Node a leads."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import ACK, APPEND, PREVOTE
from respkv.server.commands import info_keyspace
from respkv.shard.protocol.messages import FORWARDED, VOUCH
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

FIXED_LEADERS = Tunables(placement_tenure_min_s=1e9)
LINK_S = 0.01
READ = [b"EVAL_RO", b"return redis.call('GET', 'key')", b"0"]
WRITE = [b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"n"]
PUBLISH = [b"EVAL", b"redis.call('PUBLISH', 'news', 'x') return redis.call('INCR', KEYS[1])", b"1", b"n"]


def use_slow_disk(sim: Sim, name: str, seconds: float) -> None:
    sim.slow_disk(name, seconds)
    for _ in range(3):  # after a few slow syncs, a node syncs on a thread
        sim.call("a", "INCR n")
        sim.run(1.5 * seconds)


def use_long_links(sim: Sim) -> None:
    sim.world.network.latency_s = (LINK_S, LINK_S)
    sim.run(0.1)


def round_trips(sim: Sim, name: str, *commands) -> int:
    use_long_links(sim)
    began_at = sim.world.now
    with sim.send(name, *commands) as wire:
        assert not any(isinstance(reply, Exception) for reply in wire.replies(len(commands)))
        return round((sim.world.now - began_at) / (2 * LINK_S))


@contextmanager
def unreported_commits(sim: Sim):
    """Node a learns of no further commit, and c gets no entry. So c still confirms a as the leader."""
    last = sim.replica("a").group.log.last_index
    acks = sim.hold(ACK, targets="a", where=lambda ack: ack[3] > last + 1)
    entries = sim.hold(APPEND, targets="c", where=lambda append: append[7] or append[4] > last)
    yield
    sim.run(0.1)
    assert sim.replica("a").group.commit == last
    acks.release()
    entries.release()


# --- round trips ---


@pytest.mark.parametrize(("replicas", "expected"), [(2, 1), (3, 1), (4, 2), (5, 2)])
@pytest.mark.parametrize("appendfsync", ["always", "everysec"])
def test_a_forwarded_write_takes_one_round_trip_if_two_replicas_are_a_majority(replicas, expected, appendfsync):
    with Sim(nodes=replicas, replicas=replicas, tunables=FIXED_LEADERS, appendfsync=appendfsync) as sim:
        sim.call("a", WRITE)
        pipeline, transaction = ["SET a 1", "INCR b", "GET a"], ["MULTI", "INCR n", "DEL key", "EXEC"]
        for commands in (["SET key 1"], ["INCR n"], ["HSET hash f 1"], pipeline, transaction, [WRITE]):
            assert round_trips(sim, "b", *commands) == expected, commands


def test_it_does_on_every_shard():
    with Sim(shards=3, tunables=FIXED_LEADERS) as sim:
        for key in "abcdef":
            script = [*WRITE[:3], key.encode()]
            sim.call("a", script)
            sim.call("b", script)
            assert [round_trips(sim, name, f"INCR {key}") for name in "abc"] == [1, 1, 1]
            assert round_trips(sim, "b", script) == 1


@pytest.mark.parametrize("pop", ["BLPOP jobs 0", "BLMOVE jobs taken LEFT LEFT 0"])
def test_a_blocking_pop_is_served_in_one_round_trip(pop):
    with Sim(tunables=FIXED_LEADERS) as sim:
        sim.call("a", "RPUSH jobs first")
        assert round_trips(sim, "b", pop) == 1
        worker = sim.send("c", pop)
        sim.run(0.1)
        began_at = sim.world.now
        sim.send("b", "RPUSH jobs second")
        assert worker.reply() in (b"second", [b"jobs", b"second"])
        assert round((sim.world.now - began_at) / (2 * LINK_S)) == 1
        sim.run(1)
        assert sim.call("a", "EXISTS jobs") == 0


@pytest.mark.parametrize(("events", "expected"), [("Ex", 1), ("KEA", 2)])
def test_only_the_events_of_writes_cost_the_second_round_trip(events, expected):
    with Sim(tunables=FIXED_LEADERS, notify_keyspace_events=events) as sim:
        assert round_trips(sim, "b", "SET key 1") == round_trips(sim, "b", "INCR n") == expected


def test_a_node_of_the_previous_release_gets_no_vouch(monkeypatch):
    with Sim(tunables=FIXED_LEADERS) as sim:
        monkeypatch.setattr(sim["a"].core.peers, "knows", lambda _peer, kind: kind.since_protocol < 6)
        vouches = sim.record(VOUCH)
        assert round_trips(sim, "b", "INCR n") == 2
        assert not vouches


# --- reads ---


def read_after_unreported_commit(mode: str, name: str, read, expected=b"new", write="SET key new") -> None:
    with Sim(read_mode=mode, tunables=FIXED_LEADERS) as sim:
        sim.call("a", "SET key old")
        assert sim.call("a", read) == sim.call("a", read) != expected
        with unreported_commits(sim):
            sim.call("b", write)
            reader = sim.send(name, read)
        assert reader.reply() == expected


@finds("vouched_keys_not_locked", "fast_paths_ignore_vouches", "pending_reads_always_due")
def test_a_leader_with_a_lease_shows_a_write_that_only_a_follower_knows_to_be_committed():
    read_after_unreported_commit("lease", "a", "GET key")


@finds("vouched_keys_not_locked", "fast_paths_ignore_vouches")
def test_a_leader_without_a_lease_shows_it():
    read_after_unreported_commit("readindex", "a", "GET key")


@finds("vouched_keys_not_locked", "fast_paths_ignore_vouches")
def test_a_forwarded_read_shows_it():
    read_after_unreported_commit("readindex", "c", "GET key")


@finds("keyless_read_ignores_vouches")
def test_a_read_that_names_no_key_shows_it():
    read_after_unreported_commit("readindex", "c", READ)


@pytest.mark.parametrize("mode", ["lease", "readindex"])
@pytest.mark.parametrize("name", "ac")
@pytest.mark.parametrize(
    ("write", "read", "expected"),
    [
        ("SET key new", "GETRANGE key 0 -1", b"new"),
        ("SET key new", "MGET other key", [None, b"new"]),
        ("DEL key", "DBSIZE", 0),
        ("DEL key", "SCAN 0 COUNT 100000", [b"0", []]),
        ("DEL key", "KEYS *", []),
        ("DEL key", "RANDOMKEY", None),
        ("DEL key", "DUMP key", None),
        ("EXPIRE key 0", "TTL key", -2),
        ("RENAME key other", "TYPE other", b"string"),
    ],
)
def test_every_kind_of_read_shows_it(mode, name, write, read, expected):
    read_after_unreported_commit(mode, name, read, expected, write)


@pytest.mark.parametrize(
    ("write", "read"),
    [
        ("HSET hash 150 new", "HGET hash 150"),
        ("HPEXPIRE hash 900000 FIELDS 1 150", "HPEXPIRETIME hash FIELDS 1 150"),
        ("LSET list 150 new", "LINDEX list 150"),
        ("ZADD zset 7 150", "ZSCORE zset 150"),
        ("XREADGROUP GROUP g c STREAMS stream >", "XPENDING stream g"),
        ("XACK stream g 1-1", "XPENDING stream g"),
        ("XGROUP CREATECONSUMER stream g d", "XINFO GROUPS stream"),
        ("JSON.SET json $.a 2", "JSON.GET json"),
        ("BF.ADD bloom new", "BF.EXISTS bloom new"),
        ("SETRANGE long 5 x", "GETRANGE long 0 9"),
    ],
)
def test_a_change_within_a_value_locks_its_key(write, read):
    numbers = " ".join(f"{each} {each}" for each in range(300))
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim:
        for command in (
            *(f"HSET hash {numbers}", f"RPUSH list {numbers}", f"ZADD zset {numbers}", "SETRANGE long 50000 x"),
            *("XADD stream 1-1 f v", "XGROUP CREATE stream g 0", "XREADGROUP GROUP g c STREAMS stream >"),
            *("XADD stream 2-1 f v", [b"JSON.SET", b"json", b"$", b'{"a":1}'], "BF.ADD bloom old"),
        ):
            sim.call("a", command)
        before = sim.call("a", read)
        with unreported_commits(sim):
            sim.call("b", write)
            reader = sim.send("a", read)
        assert before != reader.reply() == sim.call("a", read)


def test_a_read_in_another_database_shows_it():
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim:
        sim.send("a", "SELECT 3", "SET key old", "GET key").replies(3)
        with unreported_commits(sim):
            sim.send("b", "SELECT 3", "SET key new").replies(2)
            readers = [sim.send(name, "SELECT 3", read) for name in "ac" for read in ("GET key", "GETRANGE key 0 9")]
        assert [reader.replies(2)[1] for reader in readers] == [b"new"] * 4


def test_a_search_query_shows_it():
    with Sim(tunables=FIXED_LEADERS) as sim:
        sim.call("a", "FT.CREATE index SCHEMA color TAG")
        assert sim.call("a", "FT.SEARCH index * NOCONTENT") == [0]
        with unreported_commits(sim):
            sim.call("b", "HSET item color red")
            readers = [sim.send(name, "FT.SEARCH index * NOCONTENT") for name in "ac"]
        assert [reader.reply() for reader in readers] == [[1, b"item"]] * 2


@finds("keyless_read_ignores_vouches")
def test_a_backup_has_it():
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim:
        engine, indexes = sim.replica("a").engine, []
        take = engine.snapshot
        engine.snapshot = lambda: indexes.append(engine.applied) or take()
        with unreported_commits(sim):
            sim.call("b", "SET key new")
            backup = sim.send("a", "BACKUP BEGIN 0")
        assert not isinstance(backup.reply(), Exception)
        assert indexes == [sim.replica("b").group.applied]


@finds("info_counts_locally", "inspections_do_not_wait")
def test_info_counts_it_on_every_node_and_health_checks_do_not_wait():
    with Sim(tunables=FIXED_LEADERS) as sim:
        acks = sim.hold(ACK, targets="a")
        assert sim.call("b", "SET key new") == b"OK"
        counts = [sim.send(name, command) for name in "abc" for command in ("INFO keyspace", "INFO")]
        slot = sim.connect("a", cluster_view=True)
        slot.send("CLUSTER COUNTKEYSINSLOT 12539")
        began_at = sim.world.now
        assert all(b"role:" in sim.call(name, "INFO replication") for name in "abc")
        assert sim.world.now - began_at < 0.05
        sim.run(0.1)
        acks.release()
        assert all(b"db0:keys=1," in each.reply() for each in counts)
        assert slot.reply() == 1


def test_info_counts_it_on_a_leader_that_has_a_peer_of_the_previous_release(monkeypatch):
    monkeypatch.setattr(info_keyspace, "COUNT_SINCE_PROTOCOL", 1000)
    expected = b"# Keyspace\r\ndb0:keys=2,expires=0,avg_ttl=0\r\n"
    read_after_unreported_commit("lease", "a", "INFO keyspace", expected, write="SET other new")


@pytest.mark.parametrize("count", ["COUNTKEYSINSLOT 12539", "GETKEYSINSLOT 12539 9", "SLOT-STATS ORDERBY key-count"])
def test_a_slot_count_fails_on_a_leader_that_cannot_learn_of_it(count):
    with Sim(tunables=FIXED_LEADERS) as sim, sim.connect("a", cluster_view=True) as client:
        acks = sim.hold(ACK, targets="a")
        assert sim.call("b", "SET key new") == b"OK"
        sim.isolate("a")
        client.send(f"CLUSTER {count}")
        assert str(client.reply()).startswith("CLUSTERDOWN this node's replica of shard 0 is not known")
        acks.release()
        sim.heal()
        sim.wait_ready()
        client.send("CLUSTER COUNTKEYSINSLOT 12539")
        assert client.reply() == 1


@finds("info_counts_locally", "keyless_read_ignores_vouches")
def test_info_counts_it_on_a_follower_that_lacks_the_entry_and_in_a_transaction():
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim, sim.connect("a") as queued:
        queued.pipeline("MULTI", "INFO keyspace")
        with unreported_commits(sim):
            sim.call("b", "SET key new")
            queued.send("EXEC")
            behind = sim.send("c", "INFO keyspace")
        assert b"db0:keys=1," in queued.reply()[0]
        assert b"db0:keys=1," in behind.reply()


@finds("info_counts_locally")
def test_info_counts_it_on_a_new_leader():
    with Sim(tunables=FIXED_LEADERS) as sim:
        acks = sim.hold(ACK)
        sim.call("b", "SET key new")
        sim.run(0.01)
        sim.kill("a")
        sim.hold(PREVOTE, sources="b")
        sim.run_until(lambda: sim.replica("c").group.leader)
        count = sim.send("c", "INFO keyspace")
        sim.run(0.02)
        acks.release()
        assert b"db0:keys=1," in count.reply()


@finds("follower_reads_ignored")
def test_a_client_of_the_other_follower_sees_it_after_readonly():
    with Sim(tunables=FIXED_LEADERS) as sim, sim.connect("c", cluster_view=True) as reader:
        use_long_links(sim)
        reader("READONLY")
        for value in range(30):
            sim.call("b", f"SET key {value}")
            assert reader("GET key") == b"%d" % value
            sim.run(0.05)


def test_other_keys_are_read_meanwhile_and_a_watch_starts_after_the_write():
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim:
        sim.call("a", "MSET key old other 1")
        with unreported_commits(sim):
            assert sim.call("b", "SET key new") == b"OK"
            assert sim.call("a", "GET other") == sim.call("c", "GET other") == b"1"
            watchers = [sim.send(name, "WATCH key") for name in "abc"]
            refused = sim.send("c", "SET key x IFEQ old")
        assert refused.reply() is None
        for watcher in watchers:
            watcher.send("MULTI", "SET other 2", "EXEC")
            assert watcher.replies(4)[-1] == [b"OK"]


@pytest.mark.parametrize("name", "abc")
@pytest.mark.parametrize("queued", [[], ["GET other"], ["SET other 2"], ["DEL absent"]], ids=str)
def test_it_aborts_the_transaction_of_a_client_that_watches_its_key(name, queued):
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim, sim.connect(name) as watcher:
        watcher("WATCH key")
        with unreported_commits(sim):
            assert sim.call("b", "SET key new") == b"OK"
            watcher.send("MULTI", *queued, "EXEC")
        assert watcher.replies(2 + len(queued))[-1] is None


@pytest.mark.parametrize("read", ["MGET a b c d", "EXISTS a b c d", "DBSIZE", "KEYS *", "SUNION a b c d"])
def test_a_read_across_shards_shows_it(read):
    with Sim(shards=3, read_mode="lease", tunables=FIXED_LEADERS) as sim:
        for key in "abcd":
            before, acks = sim.call("a", read), sim.hold(ACK)
            (writer, *_) = (name for name in "abc" if name != sim.leader(sim.shard_of(key)))
            sim.call(writer, f"{'SADD' if 'SUNION' in read else 'SET'} {key} {key}")
            readers = [sim.send(name, read) for name in "abc"]
            sim.run(0.05)
            acks.release()
            replies = [reader.reply() for reader in readers]
            assert replies == [sim.call("a", read)] * 3
            assert replies[0] != before


def test_a_read_of_other_keys_across_shards_takes_one_round_trip_meanwhile():
    with Sim(shards=2, tunables=FIXED_LEADERS) as sim:
        sim.transfer(1, "a")
        (first, written), (second,) = sim.keys_of_shard(0, 2), sim.keys_of_shard(1)
        sim.run(0.5)
        last = sim.replica("a").group.log.last_index
        sim.hold(ACK, where=lambda ack: ack[1] == 0 and ack[3] > last + 1)
        sim.call("b", f"SET {written} 1")
        assert round_trips(sim, "b", f"MGET {first} {second}") == 1


@finds("earlier_entries_not_locked")
def test_a_vouch_locks_the_keys_of_earlier_entries():
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim:
        with unreported_commits(sim):
            sim.send("a", "SET key new")
            sim.run(0.02)
            assert sim.send("b", "INCR n", "GET key").replies(2) == [1, b"new"]
            reader = sim.send("a", "GET key")
        assert reader.reply() == b"new"


@finds("read_waits_for_later_vouches", "later_entries_unlocked")
def test_a_read_waits_for_exactly_the_entries_before_it():
    with Sim(read_mode="lease", tunables=FIXED_LEADERS) as sim:
        last = sim.replica("a").group.log.last_index
        first = sim.hold(ACK, targets="a", where=lambda ack: ack[3] == last + 2)
        second = sim.hold(ACK, targets="a", where=lambda ack: ack[3] > last + 2)
        sim.call("b", "SET key 1")
        early = sim.send("a", "GET key")
        sim.run(0.01)
        sim.call("b", "SET key 2")
        first.release()
        sim.run(0.01)
        assert not sim.handle("a").reads.waiting
        late = sim.send("a", "GET key")
        sim.run(0.01)
        second.release()
        assert (early.reply(), late.reply()) == (b"1", b"2")


@finds("locks_outlive_term")
def test_the_locks_of_lost_entries_end_with_the_term():
    with Sim(tunables=FIXED_LEADERS) as sim:
        lost = sim.hold(APPEND, sources="a")
        sim.send("b", "SET key new")
        sim.run(0.02)
        assert sim.replica("a").machine.locks.are_held
        sim.isolate("a", notice=True)
        lost.discard()
        sim.run(2)
        assert not sim.replica("a").machine.locks.are_held


# --- commitment ---


def slow_sync(name: str) -> None:
    with Sim(tunables=FIXED_LEADERS) as sim:
        use_slow_disk(sim, name, 0.1)
        entries = sim.hold(APPEND, targets="c")
        assert sim.call("b", "INCR n") == 4  # the simulation checks that each applied entry is on two disks
        entries.release()


@finds("vouch_before_sync")
def test_the_follower_waits_for_the_sync_of_the_leader():
    slow_sync("a")


@finds("vouched_commit_before_sync")
def test_the_follower_waits_for_its_own_sync():
    slow_sync("b")


@finds("vouch_without_majority")
def test_two_of_five_replicas_commit_nothing():
    with Sim(nodes=5, replicas=5, tunables=FIXED_LEADERS) as sim:
        entries, writer = sim.hold(APPEND, targets="cde"), sim.send("b", "INCR n")
        sim.run(0.05)
        entries.release()
        assert writer.reply() == 1


@finds("vouch_during_reconfiguration")
def test_the_leader_does_not_vouch_before_its_configuration_is_committed():
    with Sim(tunables=FIXED_LEADERS) as sim:
        group = sim.replica("a").group
        assert group.may_vouch_to("b")
        sim.hold_commits()
        sim.act("a", lambda: group.propose_configuration(group.configuration))
        assert not group.may_vouch_to("b")


@finds("vouch_before_own_entry")
def test_a_new_leader_does_not_vouch_before_it_has_committed_an_entry():
    with Sim(tunables=FIXED_LEADERS) as sim:
        sim.hold_commits()
        sim.kill("a")
        sim.hold(PREVOTE, sources="b")
        sim.run_until(lambda: sim.replica("c").group.leader)
        assert not sim.replica("c").group.may_vouch_to("b")


def test_a_write_survives_a_leader_that_never_learned_of_its_commit():
    with Sim(tunables=FIXED_LEADERS) as sim:
        holds = sim.hold(ACK, targets="a"), sim.hold(APPEND, targets="c")
        assert sim.call("b", "INCR n") == 1
        sim.kill("ab", power=True)
        for hold in holds:
            hold.discard()
        sim.start("a")
        sim.leader()
        assert sim.call("c", "INCR n") == 2


@finds("vouch_outlives_term")
def test_a_vouch_says_nothing_about_the_entries_of_the_next_leader():
    with Sim(tunables=FIXED_LEADERS) as sim:
        use_slow_disk(sim, "c", 0.05)
        lost, vouches = sim.hold(APPEND, sources="a"), sim.record(VOUCH)
        writer = sim.send("b", "INCR n")
        sim.run(0.02)
        assert vouches
        sim.isolate("a", notice=True)
        lost.discard()
        sim.elect("c")
        assert writer.reply() == 4


@finds("vouched_commit_while_halted")
def test_a_halted_follower_commits_nothing():
    with Sim(tunables=FIXED_LEADERS) as sim:
        group, vouches = sim.replica("b").group, sim.hold(VOUCH)
        with unreported_commits(sim):
            writer = sim.send("b", "INCR n")
            sim.run(0.02)
            commit = group.commit
            group.follower.halt()
            assert not group.follower.on_vouch("a", *vouches.messages[0][2][2:])
            assert group.commit == commit < group.log.durable
            group.follower.resume()
        vouches.release()
        assert writer.reply() == 1


def with_entry_of_former_leader(sim: Sim) -> int:
    """Leaves b with a durable, uncommitted entry of a, which it has compared with a's log. Returns its index."""
    sim.hold(ACK, targets="a")
    sim.hold(APPEND, targets="c")
    sim.send("a", "SET key lost")
    sim.run(0.02)
    group = sim.replica("b").group
    assert group.commit < group.log.durable == group.verified
    return group.verified


@finds("vouch_of_unknown_leader")
def test_a_vouch_counts_only_after_an_append_of_its_term():
    with Sim(tunables=FIXED_LEADERS) as sim:
        index, group = with_entry_of_former_leader(sim), sim.replica("b").group
        sim.world.act(sim["b"], lambda: group.core.step_down(group.term + 1))
        sim.run(0.02)
        assert not group.follower.on_vouch("c", group.term, index)


@finds("vouched_commit_unverified")
def test_a_vouch_commits_only_entries_that_match_the_log_of_its_leader():
    with Sim(tunables=FIXED_LEADERS) as sim:
        index, group = with_entry_of_former_leader(sim), sim.replica("b").group
        heartbeat = APPEND, 0, group.term + 1, 0, index - 1, group.log.term_at(index - 1), 0.0, []
        sim.world.act(sim["b"], lambda: sim["b"].deliver("c", list(heartbeat)))
        sim.run(0.02)
        assert group.leader_id == "c"
        assert not group.follower.on_vouch("c", group.term, index)


# --- the order of messages ---


@finds("vouch_for_other_effects")
def test_the_leader_does_not_vouch_for_messages_internal_records_large_values_or_flushes():
    with Sim(tunables=FIXED_LEADERS) as sim, sim.connect("c") as subscriber:
        subscriber("SUBSCRIBE news")
        sim.call("a", PUBLISH)
        vouches = sim.record(VOUCH)
        assert sim.call("b", PUBLISH) == 2
        assert len(sim.call("b", [b"SCRIPT", b"LOAD", b"return 1"])) == 40
        assert sim.call("b", [b"SET", b"large", bytes(1_100_000)]) == b"OK"
        sim.send("a", "SELECT 3", "SET key 1").replies(2)
        assert sim.call("b", "FLUSHDB") == sim.call("b", "FLUSHALL") == b"OK"
        assert not vouches


@finds("vouch_for_other_effects")
def test_a_vouch_does_not_pass_such_an_entry():
    with Sim(tunables=FIXED_LEADERS) as sim, sim.connect("c") as subscriber:
        subscriber("SUBSCRIBE news")
        sim.call("a", PUBLISH)
        vouches = sim.record(VOUCH)
        with unreported_commits(sim):
            publisher = sim.send("a", PUBLISH)
            sim.run(0.02)
            writer = sim.send("b", "SET key " + 200 * "x")  # a shorter batch would wait for the entry in flight
        assert (publisher.reply(), writer.reply(), vouches) == (2, b"OK", [])


@finds("vouch_while_observed")
def test_the_leader_does_not_vouch_while_a_client_caches():
    with Sim(tunables=FIXED_LEADERS) as sim, sim.connect("c") as cache:
        cache("HELLO 3")
        cache("CLIENT TRACKING ON")
        vouches, responses = sim.record(VOUCH), sim.record(FORWARDED)
        assert sim.call("b", "INCR n") == 1
        assert (len(vouches), len(responses)) == (0, 1)
