"""What can happen while an execution is suspended: settings change, clients time out, or a script is killed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.scenarios.cluster.changes import waiters
from tests.sim.cluster import Sim
from tests.sim.executions import ENDLESS, slow_down, slow_scripts

BLOCKING = [
    "BLPOP list 0",
    "BRPOP list 0",
    "BLMPOP 0 1 list LEFT",
    "BLMOVE list target LEFT RIGHT 0",
    "BRPOPLPUSH list target 0",
    "BZPOPMIN zset 0",
    "BZPOPMAX zset 0",
    "BZMPOP 0 1 zset MIN",
    "XREAD BLOCK 0 STREAMS stream $",
    "XREADGROUP GROUP group consumer BLOCK 0 STREAMS stream >",
]


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1) as sim:
        slow_scripts(sim)
        yield sim


def script(text: str, *args: str, name: str = "EVAL") -> list[str]:
    return [name, text, "0", *args]


def wait_for_script(sim: Sim, last_word: bytes) -> None:
    def runs() -> bool:
        running = sim.call("a", "FUNCTION STATS")[1]
        return running is not None and running[3][-1] == last_word

    sim.run_until(runs, "the script runs")


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("read", ["XRANGE s - +", "XREVRANGE s + -", "XINFO STREAM s FULL COUNT 0"])
def test_a_large_reply_of_a_slow_execution_leaves_the_stream_unchanged(read: str) -> None:
    """The reply refers to the entries in the page cache, and is encoded and freed while the execution is suspended."""
    with Sim(nodes=1) as sim:
        client, replica = sim.connect("a"), sim.replica("a")
        assert client(script("for i = 1, 20000 do redis.call('XADD', 's', i, 'field', i) end")) is None
        slow_down(replica, lambda: True)
        client.send("SET before read", read)  # a read after a write is executed in the write's batch
        sim.run_until(lambda: replica.leader_role.execution.is_slow)
        assert client.reply() == b"OK"
        assert client.reply()
        assert client("XRANGE s - +") == [[b"%d-0" % i, [b"field", b"%d" % i]] for i in range(1, 20001)]


@pytest.mark.parametrize(("before", "after"), [("allkeys-lfu", "noeviction"), ("noeviction", "allkeys-lfu")])
def test_the_eviction_policy_can_change_during_a_script(sim: Sim, before: str, after: str) -> None:
    admin = sim.client("a")
    admin.config_set("maxmemory-policy", before)
    admin.set("k", "v")
    client = sim.send("a", script(ENDLESS, "endless"))
    wait_for_script(sim, b"endless")
    admin.config_set("maxmemory-policy", after)
    admin.script_kill()
    assert "killed" in str(client.reply())
    if after == "allkeys-lfu":
        assert admin.object("FREQ", "k") >= 0
    assert admin.set("k", "w")


def test_notifications_enabled_during_a_script_omit_its_discarded_writes(sim: Sim) -> None:
    admin, events = sim.client("a"), sim.send("a", "SUBSCRIBE __keyevent@0__:set")
    assert events.reply()[0] == b"subscribe"
    client = sim.send("a", script("while true do redis.call('SET', 'discarded', 1) end", "writer"))
    wait_for_script(sim, b"writer")
    admin.config_set("notify-keyspace-events", "EA")
    sim.run(0.2)
    admin.script_kill()
    assert "killed" in str(client.reply())
    admin.set("kept", 1)
    assert events.reply()[-1] == b"kept"


def test_a_lower_busy_threshold_applies_to_the_running_script(sim: Sim) -> None:
    sim.call("a", "CONFIG SET busy-reply-threshold 0")
    sim.send("a", script(ENDLESS, "endless"))
    wait_for_script(sim, b"endless")
    sim.call("a", "CONFIG SET busy-reply-threshold 1")
    client = sim.send("a", "SET k v")
    assert client.socket.wait(1)
    assert str(client.reply()).startswith("BUSY")


def test_the_second_slow_script_of_a_transaction_can_be_killed(sim: Sim) -> None:
    client = sim.send("a", "MULTI", script("for i = 1, 1e5 do end", "first"), script(ENDLESS, "second"), "EXEC")
    wait_for_script(sim, b"first")
    wait_for_script(sim, b"second")
    sim.call("a", "SCRIPT KILL")
    assert "killed" in str(client.replies(4)[-1])


@pytest.mark.parametrize("name", ["EVAL", "EVAL_RO"])
def test_a_script_that_called_info_can_be_killed(sim: Sim, name: str) -> None:
    slow_down(sim.replica("a"), lambda: True)
    client = sim.send("a", script(f"redis.call('INFO') {ENDLESS}", "info", name=name))
    wait_for_script(sim, b"info")
    sim.call("a", "SCRIPT KILL")
    assert "killed" in str(client.reply())


def test_a_script_can_call_command_info(sim: Sim) -> None:
    assert sim.call("a", script("return #redis.call('COMMAND', 'INFO')")) == sim.call("a", "COMMAND COUNT")


@pytest.mark.parametrize("name", ["a", "b"], ids=["leader", "follower"])
def test_blocking_commands_time_out_with_nil(name: str) -> None:
    """CLIENT UNBLOCK takes the same path as the timeout, at a moment that the test controls."""
    with Sim() as sim:
        slow_scripts(sim)
        control = sim.connect(name)
        for each in "abc":
            sim.call(each, "CONFIG SET busy-reply-threshold 100")
        control("XGROUP CREATE stream group $ MKSTREAM")
        workers = [sim.send(name, "CLIENT ID", command) for command in BLOCKING]
        ids = [worker.reply() for worker in workers]
        sim.run_until(lambda: waiters(sim, name, 0) == len(workers))
        sim.send(name, script(f"redis.call('RPUSH', 'list', 'rolled back') {ENDLESS}"))
        sim.run_until(lambda: sim.replica("a").leader_role.execution.is_suspended)
        sim.run_until(lambda: str(control("SET barrier 1")).startswith("BUSY"), "a busy script")
        assert [control(f"CLIENT UNBLOCK {each} TIMEOUT") for each in ids] == [1] * len(ids)
        sim.run(0.5)  # the leader rejects the queued cancellations
        assert str(control("SET barrier 1")).startswith("BUSY")
        assert control("SCRIPT KILL") == b"OK"
        assert [worker.reply() for worker in workers] == [None] * len(workers)
        sim.run_until(lambda: control("RPUSH list kept") == 1, "a write")
        assert control("LRANGE list 0 -1") == [b"kept"]
