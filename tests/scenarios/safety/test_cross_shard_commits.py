"""A round holds its participants, commits only once all have prepared, and keeps its place in a client's pipeline."""

from __future__ import annotations

import pytest

from respkv.shard.cross_shard.messages import CoordinatorAlive
from tests.scenarios.safety.cross_shard import (
    STEP_S,
    X0,
    X1,
    X2,
    Y1,
    begin,
    commit_without_telling_b,
    slow_commits,
    three_shards,
)
from tests.sim.mutations import finds

pytestmark = pytest.mark.usefixtures("replica_counts")

INCR_BOTH = ("MULTI", f"INCR {X0}", f"INCR {X1}", "EXEC")

# -- holding a participant


@finds("round_begins_early")
def test_a_round_waits_for_a_write_in_flight():
    with three_shards() as sim:
        slow_commits(sim, "b", 0.2)
        writer = begin(sim, "b", f"INCR {X1}")
        assert (sim.send("a", *INCR_BOTH).outcomes()[-1], writer.reply()) == ([1, 2], 1)


@finds("commands_while_prepared", "plain_sets_while_prepared")
def test_writes_wait_until_a_prepared_shard_has_settled():
    with three_shards() as sim:
        outcome = commit_without_telling_b(sim, f"MSET {X0} 10 {X1} 10")
        writers = [begin(sim, "b", write) for write in (f"SET {X1} 20", f"INCR {X1}")]
        sim.run(0.2)  # a tick makes the shard look at its waiting writes
        outcome.release()
        assert [*(writer.reply() for writer in writers), sim.call("b", f"GET {X1}")] == [b"OK", 21, b"21"]


@finds("sets_before_first_entry", "intent_not_taken_over")
def test_a_new_leader_settles_a_stored_intent_before_its_first_write():
    """The SET arrives before the first entry of the new term is applied."""
    with three_shards() as sim:
        outcome = commit_without_telling_b(sim, f"MSET {X0} 1 {X1} 1")
        sim.kill("b")
        outcome.discard()
        slow_commits(sim, "b", 0.2)
        sim.start("b")
        sim.run_until(lambda: sim["b"].accepts_clients and sim.replica("b", 1).group.leader, "b leads again")
        assert not sim.replica("b", 1).group.readable
        assert [sim.call("b", f"SET {X1} 2"), sim.call("b", f"GET {X1}")] == [b"OK", b"2"]


@finds("no_entry_between_rounds")
def test_continuous_rounds_do_not_starve_a_single_shard_write():
    """Each round reaches `b` before the previous one is settled."""
    with three_shards() as sim:
        slow_commits(sim, "b", 0.02)
        for step in range(50):
            sim.send("a", *INCR_BOTH)
            sim.run(0.01)
            if step == 10:
                writer = sim.send("b", f"SET {Y1} 1")
        assert writer.has_reply


# -- preparing and deciding


@finds("prepared_before_commit", "decision_before_prepare")
def test_a_commit_waits_for_a_slow_prepare():
    with three_shards() as sim:
        slow_commits(sim, "b", 0.2)
        assert [sim.call("a", f"MSET {X0} 1 {X1} 1"), sim.call("b", f"GET {X1}")] == [b"OK", b"1"]


def test_the_keepalives_of_a_slow_participant_keep_its_round_from_being_aborted():
    with three_shards() as sim:
        slow_commits(sim, "b", 1.5)
        assert sim.call("a", f"MSET {X0} 1 {X1} 1") == b"OK"
        assert len(sim.events("prepare_proposed", shard=1)) == 2  # with that of `three_shards`
        sim.repair_disk("b")


@finds("commit_announced_early", "abort_after_decision", "outcome_read_from_state")
def test_participants_learn_no_outcome_while_the_decision_is_in_flight():
    """Node `b` loses its link to the coordinator meanwhile, and asks for the outcome."""
    with three_shards() as sim:
        slow_commits(sim, "a", 0.5)
        writer = begin(sim, "a", f"MSET {X0} 1 {X1} 1 {X2} 1")
        reader = begin(sim, "c", f"GET {X2}")
        assert (reader.has_reply, sim.call("a", f"GET {X0}")) == (False, b"0")
        sim.reconnect("a", "b")
        assert [writer.reply(), reader.reply(), sim.call("b", f"GET {X1}")] == [b"OK", b"1", b"1"]


@finds("abandoned_while_preparing")
def test_a_participant_whose_intent_is_in_flight_does_not_give_up_on_a_silent_coordinator():
    """Its reply still reaches the coordinator, which commits."""
    with three_shards() as sim:
        slow_commits(sim, "b", 1.5)
        writer = sim.send("a", f"MSET {X0} 1 {X1} 1")
        sim.run_until("prepare_proposed", on="b")
        keepalives = sim.hold(CoordinatorAlive.__struct_config__.tag, targets="b")
        sim.run_until("prepare_committed", on="b")
        assert keepalives.messages
        sim.repair_disk("b")
        assert [writer.reply(), sim.call("b", f"GET {X1}")] == [b"OK", b"1"]


def outlast_patience_of_b(sim, *commands):
    """Starts a round that `c` delays. Node `b` executes its first request and then hears nothing, so it may give up.

    Returns the round's client, that of a later `SET X1 10`, and the holds of the messages to and from `b`.
    """
    slow_commits(sim, "c", 2.0)
    begin(sim, "c", f"SET {X2} 1")
    client = begin(sim, "a", *commands)
    sim.repair_disk("c")
    to_b, from_b = sim.hold(sources="a", targets="b"), sim.hold(sources="b", targets="a")
    sim.run(1.3)
    return client, begin(sim, "b", f"SET {X1} 10"), to_b, from_b


@finds("read_only_not_prepared")
def test_a_participant_that_has_only_read_stays_held_while_the_coordinator_is_silent():
    with three_shards() as sim:
        transaction = "MULTI", f"GET {X1}", f"SET {X0} 2", f"SET {X2} 2", "EXEC"
        client, writer, _, _ = outlast_patience_of_b(sim, *transaction)
        assert (client.outcomes()[-1], writer.has_reply) == ([b"0", b"OK", b"OK"], False)


@finds("follow_up_without_run")
def test_a_participant_that_has_left_a_round_declines_its_next_request():
    script = "return {redis.call('GET', KEYS[1]), redis.call('GET', KEYS[2]), redis.call('INCR', KEYS[1])}"
    with three_shards() as sim:
        client, writer, to_b, from_b = outlast_patience_of_b(sim, ["EVAL", script, 2, X1, X2])
        from_b.discard()  # the coordinator does not learn that b has left
        to_b.release()
        assert [writer.reply(), client.reply()] == [b"OK", [b"10", b"1", 11]]


# -- clients


@finds("remote_watches_ignored", "watches_compared_last")
def test_a_write_of_a_watched_key_on_a_third_shard_aborts_the_transaction():
    with three_shards() as sim:
        client = sim.connect("d")
        assert [client(f"WATCH {X1}"), sim.call("b", f"SET {X1} 1")] == [b"OK", b"OK"]
        assert client.pipeline("MULTI", f"INCR {X0}", f"INCR {X2}", "EXEC")[-1] is None
        assert client(f"MGET {X0} {X2}") == [b"0", b"0"]


@finds("earlier_commands_not_awaited", "later_commands_not_held", "commands_after_exec_not_held")
def test_a_cross_shard_write_neither_overtakes_nor_is_overtaken_within_its_pipeline():
    """The commands arrive separately, or they would be merged into one transaction."""
    with three_shards(ordered_pipelines=False) as sim:  # which would order them a second time
        first_write = sim.hold(sources="d", targets="b")
        client = begin(sim, "d", f"SET {X1} 1")
        client.send(f"MSET {X0} 2 {X1} 2")
        sim.run(STEP_S)
        first_write.release()
        assert [*client.outcomes(), client(f"GET {X1}")] == [b"OK", b"OK", b"2"]
        for write, value in ([f"MSET {X0} 3 {X1} 3"], b"3"), (INCR_BOTH, b"4"):
            request = sim.hold(sources="d", targets="a")
            client.send(*write)
            sim.run(0.001)
            client.send(f"GET {X1}")
            sim.run(STEP_S)
            request.release()
            assert client.outcomes()[-1] == value
