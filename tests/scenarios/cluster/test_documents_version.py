"""JSON and search need cluster version 3 on every route, and Bloom filters 5. `tests/released` has mixed clusters."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from respkv.cluster.map import MEMBERSHIP_VERSION, NEWEST_VERSION, REPAIR_VERSION
from respkv.control.membership.reports import VERSIONED_MARK_REQUEST
from respkv.control.planning import planner
from respkv.shard.replica.shard_count import marked_version
from tests.sim.cluster import Sim
from tests.support.replies import error

REMEDY = "need cluster version 3; upgrade every node, then run `respkv change upgrade`"
SCRIPT = "return redis.call('JSON.SET', KEYS[1], '$', '1')"
LIBRARY = f"#!lua name=library\nredis.register_function('put', function(KEYS) {SCRIPT} end)"


def start_without_c(sim: Sim) -> None:
    """Starts a new cluster that stays at version 1, because one of its nodes is down."""
    sim.start("abc")
    sim.run_until("leader_elected")
    sim.kill("c")
    sim.run(10)


def raise_version(sim: Sim, version: int, dead: list[str]) -> None:
    request = partial(planner.upgrade, dead=dead, version=version)
    sim.act("a", lambda: sim["a"].server.changes.submit(request, lambda _outcome: None))
    sim.run_until(lambda: all(sim[name].core.maps.current.version == version for name in "abc" if name not in dead))


@pytest.fixture
def sim() -> Iterator[Sim]:
    """A cluster at version 2 with two shards, which `a` and `b` lead."""
    with Sim(nodes=3, shards=2, start=False) as sim:
        start_without_c(sim)
        raise_version(sim, MEMBERSHIP_VERSION, dead=["c"])
        sim.rejoin("c")
        sim.transfer(0, "a")
        sim.transfer(1, "b")
        yield sim


def send_on_every_route(sim: Sim, name: str) -> list[object]:
    """Sends JSON and search commands through a node, and returns the reply to each."""
    (first,), (second,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
    put, other = f"JSON.SET {first} $ 1", f"JSON.SET {second} $ 1"
    with sim.connect(name) as wire, sim.connect(sim.leader(0), cluster_view=True) as view:
        wire([b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY.encode()])
        replies = [wire(put), wire(f"json.get {second}"), view(put), wire(f"JSON.MGET {first} {second} $")]
        replies += [wire(f"FT.CREATE {name} SCHEMA f TAG"), wire(f"FT.SEARCH {name} *"), wire("FT._LIST")]
        replies += [wire(f"FCALL put 1 {second}")]
        for keys in ([first], [second], [first, second]):
            replies.append(wire([b"EVAL", SCRIPT.encode(), b"%d" % len(keys), *map(str.encode, keys)]))
        wire.send("SET {x}plain 1", put, other)
        replies += wire.replies(3)[1:]
        for commands in ([put, put], [put, other], ["PING", put]):
            wire.send("MULTI", *commands, "EXEC")
            replies += wire.replies(4)[2:]
    return replies


@pytest.mark.slow
def test_every_route_refuses_the_commands_until_the_version_is_raised(sim: Sim) -> None:
    for name in "ac":
        refusals = [error(reply) for reply in send_on_every_route(sim, name)]
        assert [text for text in refusals if REMEDY not in text and not text.startswith("EXECABORT")] == []
    assert (sim.call("c", "KEYS *"), sim.call("c", "MODULE LIST")) == ([b"{x}plain"], [])
    assert [marked_version(sim[name].config().dir) for name in "abc"] == [MEMBERSHIP_VERSION] * 3

    sim.operate("UPGRADE", through="b", wait=False)
    assert [sim[name].core.maps.current.version for name in "abc"] == [NEWEST_VERSION] * 3
    for name in "ac":
        assert [reply for reply in send_on_every_route(sim, name) if isinstance(reply, Exception)] == []
    assert len(sim.call("c", "MODULE LIST")) == 3


@pytest.mark.slow
def test_version_4_refuses_only_bloom_filters(sim: Sim) -> None:
    raise_version(sim, REPAIR_VERSION, dead=[])
    commands = ["BF.ADD k 1", "BF.EXISTS k 1", "EVAL return(redis.call('BF.ADD',KEYS[1],2)) 1 k"]
    for name in "ac":
        *refusals, _, queued, executed = sim.send(name, *commands, "MULTI", "BF.ADD k 3", "EXEC").replies(6)
        assert all("needs cluster version 5; upgrade every node" in error(reply) for reply in [*refusals, queued])
        assert error(executed).startswith("EXECABORT")
    assert [module[1] for module in sim.call("c", "MODULE LIST")] == [b"ReJSON", b"search"]
    sim.operate("UPGRADE")
    assert sim.send("c", *commands).replies(3) == [1, 1, 1]


@pytest.fixture(scope="module")
def payload() -> object:
    with Sim(nodes=1) as source:
        source.call("a", "JSON.SET document $ [1]")
        return source.call("a", "DUMP document")


@pytest.mark.slow
def test_restore_refuses_a_document_until_the_version_is_raised(payload: bytes, sim: Sim) -> None:
    (first,), (second,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
    restore = [b"RESTORE", second.encode(), b"0", payload]
    assert REMEDY in error(sim.call("c", restore))
    across_shards = sim.send("c", "MULTI", f"SET {first} 1", restore, "EXEC").replies(4)[-1]
    assert REMEDY in error(across_shards[1])
    sim.operate("UPGRADE")
    assert (sim.call("c", restore), sim.call("c", f"JSON.GET {second}")) == (b"OK", b"[1]")


@pytest.mark.slow
def test_the_version_is_raised_only_after_every_directory_is_marked(sim: Sim) -> None:
    requests = sim.hold(VERSIONED_MARK_REQUEST, targets="c")
    assert "c must record the new version on disk" in error(sim.call("a", "CLUSTER CHANGE UPGRADE"))
    assert sim.world.cluster_map.version == MEMBERSHIP_VERSION
    sim.restart("b")
    sim.run(5)
    assert marked_version(sim["b"].config().dir) == NEWEST_VERSION  # the version might have been committed
    requests.discard()
    sim.operate("UPGRADE")
    assert [marked_version(sim[name].config().dir) for name in "abc"] == [NEWEST_VERSION] * 3


def test_a_new_cluster_delays_the_commands_until_its_nodes_are_connected() -> None:
    with Sim(nodes=3, start=False, cluster_timeout_ms=30_000) as sim:
        start_without_c(sim)
        assert len(sim.call("a", "MODULE LIST")) == 3
        waiting = sim.send("a", "JSON.SET k $ 1", "JSON.GET k")
        adding = sim.send("a", "BF.ADD filter item")
        sim.run(1)
        sim.start("c")
        assert waiting.replies(2) == [b"OK", b"1"]
        assert adding.replies(1) == [1]


@pytest.mark.slow
def test_a_new_cluster_that_lacks_a_node_says_so() -> None:
    with Sim(nodes=3, start=False) as sim:
        start_without_c(sim)
        for command in ("JSON.SET k $ 1", "BF.ADD k item"):
            assert "once all nodes are connected" in error(sim.call("a", command))
        assert sim.call("a", "SET k 1") == b"OK"
