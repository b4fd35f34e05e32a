"""Queries match a model, and none fails, while shards are added and removed and a node is replaced.

`RESPKV_TEST_DOCUMENTS` sets the size. With `-s`, the test prints the longest query of each change.
"""

from __future__ import annotations

import os
import struct
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from tests.crash.harness.growth import UNDISTURBED, command_line, wait_connected
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until
from tests.support.wire import Wire

pytestmark = pytest.mark.campaign

DOCUMENTS = int(os.environ.get("RESPKV_TEST_DOCUMENTS", "30000"))
PATIENCE_S = 300 + DOCUMENTS / 100
THINK_S = 0.1
GROUPS = 200
CREATE = (
    "FT.CREATE docs PREFIX 1 doc: SCHEMA group TAG size NUMERIC text TEXT "
    "vector VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
)
CHANGES = ["shard add", "shard add", "node replace n1 n4", "shard remove 1", "shard remove 2"]


class Document(NamedTuple):
    """`size` is unique, and is also the document's position on a line, for the vector field."""

    key: bytes
    group: int
    size: int


def vector(size: float) -> bytes:
    return struct.pack("<2f", size, 0)


class Model:
    """The documents, and the only client that writes them. No write changes the statistics of the texts."""

    def __init__(self, wires: list[Wire]) -> None:
        self.queries, self.longest_s = 0, 0.0
        self._wires = wires
        self._rng = Random(1)
        self._documents = [Document(b"doc:%d" % number, number % GROUPS, number) for number in range(DOCUMENTS)]
        self._next_size = DOCUMENTS
        self._scores: list[list[bytes]] = []

    def _hset(self, number: int) -> list[Any]:
        key, group, size = self._documents[number]
        text = f"some words of w{number} and topic{number % GROUPS}" + " filler" * (number % 7)
        padding = ["padding", b"x" * 20_000] * (number % 500 == 0)  # such a hash has several pages
        return ["HSET", key, "group", group, "size", size, "text", text, "vector", vector(size), *padding]

    def _write(self, commands: Iterable[list[Any]]) -> None:
        replies = self._rng.choice(self._wires).pipeline(*commands)
        assert all(isinstance(reply, int) for reply in replies), replies

    def load(self) -> None:
        for start in range(0, DOCUMENTS, 500):
            self._write(map(self._hset, range(start, min(DOCUMENTS, start + 500))))

    def record_scores(self) -> None:
        self._scores = [self._best_scores(topic) for topic in range(10)]

    def write(self) -> Document:
        """Updates a document, or moves it to a new key."""
        number, self._next_size = self._rng.randrange(DOCUMENTS), self._next_size + 1
        old = self._documents[number].key
        key = self._rng.choice([old, b"doc:%d" % self._next_size])
        self._documents[number] = Document(key, self._rng.randrange(GROUPS), self._next_size)
        self._write([self._hset(number), *[["DEL", old]] * (key != old)])
        return self._documents[number]

    def _query(self, query: str, options: str, *more: Any, command: str = "FT.SEARCH") -> list[Any]:
        began_at = time.monotonic()
        reply = self._rng.choice(self._wires)([command, "docs", query, "DIALECT", 2, *options.split(), *more])
        self.queries, self.longest_s = self.queries + 1, max(self.longest_s, time.monotonic() - began_at)
        assert isinstance(reply, list), (query, reply)
        return reply

    def _best_scores(self, topic: int) -> list[bytes]:
        return self._query(f"topic{topic}", "NOCONTENT WITHSCORES")[::2]

    def check(self, written: Document) -> None:
        group = sorted((each for each in self._documents if each.group == written.group), key=lambda each: each.size)
        keys, tag = [each.key for each in group], f"@group:{{{written.group}}}"
        assert self._query(tag, "NOCONTENT SORTBY size LIMIT 0 10000") == [len(keys), *keys]
        assert self._query("*", "LIMIT 0 0") == [DOCUMENTS]
        number = self._rng.randrange(DOCUMENTS)
        key, _, size = self._documents[number]
        assert self._query(f"w{number}", "RETURN 1 size") == [1, key, [b"size", b"%d" % size]]
        topic = self._rng.randrange(len(self._scores))
        assert self._best_scores(topic) == self._scores[topic]
        nearest = self._query(f"{tag}=>[KNN 3 @vector $v]", "NOCONTENT PARAMS 2 v", vector(written.size))
        assert nearest[1:] == keys[:-4:-1]
        approximate = self._query("*=>[KNN 5 @vector $v]", "NOCONTENT PARAMS 2 v", vector(size))
        assert len(set(approximate[1:]).intersection(each.key for each in self._documents)) == 5
        rows = self._query(f"@size:[{size} {size + 300}]", "GROUPBY 1 @group REDUCE COUNT 0", command="FT.AGGREGATE")
        counts = Counter(each.group for each in self._documents if size <= each.size <= size + 300)
        assert {int(row[1]): int(row[3]) for row in rows[1:]} == counts


def wait_indexed(nodes: list[NodeProcess]) -> None:
    def is_indexed(node: NodeProcess) -> bool:
        info = node.info()
        return {info[f"search_{name}"] for name in ("indexing", "pending_keys", "upkeep_pending")} == {"0"}

    wait_until(lambda: all(map(is_indexed, nodes)), "the documents are indexed", PATIENCE_S)


def run_change(cluster: TestCluster, model: Model, change: str) -> None:
    output, began_at = cluster.directory / "change.txt", time.monotonic()
    model.queries, model.longest_s = 0, 0.0
    with command_line(cluster["n2"], output, *change.split()) as tool:
        while tool.poll() is None:
            model.check(model.write())
            assert time.monotonic() < began_at + PATIENCE_S, output.read_text()
            time.sleep(THINK_S)
        assert tool.returncode == 0, output.read_text()
    model.check(model.write())
    print(f"{change}: {time.monotonic() - began_at:.0f} s, {model.queries} queries, longest {model.longest_s:.2f} s")


@pytest.mark.timeout(7 * PATIENCE_S)
def test_queries_match_the_model_while_the_cluster_changes(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, shards=1, **UNDISTURBED) as cluster,
        Wire(cluster["n2"].port) as second,
        Wire(cluster["n3"].port) as third,
    ):
        model = Model([second, third])
        assert second(CREATE) == b"OK"
        model.load()
        wait_indexed(cluster.nodes)
        model.record_scores()
        for change in CHANGES:
            if change.startswith("node"):
                cluster.join("n4")
                wait_connected(cluster)
            run_change(cluster, model, change)
        kept = cluster.nodes[1:]
        wait_indexed(kept)
        wait_until(lambda: {node.info()["search_documents"] for node in kept} == {str(DOCUMENTS)}, "no copy is left")
        assert not any(event in node.log() for node in kept for event in ("index_failed", "index_wait_abandoned"))
