"""Tests search on a real node that cannot import the packages of the extra `search`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import redis

from tests.support.cluster import ROOT, running_cluster


def test_the_base_install_searches_all_fields_but_vectors(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['usearch'] = None\n")
    with running_cluster(tmp_path / "cluster", nodes=1, shards=2, start=False) as cluster:
        (node,) = cluster.nodes
        node.variables["PYTHONPATH"] = os.pathsep.join(map(str, [tmp_path, ROOT]))
        cluster.start()
        cluster.wait_preferred_leaders()
        with node.client() as client:
            call = client.execute_command
            call("FT.CREATE books SCHEMA genre TAG year NUMERIC title TEXT")
            client.hset("first", mapping={"genre": "novel", "year": 1979, "title": "Running waters"})
            client.hset("second", mapping={"genre": "novel", "year": 2001, "title": "Running late"})
            assert call("FT.SEARCH", "books", "@genre:{novel} @year:[0 2000] runs", "NOCONTENT") == [1, b"first"]
            assert call("FT.AGGREGATE books * GROUPBY 0 REDUCE SUM 1 @year AS sum") == [1, [b"sum", b"3980"]]
            call("JSON.SET", "years", "$", "[1979,2001]")
            assert call("JSON.GET", "years", "$[?(@>2000)]") == b"[2001]"
            with pytest.raises(redis.ResponseError, match=r"pip install 'respkv\[search\]'"):
                call("FT.CREATE other SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2")
