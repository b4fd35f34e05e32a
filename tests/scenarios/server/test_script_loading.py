"""Once EVAL has replied, EVALSHA finds its script on every shard."""

from __future__ import annotations

from hashlib import sha1

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.server.dispatch.script_loader import RETRY_S
from respkv.server.events.follow_ups import DEFER_REPLY, RELEASE_REPLY
from respkv.server.limits.disk_space import restriction_for
from respkv.shard.protocol.messages import FORWARD
from tests.sim.cluster import Sim
from tests.sim.faults.degraded import degrade

SCRIPT = "return redis.call('EXISTS', KEYS[1])"
SHA = sha1(SCRIPT.encode()).hexdigest()


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("through", ["a", "b"], ids=["follower", "leader"])
@pytest.mark.parametrize("in_multi", [False, True])
def test_a_pipelined_evalsha_finds_the_script_on_a_slow_shard(through, in_multi):
    with Sim(shards=3) as sim:
        (first,), (second,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        loads = sim.hold(FORWARD, sources="b", targets="c")
        run = ["EVAL", SCRIPT, 1, first]
        commands = [*(["MULTI", run, "EXEC"] if in_multi else [run]), ["EVALSHA_RO", SHA, 1, second]]
        client = sim.send(through, *commands)
        sim.run(0.2)
        loads.release()
        assert client.replies(len(commands))[-1] == 0


def test_only_the_clients_of_a_new_script_wait_for_the_other_shards():
    with Sim(shards=3) as sim:
        (key,) = sim.keys_of_shard(1)
        sim.call("a", f"SET {key} value")
        sim.connect("a")(["EVAL", "return 7", 1, key])
        commits = sim.hold_commits(2)
        first = sim.send("a", ["EVAL", SCRIPT, 1, key])
        others = [
            sim.send("a", f"STRLEN {key}"),
            sim.send("a", f"APPEND {key} s"),
            sim.send("a", ["EVAL", "return 7", 1, key]),
        ]
        sim.run(0.05)
        second = sim.send("c", ["EVAL", SCRIPT, 1, key])
        sim.run(0.05)
        assert [bool(each.socket.wait(0.01)) for each in (first, second, *others)] == [False, False, True, True, True]
        commits.release()
        assert (first.reply(), second.reply()) == (1, 1)


def test_a_known_script_needs_no_entry_and_no_further_message():
    with Sim(shards=3) as sim, sim.connect("a") as client:
        run = ["EVAL", SCRIPT, 1, *sim.keys_of_shard(1)]
        client(run)
        logs = [sim.replica(sim.leader(shard), shard).group.log for shard in range(3)]
        before, notices = [log.last_index for log in logs], sim.record(DEFER_REPLY, RELEASE_REPLY)
        assert client.pipeline(run, run) == [0, 0]
        assert ([log.last_index for log in logs], notices) == (before, [])


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("is_flushed", [False, True])
def test_an_unavailable_shard_delays_one_script_and_gets_all_when_it_returns(is_flushed):
    with Sim(shards=3) as sim, sim.connect("a") as client:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        outage = sim.hold(where=lambda message: message[1] == 2)
        client.send(["EVAL", "return 7", 1, key])
        assert client.socket.wait(DEFAULT_TUNABLES.follow_up_timeout_s + 0.2)
        assert client.reply() == 7
        sim.run(8)
        client.send(["EVAL", SCRIPT, 1, key])
        assert client.socket.wait(0.2)
        assert client.reply() == 0
        sim.run(5.5)
        if is_flushed:
            sim.act("b", lambda: sim.handle("b", 1).submit([b"SCRIPT", b"FLUSH"]))
        sim.run(7)
        outage.messages.clear()
        outage.release()
        sim.run(8)
        reply = client(["EVALSHA", SHA, 1, other])
        assert str(reply).startswith("NOSCRIPT") if is_flushed else reply == 0


def test_a_held_reply_survives_the_loss_of_the_leader():
    with Sim(shards=3) as sim:
        sim.hold_commits(2)
        client = sim.send("a", ["EVAL", SCRIPT, 1, *sim.keys_of_shard(1)])
        assert not client.socket.wait(0.2)
        sim.kill("b")
        assert client.reply() == 0


@pytest.mark.slow
def test_a_load_is_repeated_after_an_outage_of_the_shard_that_has_the_script():
    with Sim(shards=3) as sim, sim.connect("a") as client:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        unavailable = {2}
        outage = sim.hold(where=lambda message: message[1] in unavailable)
        assert client(["EVAL", SCRIPT, 1, key]) == 0
        unavailable.add(1)
        sim.run(15)
        outage.messages.clear()
        outage.release()
        sim.run(8)
        assert client(["EVALSHA", SHA, 1, other]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("refusal", ["OOM", "MISCONF"])
def test_a_script_reaches_the_shards_that_refuse_writes(refusal):
    with Sim(shards=3) as sim, sim.connect("a") as client:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        client(f"MSET {key} 1 {other} 1")
        for name in "abc":
            if refusal == "OOM":
                sim.call(name, "CONFIG SET maxmemory 1")
            else:
                degrade(sim[name])
        sim.run(5)
        client.send(f"SET {other} 2", ["EVAL", SCRIPT, 1, key], ["EVALSHA", SHA, 1, other])
        assert client.outcomes() == [refusal, 1, 1]


def test_a_load_is_repeated_if_the_leader_refuses_its_batch_for_lack_of_space():
    """The load shares a batch with writes. The whole batch fails, because a later one is in flight."""
    with Sim(shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        forwards = sim.hold(FORWARD, sources="a", targets="b")
        for _ in range(20):
            sim.send("a", f"SET {other} 1")
            sim.run(0.002)
        client = sim.send("a", ["EVAL", SCRIPT, 1, key])
        sim.run(0.03)
        forwards.release()
        forwards = sim.hold(FORWARD, sources="a", targets="b")
        sim.run(0.03)
        for _ in range(40):
            sim.send("a", f"SET {other} 1")
        sim.run(0.02)
        sim.act("b", lambda: sim.handle("b", 1).admission.refuse("files", restriction_for(90, 100), "majority"))
        forwards.release()
        assert client.reply() == 0
        sim.run(RETRY_S + 0.2)
        assert client(["EVALSHA", SHA, 1, other]) == 1
