"""When the wall clocks are corrected, what is set afterwards keeps its time, and a brief jump harms no older key."""

from __future__ import annotations

import random
from itertools import chain

import pytest

from respkv.constants.tunables import Tunables
from respkv.peers.messages import PING
from tests.sim.archiver import set_clocks
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

HOUR_S = 3600
PENDING_S = 3.0
NOTICE_S = 0.15  # until the nodes have told each other of a jump
TUNABLES = Tunables(clock_jump_accepted_after_s=PENDING_S)
RELATIVE = {
    "set": ["SET set v EX 10"],
    "setex": ["SETEX setex 10 v"],
    "psetex": ["PSETEX psetex 10000 v"],
    "msetex": ["MSETEX 1 msetex v PX 10000"],
    "increx": ["INCREX increx EX 10"],
    "getex": ["SET getex v", "GETEX getex EX 10"],
    "expire": ["SADD expire v", "EXPIRE expire 10"],
    "pexpire": ["RPUSH pexpire v", "PEXPIRE pexpire 10000"],
    "script": [["EVAL", "return redis.call('SET', KEYS[1], 'v', 'EX', 10)", "1", "script"]],
    "restore": [["EVAL", "return redis.call('RESTORE', KEYS[1], 10000, redis.call('DUMP', 'set'))", "1", "restore"]],
}
FIELDS = {
    "hexpire": ["HSET hexpire f v", "HEXPIRE hexpire 10 FIELDS 1 f"],
    "hpexpire": ["HSET hpexpire f v", "HPEXPIRE hpexpire 10000 FIELDS 1 f"],
    "hsetex": ["HSETEX hsetex EX 10 FIELDS 1 f v"],
    "hgetex": ["HSET hgetex f v", "HGETEX hgetex PX 10000 FIELDS 1 f"],
}


def step_clocks(sim, seconds, names=""):
    sim.run(0.05)  # a node that has only just started accepts a jump at once
    for name in names or sim.running:
        sim[name].wall_offset_s += seconds
    if len(sim.running) > 1:
        sim.run(NOTICE_S)


def execute(client, *commands):
    replies = client.pipeline(*commands)
    assert not any(isinstance(reply, Exception) for reply in replies), replies
    return replies


@pytest.mark.parametrize("database", [0, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("step_s", [2 * HOUR_S, -8 * HOUR_S])
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_deadline_that_is_set_after_a_correction_comes_on_time(nodes, step_s, database):
    with Sim(nodes, tunables=TUNABLES) as sim:
        client = sim.connect(sim.running[-1])
        execute(client, f"SELECT {database}", "SET before 1")
        step_clocks(sim, step_s)
        at_s = round(sim["a"].wall_s()) + 10
        execute(client, *chain(*RELATIVE.values(), *FIELDS.values()), f"SET absolute v EXAT {at_s}")
        names = [*RELATIVE, *FIELDS, "absolute"]
        for left_s in (10, 6, 2):
            ttls_ms = execute(client, *(f"PTTL {key}" for key in RELATIVE))
            ttls_ms += chain(*execute(client, *(f"HPTTL {key} FIELDS 1 f" for key in FIELDS)))
            assert ttls_ms == pytest.approx([1000 * left_s] * len(ttls_ms), abs=200)
            assert client("EXPIRETIME absolute") == at_s
            assert client(["EXISTS", *names]) == len(names)
            sim.run(4)
        assert client(["EXISTS", *names]) == 0


@finds("ttl_ignores_pending_jump", "jump_not_announced")
def test_a_lock_that_is_taken_after_a_correction_outlasts_its_leader():
    with Sim(tunables=TUNABLES) as sim:
        pings = sim.record(PING, sources="b")
        sim.run_until(lambda: pings, "the next ping is a second away")
        step_clocks(sim, 2 * HOUR_S, "ab")
        assert sim.call("b", "SET lock first NX EX 3600") == b"OK"
        sim.kill("a")
        sim.rejoin("a")
        sim.run(PENDING_S + 1)
        assert sim.call("c", "SET lock second NX EX 3600") is None
        assert 3580 < sim.call("c", "TTL lock") < 3600


def test_a_correction_that_only_reaches_the_time_of_the_log_lengthens_no_ttl():
    """The machine has booted late, with data."""
    with Sim(1, tunables=TUNABLES) as sim:
        sim.call("a", "SET older v EX 100")
        set_clocks(sim, a=-2 * HOUR_S)
        step_clocks(sim, 2 * HOUR_S)
        sim.call("a", "SET newer v EX 100")
        sim.run(PENDING_S + 1)
        assert sim.call("a", "TTL newer") == 96
        assert 90 < sim.call("a", "TTL older") <= 96


@pytest.mark.parametrize("jump_s", [HOUR_S, -HOUR_S])
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_brief_jump_shortens_no_ttl(nodes, jump_s):
    with Sim(nodes, tunables=TUNABLES) as sim:
        client = sim.connect("a")
        client("SET older v EX 100")
        step_clocks(sim, jump_s)
        client("SET newer v EX 100")
        sim.run(2)
        assert client("TTL older") == 98
        step_clocks(sim, -jump_s)
        sim.run(PENDING_S + 1)
        assert (client("TTL older"), client("TTL newer")) == (94, 94 + max(0, jump_s))


def test_a_ttl_of_zero_deletes_at_once_while_a_jump_is_pending():
    with Sim(1, tunables=TUNABLES) as sim:
        client = sim.connect("a")
        execute(client, "MSET zero v negative v", "HSET hash f v g v")
        step_clocks(sim, HOUR_S)
        execute(client, "EXPIRE zero 0", "PEXPIRE negative -1", "HEXPIRE hash 0 FIELDS 1 f")
        execute(client, "HGETEX hash EX 0 FIELDS 1 g", "HSETEX new EX 0 FIELDS 1 f v")
        assert client("DBSIZE") == 0


@pytest.mark.slow
def test_the_jump_of_the_leaders_clock_alone_lengthens_nothing():
    with Sim(tunables=TUNABLES) as sim:
        sim["a"].wall_offset_s += HOUR_S
        sim.call("a", "SET key v PX 500")
        sim.run(0.6)
        assert sim.call("a", "GET key") is None


@pytest.mark.parametrize("step_s", [2 * HOUR_S, -8 * HOUR_S])
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_streams_use_the_corrected_time(nodes, step_s):
    with Sim(nodes, tunables=TUNABLES) as sim:
        client = sim.connect("a")
        client("XGROUP CREATE jobs g 0 MKSTREAM")
        step_clocks(sim, step_s)
        ids = execute(client, *["XADD jobs * job 1"] * 3)
        assert int(ids[0].split(b"-")[0]) == pytest.approx(1000 * sim["a"].wall_s(), abs=600)
        execute(client, "XREADGROUP GROUP g one STREAMS jobs >", "XAUTOCLAIM jobs g two 0 0 COUNT 1")
        execute(client, [b"XCLAIM", b"jobs", b"g", b"three", b"0", ids[2]])
        assert len(client("XPENDING jobs g - + 10")) == 3
        sim.run(PENDING_S + 2)
        idle_ms = [row[2] for row in client("XPENDING jobs g - + 10")]
        assert idle_ms == pytest.approx([5000 if step_s > 0 else 0] * 3, abs=600)  # the earlier time might be undone


@pytest.mark.parametrize("is_ahead", [False, True])
@pytest.mark.parametrize("jump_s", [HOUR_S, -HOUR_S])
def test_a_brief_jump_makes_no_pending_entry_idle_and_no_unix_time_early(jump_s, is_ahead):
    with Sim(1, tunables=TUNABLES) as sim:
        client, deliver = sim.connect("a"), ["XADD jobs * job 1", "XREADGROUP GROUP g one STREAMS jobs >"]
        client("XGROUP CREATE jobs g 0 MKSTREAM")
        step_clocks(sim, -8 * HOUR_S * is_ahead)
        sim.run(PENDING_S + 1)
        at_s = round(sim["a"].wall_s()) + 600
        execute(client, *deliver)
        for step_s in (jump_s, -jump_s):
            step_clocks(sim, step_s)
            execute(client, *deliver, f"SET key v NX EXAT {at_s}")
            assert client("XAUTOCLAIM jobs g two 60000 0")[1] == []
        assert client("TTL key") >= 598


def test_a_new_leader_expires_nothing_while_a_second_backward_jump_is_pending():
    with Sim(tunables=TUNABLES) as sim:
        sim.call("a", "SET key v EX 600")
        step_clocks(sim, -HOUR_S)
        sim.run(PENDING_S + 1)
        step_clocks(sim, -HOUR_S)
        sim.run(1.2)  # until the time record is renewed
        sim.transfer(0, "b")
        sim.run(0.5)
        assert sim.call("b", "TTL key") > 590


def test_a_key_that_a_pending_jump_would_expire_has_a_ttl():
    with Sim(1, tunables=TUNABLES) as sim:
        sim.call("a", "SET key v EX 3600")
        step_clocks(sim, HOUR_S)
        sim.run(0.1)
        assert sim.call("a", "PTTL key") == 1


@pytest.mark.parametrize("step_s", [2 * HOUR_S, -8 * HOUR_S])
def test_no_write_is_lost_in_the_moment_when_a_jump_is_accepted(step_s):
    with Sim(1, tunables=Tunables(clock_jump_accepted_after_s=0.1)) as sim:
        client = sim.connect("a")
        for _ in range(4):  # at different moments between two ticks
            step_clocks(sim, step_s)
            for _ in range(60):
                at_s = round(sim["a"].wall_s()) + 600
                replies = execute(client, f"SET absolute v EXAT {at_s}", "SET relative v EX 600")
                sim.run(0.003)
                assert (replies, client("EXISTS absolute relative")) == ([b"OK"] * 2, 2)


def test_an_entry_that_was_delivered_before_the_clock_was_set_back_is_still_listed():
    with Sim(1, tunables=TUNABLES) as sim:
        client = sim.connect("a")
        execute(client, "XGROUP CREATE jobs g 0 MKSTREAM", "XADD jobs * job 1", "XREADGROUP GROUP g one STREAMS jobs >")
        step_clocks(sim, -HOUR_S)
        sim.run(PENDING_S + 1)
        assert [row[1:] for row in client("XPENDING jobs g - + 10")] == [[b"one", 0, 1]]


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(12))
def test_no_ttl_is_shortened_by_anything_but_a_later_forward_jump(seed):
    """The clocks jump in both directions, briefly or for good, while leaders change and shards come and go."""
    rng, expected, shards = random.Random(seed), {}, 2
    with Sim(rng.choice((1, 3)), shards, seed=seed, tunables=TUNABLES) as sim:
        for step in range(12):
            match rng.choice(("jump", "jump", "restart", "reshard")):
                case "jump":
                    step_clocks(sim, jump_s := rng.choice((-1, 1)) * rng.choice((5, 100, HOUR_S)))
                    expected = {key: at_s - max(0, jump_s) for key, at_s in expected.items()}
                case "restart":
                    sim.kill(name := rng.choice(sim.running))
                    sim.rejoin(name)
                case "reshard" if len(sim.world.shards) == 2:
                    sim.operate(f"ADD-SHARD {shards}")
                    shards += 1
                case "reshard":
                    sim.operate(f"REMOVE-SHARD {rng.choice(list(sim.world.shards)[1:])}")
            client, keys = (
                sim.connect(rng.choice(sim.running)),
                [f"{step}:{number}" for number in range(rng.choice((1, 8)))],
            )
            expected |= dict.fromkeys(keys, sim.world.now + 20 * HOUR_S)
            execute(client, *(f"SET {key} v EX {20 * HOUR_S}" for key in keys))
            sim.run(rng.choice((0, 1, PENDING_S + 1)))
        sim.run(PENDING_S + 1)
        ttls_s = execute(client, *(f"TTL {key}" for key in expected))
        early_s = {
            key: at_s - sim.world.now - ttl_s for (key, at_s), ttl_s in zip(expected.items(), ttls_s, strict=True)
        }
        assert max(early_s.values()) < 2, early_s
