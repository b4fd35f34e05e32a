"""An aborted round leaves nothing behind, and its messages are not taken for those of another round."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from tests.scenarios.safety.cross_shard import STEP_S, X0, X1, X2, Y1, begin, commit_without_telling_b, three_shards
from tests.sim.mutations import finds

pytestmark = pytest.mark.usefixtures("replica_counts")

INCR_BOTH = ("MULTI", f"INCR {X1}", f"INCR {X2}", "EXEC")


def abort(sim, *commands, by_losing="c"):
    """Starts a round that `c` never hears of, and cuts a link of the coordinator. Its client retries after `heal`."""
    request = sim.hold(sources="a", targets="c")
    client = begin(sim, "a", *commands)
    sim.disconnect("a", by_losing)
    request.discard()
    sim.run(STEP_S)
    return client


# -- messages


@finds("any_decision_commits")
def test_a_participant_that_misses_an_abort_does_not_take_an_earlier_decision_for_its_own():
    with three_shards() as sim:
        client = abort(sim, *INCR_BOTH, by_losing="b")
        sim.heal()
        assert client.outcomes()[-1] == [1, 1]


@finds("responses_of_any_round")
def test_the_response_to_an_aborted_round_does_not_answer_the_next_one():
    with three_shards() as sim:
        responses = sim.hold(sources="b", targets="a")
        abort(sim, *INCR_BOTH)
        client = begin(sim, "a", "MULTI", f"SET {X0} 1", f"INCRBY {X1} 10", "EXEC")
        responses.release()
        assert client.outcomes()[-1] == [b"OK", 10]


@finds("outcomes_of_any_round")
def test_an_abort_that_arrives_with_the_commit_of_the_previous_round_does_not_undo_it():
    with three_shards() as sim:
        outcomes = commit_without_telling_b(sim, f"MSET {X0} 1 {X1} 1")
        abort(sim, *INCR_BOTH)
        outcomes.release()
        assert sim.call("b", f"GET {X1}") == b"1"


# -- state in memory


@finds("abort_keeps_pages")
def test_an_abort_discards_the_changes_to_cached_pages():
    with three_shards(tunables=Tunables(page_items_max=4)) as sim:
        sim.call("b", f"HSET {Y1} " + " ".join(f"{field} 0" for field in "abcdefghijkl"))
        abort(sim, "MULTI", f"HINCRBY {Y1} a 1", f"INCR {X2}", "EXEC")
        assert sim.call("b", f"HGET {Y1} a") == b"0"


@finds("abort_keeps_waiters_served")
def test_a_waiter_that_an_aborted_round_has_served_is_queued_again():
    with three_shards() as sim:
        waiter = begin(sim, "b", f"BLPOP {Y1} 0")
        abort(sim, "MULTI", f"RPUSH {Y1} item", f"INCR {X2}", "EXEC")
        sim.heal()
        assert waiter.outcome(within_s=3) == [Y1.encode(), b"item"]


@finds("abort_keeps_libraries")
def test_the_functions_of_an_aborted_load_cannot_be_called():
    function = "{function_name='f', callback=function() return 1 end, flags={'no-writes'}}"
    with three_shards() as sim:
        abort(sim, ["FUNCTION", "LOAD", f"#!lua name=lib\nredis.register_function{function}"])
        assert str(sim.call("b", f"FCALL_RO f 1 {X1}")) == "ERR Function not found"
