"""What the Sentinel port and the data clients see when the master is partitioned or degraded."""

from __future__ import annotations

import pytest
import redis

from respkv.admin.client import parse_info
from tests.scenarios.faults.sentinel import agreed_master, fail_over, master_of
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.node import address_of
from tests.sim.sockets import RedisConnection


@pytest.fixture
def sim():
    with Sim(sentinel_port=26379) as sim:
        yield sim


def test_the_listed_replicas_report_that_role_and_accept_writes(sim):
    master = address_of(agreed_master(sim))
    for name in "abc":
        role = [b"master"] if name == master.id else [b"slave", master.host.encode(), master.port, b"connected"]
        with sim.connect(name) as wire:
            assert wire("ROLE")[: len(role)] == role
            assert b"role:master" in wire("INFO replication")
            assert wire("SET key value") == wire("CLIENT SETINFO LIB-NAME ioredis") == b"OK"
            assert b"role:" + role[0] in wire("INFO replication")


@pytest.mark.slow
def test_a_node_without_a_majority_names_no_master_and_closes_data_clients(sim):
    master = agreed_master(sim)
    idle, blocked, cluster_view = sim.connect(master), sim.connect(master), sim.connect(master, cluster_view=True)
    assert idle("PING") == cluster_view("PING") == b"PONG"
    blocked.send("BLPOP nothing 0")
    sim.isolate(master)
    agreed_master(sim, "abc".replace(master, ""))
    assert idle.rest() == b""
    blocked.rest()
    assert master_of(sim, master) is None
    pool = redis.ConnectionPool(RedisConnection, connect=lambda: sim.socket(master, sentinel=True), protocol=2)
    client = redis.Redis(connection_pool=pool)
    with pytest.raises(redis.ResponseError, match="IDONTKNOW"):
        client.sentinel_master("mymaster")
    assert client.sentinel_masters()["mymaster"]["is_sdown"]
    assert [each["is_sdown"] and "s-down-time" in each for each in client.sentinel_slaves("mymaster")] == [True] * 2
    operator = sim.connect(master)
    for command in ("SET key value", "SUBSCRIBE channel"):
        returning = sim.connect(master)
        returning.send(command)
        assert b"CLUSTERDOWN" not in returning.rest()
    assert b"ready:0" in operator("INFO respkv")
    assert cluster_view("PING") == b"PONG"


@pytest.mark.slow
def test_a_degraded_sentinel_master_is_replaced(sim):
    master = agreed_master(sim)
    assert sim.call(master, "CONFIG SET maxmemory 1") == b"OK"
    sim.run_until(lambda: agreed_master(sim) != master, "another node is the master")


def test_the_quorum_check_succeeds_only_on_the_side_that_can_name_a_master(sim):
    def check(name):
        with sim.connect(name, sentinel=True) as wire:
            reply = wire("SENTINEL CKQUORUM mymaster")
        return f"+{reply.decode()}" if isinstance(reply, bytes) else f"-{reply}"

    agreed_master(sim)
    assert check("a") == "+OK 3 usable Sentinels. Quorum and failover authorization can be reached"
    sim.isolate("a", notice=True)
    agreed_master(sim, "bc")
    assert check("a").startswith("-NOQUORUM 1 usable Sentinels.")
    assert check("b").startswith("+OK 2 usable Sentinels.")
    sim.heal()
    sim.run_until(lambda: check("a").startswith("+OK 3"), "the quorum is back")


def info(sim, name):
    return parse_info(sim.call(name, "INFO raft respkv").decode())


def wait_until_it_leads(sim, name):
    sim.run_until(lambda: "role=leader" in info(sim, name)["shard0"], "the master leads")


@pytest.mark.parametrize("asks_master", [True, False])
def test_a_manual_failover_moves_the_clients_and_the_leader(asks_master):
    with Sim(shards=1, sentinel_port=26379) as sim:
        old = agreed_master(sim)
        wait_until_it_leads(sim, old)
        clients = {name: sim.connect(name) for name in "abc"}
        asked = old if asks_master else "abc".replace(old, "")[1]
        assert fail_over(sim, asked) == b"OK"
        new = master_of(sim, asked)
        assert old != new == agreed_master(sim)
        assert clients.pop(old).rest() == b""
        wait_until_it_leads(sim, new)
        assert [each("PING") for each in clients.values()] == [b"PONG"] * 2
        assert {info(sim, name)["sentinel_master"] for name in "abc"} == {new}


@pytest.mark.slow
def test_the_leader_of_one_shard_stays_with_the_master_when_a_failed_node_returns():
    with Sim(shards=1, sentinel_port=26379) as sim:
        for _ in range(2):
            old = agreed_master(sim)
            sim.isolate(old, notice=True)
            new = agreed_master(sim, "abc".replace(old, ""))
            client = sim.connect(new)
            wait_until_it_leads(sim, new)
            state = info(sim, new)["shard0"].partition(",commit")[0]  # the role and the term
            sim.heal()
            sim.run(30)
            assert (agreed_master(sim), client("SET key value")) == (new, b"OK")
            assert info(sim, new)["shard0"].startswith(state)


def test_a_node_without_a_replica_of_the_only_shard_does_not_become_the_master():
    with Sim(nodes=2, shards=1, replicas=1, sentinel_port=26379) as sim:
        sim.run_until(lambda: agreed_master(sim, "ab") == "a", "the node with the replica is the master")
        assert [str(fail_over(sim, name)).split()[0] for name in "ab"] == ["NOGOODSLAVE"] * 2
        assert agreed_master(sim, "ab") == "a"


def test_a_node_that_is_cut_off_refuses_a_manual_failover(sim):
    agreed_master(sim)
    sim.isolate("a", notice=True)
    agreed_master(sim, "bc")
    assert str(fail_over(sim, "a")).startswith("NOGOODSLAVE")


@pytest.mark.parametrize(("password", "expected"), [("", "NOPERM"), ("secret", "NOGOODSLAVE")])
def test_a_manual_failover_needs_a_login_if_the_data_does(password, expected):
    with Sim(nodes=1, sentinel_port=26379, requirepass="data-secret", sentinel_password=password) as sim:
        assert str(fail_over(sim, "a", password)).startswith(expected)


@finds("silent_master_stays")
def test_a_frozen_master_is_replaced_within_a_second_and_for_good():
    with Sim(sentinel_port=26379) as sim:
        old = agreed_master(sim)
        others = "abc".replace(old, "")
        sim[old].pause(1.2)
        sim.run(1)
        (new,) = {master_of(sim, name) for name in others}
        assert new in list(others)
        sim.run(3)
        assert agreed_master(sim) == new


def test_a_master_that_has_announced_a_stall_stays(sim):
    master = agreed_master(sim)
    sim.act(master, sim[master].server.stalls.announce)
    sim[master].pause(3)
    sim.run(3.5)
    assert agreed_master(sim) == master


@finds("deaf_node_takes_over")
def test_a_node_with_silent_links_does_not_displace_the_master():
    with Sim(sentinel_port=26379) as sim:
        master = agreed_master(sim)
        for name in "abc".replace(master, ""):
            for sources in (master, ""):
                silence = sim.hold(sources=sources, targets=name)
                sim.run(1.3)
                silence.release()
                sim.run(0.3)
                assert agreed_master(sim) == master


@pytest.mark.parametrize("asked", "bd", ids=["with a replica", "without one"])
def test_the_cluster_view_names_the_successor_of_a_frozen_leader(asked):
    with Sim(nodes=4) as sim:
        sim["a"].pause(3)
        sim.run(1.1)
        with sim.connect(asked, cluster_view=True) as wire:
            assert wire("CLUSTER SLOTS")[0][2][0] == address_of(sim.leader()).host.encode() != b"host-a"
