"""No read sees half of a cross-shard write: it waits for locked keys, and validates what it has read without locks."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.shard.protocol.messages import READ
from tests.scenarios.safety.cross_shard import STEP_S, X0, X1, X2, Y1, begin, commit_without_telling_b, three_shards
from tests.sim.mutations import finds

pytestmark = pytest.mark.usefixtures("replica_counts")

# -- locked keys


def read_while_prepared(read, *, write=f"DEL {X0} {X1}", value="old", **options):
    """Returns the replies of shard 1's leader and of a forwarding node, once the deletion of `X1` is acknowledged."""
    with three_shards(**options) as sim:
        sim.call("b", f"SET {X1} {value}")
        assert sim.call("b", f"GET {X1}") == value.encode()  # fills the read cache
        outcome = commit_without_telling_b(sim, write)
        readers = [sim.send(name, read) for name in "bd"]
        sim.run(STEP_S)
        outcome.release()
        return [reader.reply() for reader in readers]


@finds("plain_get_ignores_locks", "cached_get_ignores_locks")
def test_a_get_waits_for_a_locked_key():
    assert read_while_prepared(f"GET {X1}") == [None, None]


@finds("large_read_ignores_locks")
def test_a_get_waits_for_a_locked_large_value():
    assert read_while_prepared(f"GET {X1}", value="v" * 5000, tunables=Tunables(large_value_bytes=100)) == [None, None]


@finds("answer_ignores_locks", "read_ignores_locks")
def test_any_other_read_waits_for_a_locked_key():
    assert read_while_prepared(f"STRLEN {X1}") == [0, 0]


@finds("keyless_read_ignores_locks")
def test_a_read_that_names_no_keys_waits_for_the_intent():
    assert read_while_prepared("RANDOMKEY", write=f"DEL {X0} {X1} {X2}") == [None, None]


@finds("flush_locks_nothing")
def test_a_prepared_flushall_locks_all_keys():
    assert read_while_prepared(f"GET {X1}", write="FLUSHALL") == [None, None]


@finds("locks_of_previous_round")
def test_a_round_locks_its_own_keys_and_not_those_of_the_previous_round():
    with three_shards() as sim:
        sim.call("b", f"SET {Y1} 0")
        for written, other in ((X1, Y1), (Y1, X1)):
            outcome = commit_without_telling_b(sim, f"MSET {X0} new {written} new")
            locked, free = sim.send("b", f"GET {written}"), begin(sim, "b", f"EXISTS {other}")
            was_free = free.has_reply
            outcome.release()
            assert (locked.reply(), was_free) == (b"new", True)
            sim.run(STEP_S)


# -- reads without locks


def begin_split_read(sim):
    """Starts an MGET that reads `X1` now, and `X2` when the hold is released. Returns the client and the hold."""
    second_read = sim.hold(sources="d", targets="c")
    return begin(sim, "d", f"MGET {X1} {X2}"), second_read


@finds("validation_ignores_writes")
def test_a_read_is_repeated_if_a_key_was_written_between_its_parts():
    with three_shards() as sim:
        reader, second_read = begin_split_read(sim)
        assert begin(sim, "a", f"MSET {X1} 1 {X2} 1").reply() == b"OK"
        second_read.release()
        assert reader.reply() == [b"1", b"1"]


@finds("last_shard_never_validated")
def test_the_last_shard_is_validated_if_another_has_replied_after_it():
    with three_shards() as sim:
        first_read = sim.hold(sources="d", targets="b")
        reader = begin(sim, "d", f"MGET {X1} {X2}")
        assert begin(sim, "a", f"MSET {X1} 1 {X2} 1").reply() == b"OK"
        first_read.release()
        assert reader.reply() == [b"1", b"1"]


def test_a_read_with_one_remote_shard_validates_only_the_local_one():
    with three_shards(read_mode="lease") as sim:
        requests = sim.record(READ, sources="b")
        assert sim.call("b", f"EXISTS {X2} {X1}") == 2
        assert len(requests) == 1
        remote_read = sim.hold(sources="b", targets="c")
        reader = begin(sim, "b", f"MGET {X2} {X1}")
        assert begin(sim, "a", f"MSET {X1} 1 {X2} 1").reply() == b"OK"
        remote_read.release()
        assert reader.reply() == [b"1", b"1"]


@finds("validation_ignores_locks")
def test_a_read_is_repeated_if_a_key_was_locked_between_its_parts():
    with three_shards() as sim:
        reader, second_read = begin_split_read(sim)
        outcome = commit_without_telling_b(sim, f"MSET {X1} 1 {X2} 1")
        second_read.release()
        sim.run(2 * STEP_S)
        outcome.release()
        assert reader.reply() == [b"1", b"1"]


@finds("validation_ignores_expiry")
def test_a_read_is_repeated_if_a_key_has_expired_between_its_parts():
    with three_shards() as sim:
        assert sim.call("b", "DEBUG SET-ACTIVE-EXPIRE 0") == b"OK"  # the deletion would count as a write
        sim.call("b", f"SET {X1} 1 PX 40")
        reader, second_read = begin_split_read(sim)
        sim.call("b", f"SET {Y1} 1")  # advances the shard's time, so the GET needs no entry
        assert [sim.call("b", f"GET {X1}"), sim.call("c", f"SET {X2} 1")] == [None, b"OK"]
        second_read.release()
        assert reader.reply() == [None, b"1"]
        sim.call("b", "DEBUG SET-ACTIVE-EXPIRE 1")
