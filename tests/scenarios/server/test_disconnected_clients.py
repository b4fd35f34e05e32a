"""The commands that a node has received take effect although their client resets the connection, as in Redis."""

import pytest

from respkv.server.clients.departed import GIVES_UP_AFTER_S
from tests.sim.cluster import Sim

SCRIPT = "EVAL return(redis.call('INCR',KEYS[1])) 1 {other}"
ROUND = ["INCR counter", "PUBLISH news m", "TIME"]  # TIME prevents merging, so each round waits for the last


@pytest.fixture
def sim():
    with Sim(shards=3, notify_keyspace_events="E$") as sim:
        yield sim


def send_and_reset(sim, *commands, waits_s=GIVES_UP_AFTER_S + 0.02):
    """Returns the client's ID, and the hold that keeps its first write in flight."""
    with sim.connect("a") as client:
        client_id, commits = client("CLIENT ID"), sim.hold_commits()
        client.send(*commands)
        sim.run(waits_s)
    sim.run(0.02)
    return client_id, commits


def final_count(sim, client_id, commits):
    commits.release()
    sim.run(1)
    assert not sim.call("a", f"CLIENT LIST ID {client_id}")
    return int(sim.call("a", "GET counter") or 0)


@pytest.mark.parametrize("between", ["PUBLISH news m", "MSET a 1 b 2 c 3", "INCR {other}", "UNSUBSCRIBE", SCRIPT])
def test_commands_that_wait_for_earlier_ones_are_executed(sim, between):
    commands = [
        each for shard in (0, 1, 2) * 2 for each in ("INCR counter", between.format(other=sim.keys_of_shard(shard)[0]))
    ]
    assert final_count(sim, *send_and_reset(sim, *commands)) == 6


@pytest.mark.parametrize("last", ["BLPOP jobs 0", "LPOP jobs", "QUIT", "MULTI", "SUBSCRIBE news"])
def test_the_client_is_removed_and_consumes_nothing(sim, last):
    sim.call("a", "RPUSH jobs job")
    assert final_count(sim, *send_and_reset(sim, *ROUND * 3, last, *ROUND)) == 3
    assert sim.call("a", "LLEN jobs") == 1
    assert sim.call("b", "PUBLISH news m") == 0


@pytest.mark.parametrize("move", ["RENAME {a}old {a}new", "renamenx {a}old {a}new", "SMOVE {a}old {a}new member"])
def test_a_move_that_replies_with_no_data_is_executed(sim, move):
    sim.call("a", "SADD {a}old member")
    assert final_count(sim, *send_and_reset(sim, *ROUND * 2, "SMEMBERS {a}old", move, *ROUND)) == 3
    assert sim.call("a", "SMEMBERS {a}new") == [b"member"]


@pytest.mark.parametrize("pop", ["GETSET k new", "set k new get", "GETEX k PXAT 1", "GET k|SET k new"])
def test_a_value_that_nobody_would_receive_is_not_replaced(sim, pop):
    sim.call("a", "SET k old")
    assert final_count(sim, *send_and_reset(sim, *ROUND * 2, *pop.split("|"), *ROUND)) == 2
    assert sim.call("a", "GET k") == b"old"


@pytest.mark.parametrize(("command", "count"), [("GETEX k EX 100", 3), ("LMOVE jobs taken LEFT LEFT", 2)])
def test_of_the_writes_that_keep_what_they_return_only_a_move_needs_its_client(sim, command, count):
    assert final_count(sim, *send_and_reset(sim, *ROUND * 2, command, *ROUND)) == count


@pytest.mark.parametrize("pop", [["LPOP jobs"], ["LRANGE jobs 0 0", "LTRIM jobs 1 -1"], ["MISSING", "DEL jobs"]])
def test_a_client_that_has_not_waited_pops_as_in_redis(sim, pop):
    sim.call("a", "RPUSH jobs job")
    assert final_count(sim, *send_and_reset(sim, *ROUND * 2, *pop, *ROUND, waits_s=0.001)) == 3
    assert sim.call("a", "LLEN jobs") == 0


def test_a_client_that_has_not_waited_never_blocks(sim):
    assert final_count(sim, *send_and_reset(sim, *ROUND * 2, "BLPOP jobs 0", *ROUND, waits_s=0.001)) == 2
    assert sim.connect("a").pipeline("RPUSH jobs job", "LLEN jobs") == [1, 1]


def test_a_transaction_whose_pop_is_already_queued_is_dropped(sim):
    sim.call("a", "RPUSH jobs job")
    assert final_count(sim, *send_and_reset(sim, *ROUND, "MULTI", "LPOP jobs", "EXEC")) == 1
    assert sim.call("a", "LLEN jobs") == 1


@pytest.mark.parametrize(
    ("read", "removal"),
    [("LRANGE jobs 0 0", "LTRIM jobs 1 -1"), ("SORT jobs ALPHA", "DEL jobs"), ("ZUNION 1 jobs", "DEL jobs")],
)
@pytest.mark.parametrize("rounds", [1, 3])
def test_a_read_and_a_removal_count_as_a_pop(sim, read, removal, rounds):
    sim.call("a", "RPUSH jobs job")
    pop = "MULTI", read, removal, "EXEC"
    assert final_count(sim, *send_and_reset(sim, *ROUND * rounds, *pop)) == rounds
    assert sim.call("a", "LLEN jobs") == 1


@pytest.mark.parametrize("before", ["GET other", "EXISTS cached", "INCR cached", "ZUNION", "ZUNION x cached"])
def test_a_key_that_was_not_read_is_removed(sim, before):
    sim.call("a", "SET cached 1")
    assert final_count(sim, *send_and_reset(sim, *ROUND * 2, before, "DEL cached", *ROUND)) == 3
    assert sim.call("a", "EXISTS cached") == 0


def test_client_kill_drops_the_backlog(sim):
    client_id, commits = send_and_reset(sim, *ROUND * 3)
    assert b"fd=-1" in sim.call("a", f"CLIENT LIST ID {client_id}")
    assert sim.call("a", f"CLIENT KILL ID {client_id}") == 1
    assert final_count(sim, client_id, commits) == 1


def test_commands_behind_a_blocking_command_are_dropped(sim):
    assert final_count(sim, *send_and_reset(sim, "BLPOP jobs 0", *ROUND)) == 0


def test_commands_that_wait_for_client_pause_are_dropped(sim):
    sim.call("a", "CLIENT PAUSE 500 WRITE")
    assert final_count(sim, *send_and_reset(sim, *ROUND)) == 0
