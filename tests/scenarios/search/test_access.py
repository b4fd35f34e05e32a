"""A user can query an index only if it may read every key that the index may hold."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.scenarios.search.support import CREATE, RED, add_red, found
from tests.sim.cluster import Sim
from tests.sim.sockets import SimWire

QUERY = RED.split()
CALL = "return redis.pcall(unpack(ARGV))"
LIBRARY = """#!lua name=search
redis.register_function('run', function(_, args) return redis.pcall(unpack(args)) end)"""


@pytest.fixture(params=[1, 3], ids=lambda shards: f"{shards} shards")
def sim(request) -> Iterator[Sim]:
    with Sim(shards=request.param) as sim:
        assert sim.connect("a").pipeline(CREATE, ["FUNCTION", "LOAD", LIBRARY]) == [b"OK", b"search"]
        yield sim


def log_in(sim: Sim, rules: str, through: str = "b", *, cluster_view: bool = False) -> SimWire:
    assert sim.call("a", f"ACL SETUSER alice reset on >secret {rules}") == b"OK"
    sim.wait_caught_up()
    wire = sim.connect(through, cluster_view=cluster_view)
    assert wire("AUTH alice secret") == b"OK"
    return wire


def replies_by_route(wire: SimWire, *, with_scripts: bool) -> dict[str, Any]:
    replies = {
        "alone": wire(QUERY),
        "lower case": wire([QUERY[0].lower(), *QUERY[1:]]),
        "pipeline": wire.pipeline("HSET mine:1 color red", QUERY)[1],
        "transaction": wire.pipeline("MULTI", QUERY, "EXEC")[-1][0],
    }
    if with_scripts:
        replies |= {
            "transaction with a write": wire.pipeline("MULTI", "DEL mine:1", QUERY, "EXEC")[-1][1],
            "script": wire(["EVAL", CALL, 0, *QUERY]),
            "script with a key": wire(["EVAL", CALL, 1, "mine:1", *QUERY]),
            "read-only script": wire(["EVAL_RO", CALL, 0, *QUERY]),
            "script in a transaction": wire.pipeline("MULTI", ["EVAL", CALL, 0, *QUERY], "EXEC")[-1][0],
            "function": wire(["FCALL", "run", 0, *QUERY]),
        }
    return replies


@pytest.mark.slow
@pytest.mark.parametrize("cluster_view", [False, True], ids=["port", "cluster-port"])
def test_every_route_checks_the_prefixes(sim: Sim, cluster_view: bool) -> None:
    keys = add_red(sim, 6)
    for through in "ab":
        wire = log_in(sim, "+@all ~mine:* ~doc:1", through, cluster_view=cluster_view)
        for route, reply in replies_by_route(wire, with_scripts=not cluster_view).items():
            assert "NOPERM" in str(reply), route
        wire = log_in(sim, "+@all ~mine:* %R~doc:*", through, cluster_view=cluster_view)
        for route, reply in replies_by_route(wire, with_scripts=not cluster_view).items():
            assert found(reply) == keys, route


@pytest.mark.slow
def test_one_selector_must_allow_both_the_command_and_all_keys(sim: Sim) -> None:
    keys = add_red(sim, 2)
    for rules in ("~doc:?", "~doc:1*", "%W~doc:*", r"~doc:\*", "~doc[0-]*", "~*:", "~mine:* (+get ~doc:*)"):
        assert "NOPERM" in str(log_in(sim, f"+ft.search {rules}")(RED)), rules
    for rules in ("~*", "~d*", "%R~doc:*", "~[cd]o?:*", "~mine:* (+ft.search ~doc:*)"):
        assert found(log_in(sim, f"+ft.search {rules}")(RED)) == keys, rules


@pytest.mark.slow
def test_an_alias_an_aggregation_and_an_index_of_all_keys_are_checked_too(sim: Sim) -> None:
    sim.connect("a").pipeline("FT.ALIASADD alias docs", "FT.CREATE all SCHEMA color TAG")
    wire = log_in(sim, "+@all ~mine:*")
    for command in ("FT.SEARCH alias *", "FT.AGGREGATE docs * LOAD *", "FT.SEARCH all *"):
        assert "NOPERM" in str(wire(command)), command
    assert b"doc:*" in [entry[entry.index(b"object") + 1] for entry in sim.call("a", "ACL LOG")]


def test_a_denial_names_the_missing_access_but_not_the_prefix(sim: Sim) -> None:
    query = str(log_in(sim, "+@all ~mine:*")(RED))
    assert "to query the index: read access" in query
    assert "doc:" not in query
    reader = log_in(sim, "+@all ~mine:* %R~doc:*")
    for command in ("FT.DROPINDEX docs", "FT.CREATE all SCHEMA color TAG"):
        assert "to create or change the index: read and write access" in str(reader(command)), command


@pytest.mark.slow
def test_permission_to_read_all_keys_covers_an_index_without_a_prefix(sim: Sim) -> None:
    sim.call("a", "FT.CREATE all SCHEMA color TAG")
    keys = add_red(sim, 2)
    assert found(log_in(sim, "+@read +ft.search %R~*")("FT.SEARCH all * NOCONTENT")) == keys
