"""Vector fields on whole nodes: building graphs in the background, memory, and malformed vectors."""

from __future__ import annotations

import math
import struct

import pytest

from tests.sim.cluster import Sim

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


def test_a_malformed_vector_is_left_out_of_the_index_and_refused_in_a_query() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim.call("a", CREATE)
        for key, vector in {b"good": point(1), b"short": b"1234", b"nan": point(math.nan)}.items():
            assert sim.call("a", [b"HSET", key, b"v", vector]) == 1
        assert sim.call("a", nearest(point(1))) == [1, b"good"]
        assert sim.info("a", "search")["search_indexing_failures"] == "2"
        assert "blob size (4) does not match" in str(sim.call("a", nearest(b"1234")))
        assert "NaN or infinity" in str(sim.call("a", nearest(point(math.nan))))
