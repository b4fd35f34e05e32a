"""Queries in a cluster whose shards are led by the current version and by a release."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from random import Random

import pytest

from tests.released.version import VERSION_3_PEERS, Program, cluster, single
from tests.support.cluster import STABLE_LEADERS, NodeProcess, wait_until

pytestmark = pytest.mark.parametrize("version", VERSION_3_PEERS, ids=str)

WORDS = ["run", "runs", "running", "red", "green", "tea", "teas", "stone"]
CREATE = "FT.CREATE docs SCHEMA title TEXT WEIGHT 1.7 body TEXT kind TAG n NUMERIC"
QUERIES = [
    *(f"FT.SEARCH docs {query} WITHSCORES LIMIT 3 8" for query in ("run", "red|teas", "te*", "red|~stone")),
    "FT.SEARCH docs @kind:{tea} LIMIT 3 8",
    "FT.SEARCH docs * SORTBY body DESC",
    "FT.SEARCH docs red SORTBY n WITHSORTKEYS RETURN 1 kind",
    "FT.AGGREGATE docs * GROUPBY 1 @kind REDUCE AVG 1 @n REDUCE STDDEV 1 @n REDUCE COUNT_DISTINCT 1 @n",
    "FT.AGGREGATE docs tea ADDSCORES FILTER @n>0.5 SORTBY 4 @kind ASC @n DESC",
    "FT.TAGVALS docs kind",
]
RESCORED = ["@title:red", "red|~@kind:{tea}", "@kind:{tea|red}", "red|tea SCORER BM25"]
"""The release scores these differently, so their order is exact only once all nodes are upgraded."""


def fill(node: NodeProcess) -> None:
    rng = Random(1)
    node.call(*CREATE.split())
    with node.client() as client, client.pipeline(transaction=False) as pipeline:
        for number in range(400):
            texts = {name: " ".join(rng.choices(WORDS, k=rng.randint(1, 9))) for name in ("title", "body")}
            pipeline.hset(f"doc:{number}", mapping=texts | {"kind": rng.choice(WORDS), "n": rng.random()})
        pipeline.execute()


def replies(node: NodeProcess) -> list[object]:
    return [node.call(*query.split(), *(["TIMEOUT", "0"] if "TAGVALS" not in query else [])) for query in QUERIES]


def test_every_node_gives_the_results_of_the_release(released: Program, tmp_path: Path) -> None:
    with single(tmp_path / "alone", released) as alone:
        fill(alone)
        expected, matches = replies(alone), {}
        for query in RESCORED:
            total, *keys = alone.call("FT.SEARCH", "docs", *query.split(), "NOCONTENT", "LIMIT", "0", "400")
            matches[query] = total, set(keys)
    with cluster(tmp_path / "mixed", start=False, **STABLE_LEADERS) as nodes:
        released.run(nodes["n3"])
        nodes.start()
        nodes.wait_preferred_leaders()
        wait_until(lambda: {node.info()["cluster_version"] for node in nodes.nodes} == {"3"}, "the version is raised")
        fill(nodes["n1"])
        assert [replies(node) for node in nodes.nodes] == [expected] * 3
        for node, query in product(nodes.nodes, RESCORED):
            total, *found = node.call(
                "FT.SEARCH", "docs", *query.split(), "NOCONTENT", "WITHSCORES", "LIMIT", "0", "400"
            )
            scores = list(map(float, found[1::2]))
            assert (total, set(found[::2])) == matches[query]
            assert scores == sorted(scores, reverse=True)
            assert node.call("FT.SEARCH", "docs", *query.split(), "NOCONTENT")[0] == total
