"""Vector fields on whole nodes: building graphs in the background, memory, and malformed vectors."""

from __future__ import annotations

import math
import struct
from unittest.mock import Mock

import pytest

from respkv.search.index.vectors.graph import Graph
from tests.scenarios.search.support import indexes_of
from tests.sim.cluster import Sim
from tests.sim.loop import Worker

CREATE = "FT.CREATE docs SCHEMA v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 EF_CONSTRUCTION 20"


def point(x: float) -> bytes:
    return struct.pack("<2f", x, 1)


def nearest(vector: bytes) -> list[bytes]:
    query = b"*=>[KNN 2 @v $v EF_RUNTIME 20 AS distance]"
    return [
        b"FT.SEARCH",
        b"docs",
        query,
        b"PARAMS",
        b"2",
        b"v",
        vector,
        *b"SORTBY distance NOCONTENT DIALECT 2".split(),
    ]


@pytest.mark.slow
def test_every_replica_builds_its_graph_and_frees_removed_vectors() -> None:
    with Sim(shards=1) as sim:
        sim.call("a", CREATE)
        sim.connect("a").pipeline(*([b"HSET", b"%d" % number, b"v", point(number)] for number in range(1100)))
        sim.run(2)
        infos = [sim.info(node, "search") for node in "abc"]
        assert {(info["search_documents"], info["search_upkeep_pending"]) for info in infos} == {("1100", "0")}
        assert sim.call("b", nearest(point(7.2))) == [2, b"7", b"8"]
        sim.call("a", [b"DEL", *(b"%d" % number for number in range(1000))])
        assert sim.call("b", nearest(point(7.2))) == [2, b"1000", b"1001"]
        used_bytes = int(sim.info("a", "search")["search_used_memory_indexes"])
        assert used_bytes < int(infos[0]["search_used_memory_indexes"]) / 5


@pytest.mark.slow
def test_a_thread_builds_the_graph_and_new_fields_keep_it(monkeypatch) -> None:
    threads, compute = set(), Worker.compute
    monkeypatch.setattr(Worker, "compute", lambda self, name, job: threads.add(name) or compute(self, name, job))
    with Sim(nodes=1, shards=1) as sim:
        sim.call("a", CREATE)
        fields = b"color red size 1".split()
        sim.connect("a").pipeline(*([b"HSET", b"%d" % number, b"v", point(number), *fields] for number in range(1100)))
        sim.call("a", "HSET 8 size wrong")
        sim.run_until(lambda: not indexes_of(sim, "a").has_work)
        assert threads == {"graph-build"}
        monkeypatch.setattr(Graph, "add", add := Mock())
        sim.call("a", "FT.ALTER docs SCHEMA ADD color TAG")
        (indexer,) = indexes_of(sim, "a").started
        sim.run_until(lambda: indexer.progress > 0.1)
        sim.call("a", "FT.ALTER docs SCHEMA ADD size NUMERIC")
        assert sim.call("a", [b"FT.SEARCH", b"docs", b"@color:{red} @size:[1 1]", b"LIMIT", b"0", b"0"]) == [1099]
        assert sim.call("a", nearest(point(7.2))) == [2, b"7", b"6"]
        sim.run(1)
        assert not add.called


def test_a_malformed_vector_is_left_out_of_the_index_and_refused_in_a_query() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim.call("a", CREATE)
        for key, vector in {b"good": point(1), b"short": b"1234", b"nan": point(math.nan)}.items():
            assert sim.call("a", [b"HSET", key, b"v", vector]) == 1
        assert sim.call("a", nearest(point(1))) == [1, b"good"]
        assert sim.info("a", "search")["search_indexing_failures"] == "2"
        assert "blob size (4) does not match" in str(sim.call("a", nearest(b"1234")))
        assert "NaN or infinity" in str(sim.call("a", nearest(point(math.nan))))
