"""Tests search on a real node that cannot import a library."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
import redis

from respkv.admin.client import Address
from respkv.admin.overview import gather
from respkv.admin.summary import summarize
from tests.support.cluster import ROOT, running_cluster, wait_until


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


SIGILL = "import signal; signal.raise_signal(signal.SIGILL)"
CREATE = "FT.CREATE docs SCHEMA color TAG v VECTOR FLAT 6 TYPE INT8 DIM 2000 DISTANCE_METRIC L2"
NEAREST = ("FT.SEARCH", "docs", "*=>[KNN 1 @v $v]", "PARAMS", 2, "v", b"\7" * 2000, "NOCONTENT", "DIALECT", 2)
OTHER_USES = (
    "FT.INFO docs", "FT.EXPLAIN docs *", "FT.AGGREGATE docs * WITHCURSOR", "FT.TAGVALS docs color",
    "FT.CREATE other FILTER 1 SCHEMA color TAG", "FT.DROPINDEX docs DD",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "code", "cause"),
    [
        ("numpy", SIGILL, "SIGILL"),
        pytest.param("usearch", SIGILL, "SIGILL", marks=pytest.mark.campaign),
        pytest.param("pyroaring", "raise SystemExit('too old')", "SystemExit: too old", marks=pytest.mark.campaign),
    ],
    ids=["numpy", "usearch", "pyroaring"],
)
def test_a_node_with_a_saved_index_starts_with_a_broken_library(
    tmp_path: Path, library: str, code: str, cause: str
) -> None:
    message, shadow = f"{library} cannot be loaded .*{cause}.* restart the node", tmp_path / f"{library}.py"
    with running_cluster(tmp_path / "cluster", nodes=1, shards=1, start=False) as cluster:
        (node,) = cluster.nodes
        node.variables["PYTHONPATH"] = os.pathsep.join(map(str, [tmp_path, ROOT]))
        cluster.start()
        with node.client() as client:
            for number in range(200):
                client.hset(number, mapping={"color": "red", "v": bytes([number]) * 2000})
            client.execute_command(CREATE)
        wait_until(lambda: any(tmp_path.rglob("*.index")), "the index is saved")
        node.kill()
        shadow.write_text(code)
        cluster.start()
        with node.client() as client:
            for command in [NEAREST, *map(str.split, () if library == "usearch" else OTHER_USES)]:
                with pytest.raises(redis.ResponseError, match=message):
                    client.execute_command(*command)
            assert (client.hset("new", "color", "blue"), client.dbsize()) == (1, 201)
            warnings = summarize(gather(Address("127.0.0.1", node.port))).warnings
            assert re.search(message, "\n".join(warnings))
            assert client.execute_command("FT.DROPINDEX docs") == b"OK"
            assert not client.info("search")["search_library_failure"]
