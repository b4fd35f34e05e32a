from __future__ import annotations

import pytest
from redis.commands.search.hybrid_query import HybridQuery, HybridSearchQuery, HybridVsimQuery

from tests.sim.cluster import Sim
from tests.support.searching import vector


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*experimental")
@pytest.mark.parametrize("shards", [1, 3])
def test_redis_py_reads_the_reply_in_both_protocols_and_in_a_transaction(shards: int) -> None:
    with Sim(nodes=3, shards=shards) as sim:
        sim.call("a", "FT.CREATE idx SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2")
        for number in range(30):
            sim.client("a").hset(f"k{number:02}", mapping={"t": "tea" + " leaf" * number, "v": vector(number)})
        query, params = HybridQuery(HybridSearchQuery("tea"), HybridVsimQuery("@v", "$q")), {"q": vector(0)}
        expected = [b"k%02d" % number for number in range(10)]
        resp2, resp3 = (sim.client("b", protocol=protocol).ft("idx") for protocol in (2, 3))
        found = resp2.hybrid_search(query, params_substitution=params)
        assert (found.total_results, [row["__key"] for row in found.results]) == (20, expected)
        assert [row["__key"] for row in resp3.hybrid_search(query, params_substitution=params)["results"]] == expected
        transaction = sim.client("b", protocol=2).pipeline().set("other", 1)
        transaction.execute_command("FT.HYBRID", "idx", *query.get_args(), "PARAMS", 2, "q", vector(0))
        assert [row[1] for row in transaction.execute()[1][3]] == expected
