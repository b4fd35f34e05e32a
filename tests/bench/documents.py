"""Benchmarks JSON documents and search indexes: command cost, query cost, recall, memory and the time to rebuild.

Uses one node, one shard and `appendfsync no`. The cost of a command is the node's CPU time, including the indexing that
it causes. Commands that are compared alternate for `ROUNDS` rounds, and medians are reported. Needs Linux.
"""

from __future__ import annotations

import json
import os
import random
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import numpy as np

from tests.bench.peers import Target, start_respkv_single
from tests.bench.probes import ping, private_bytes
from tests.bench.processes import cpu_seconds
from tests.bench.wire import COMMANDS_PER_BATCH, Command, ask, ask_info, pipeline, round_trips
from tests.support.cluster import wait_until
from tests.support.vectors import embeddings

DOCUMENTS = 100_000
COMMANDS = 2000  # of one kind, in each round
QUERIES = 500
REPETITIONS = 20  # of a text query, in each round
ROUNDS = 5
MATCHES = 10  # of a tag query, and of a vector query
WAIT_S = 3600.0

DIMENSIONS = 384
EF_RUNTIMES = (None, 16, 32, 64, 256)  # None is the server's default
FILTER_GROUPS = 10

VOCABULARY = [f"word{rank}" for rank in range(20_000)]
ZIPF_WEIGHTS = list(accumulate(1 / rank for rank in range(1, len(VOCABULARY) + 1)))
TEXT_WORDS = 20
FIELDS = {"owner": "TAG", "state": "TAG", "created": "NUMERIC", "body": "TEXT"}
TITLE_WORDS = 3

Document = dict[str, Any]

_start = partial(start_respkv_single, appendfsync="no", JOURNAL_KEEP_BYTES="1mb")


def _scaled(count: int, scale: float, minimum: int = 2 * MATCHES) -> int:
    return max(minimum, round(count * scale))


def _hset(key: str, document: Document) -> Command:
    return ["HSET", key, *(word for pair in document.items() for word in pair)]


def _json_set(key: str, document: Document) -> Command:
    return ["JSON.SET", key, "$", json.dumps(document, separators=(",", ":"))]


def _create_index(node: Target, prefix: str, fields: Iterable[str], on: str = "HASH") -> None:
    """Creates an index, named as its prefix, of some of `FIELDS`. Any other field is TEXT."""
    schema = " ".join(f"{'$.' if on == 'JSON' else ''}{name} AS {name} {FIELDS.get(name, 'TEXT')}" for name in fields)
    ask(node.port, *f"FT.CREATE {prefix} ON {on} PREFIX 1 {prefix}: SCHEMA {schema}".split())


def _text(rng: random.Random, words: int) -> str:
    return " ".join(rng.choices(VOCABULARY, cum_weights=ZIPF_WEIGHTS, k=words))


def _record(number: int, rng: random.Random) -> Document:
    """A document with all of `FIELDS`. Each owner has `MATCHES` consecutive numbers."""
    body = _text(rng, TEXT_WORDS)
    return _tags(number) | {"created": rng.randrange(1 << 40), "body": body}


def _tags(number: int) -> Document:
    return {"owner": f"user{number // MATCHES}", "state": "open" if number % 2 else "closed"}


def _is_indexed(node: Target, *, with_graphs: bool = True) -> bool:
    info = ask_info(node.port, "search")
    has_graphs = info["search_upkeep_pending"] == "0"
    return info["search_indexing"] == info["search_pending_keys"] == "0" and (has_graphs or not with_graphs)


def wait_until_indexed(node: Target, *, with_graphs: bool = True) -> None:
    wait_until(partial(_is_indexed, node, with_graphs=with_graphs), "indexing has finished", WAIT_S)


def _kill(node: Target) -> None:
    """Ends a node as a crash does, once it has saved its indexes."""
    wait_until(lambda: ask_info(node.port, "search")["search_save_pending"] == "0", "the indexes are saved", WAIT_S)
    os.kill(node.processes[0], signal.SIGKILL)


def _index_bytes(node: Target, documents: int) -> float:
    """Returns the server's estimate of the index memory per document, and checks that all are indexed."""
    info = ask_info(node.port, "search")
    assert int(info["search_documents"]) == documents, info
    return int(info["search_used_memory_indexes"]) / documents


def _cost_us(node: Target, commands: list[Command], *, is_pipelined: bool) -> float:
    before = cpu_seconds(node.processes)
    if is_pipelined:
        pipeline(node.port, commands)
    else:
        round_trips(node.port, commands)
    wait_until_indexed(node)
    return (cpu_seconds(node.processes) - before) / len(commands) * 1e6


def _compared(own_us: list[float], base_us: list[float]) -> str:
    ratio = median(own / base for own, base in zip(own_us, base_us, strict=True))
    return f"{median(own_us):.0f} us against {median(base_us):.0f} us ({ratio:.2f})"


# ---- JSON commands


def _kilobyte(rng: random.Random) -> Document:
    """A flat document of 16 strings and 4 integers, which takes 1,000 bytes as JSON."""
    texts = {f"text{number:02}": rng.randbytes(23).hex()[:45] for number in range(16)}
    return texts | {f"count{number:02}": rng.randrange(10**6, 10**7) for number in range(4)}


def measure_json(directory: Path, scale: float) -> Iterator[str]:
    """Compares JSON.SET and JSON.GET with HSET and HGETALL of the same fields."""
    rng, count = random.Random(1), _scaled(COMMANDS, scale)
    with _start(directory) as node:
        for depth in (1, COMMANDS_PER_BATCH):
            costs: dict[tuple[str, str], list[float]] = defaultdict(list)
            cost_us = partial(_cost_us, node, is_pipelined=depth > 1)
            for turn in range(ROUNDS):
                versions = {step: [_kilobyte(rng) for _ in range(count)] for step in ("create", "replace")}
                for kind, write, read in (("hash", _hset, "HGETALL"), ("json", _json_set, "JSON.GET")):
                    keys = [f"{kind}:{depth}:{turn}:{number}" for number in range(count)]
                    for step, documents in versions.items():
                        costs[step, kind].append(cost_us(list(map(write, keys, documents))))
                    costs["read", kind].append(cost_us([[read, key] for key in keys]))
            for step in ("create", "replace", "read"):
                names = "JSON.GET against HGETALL" if step == "read" else "JSON.SET against HSET"
                yield f"{step} 1 kB, pipeline {depth}, {names}: {_compared(costs[step, 'json'], costs[step, 'hash'])}"


# ---- tag queries


def measure_tags(directory: Path, scale: float) -> Iterator[str]:
    """Compares selective tag queries on two nodes, one of which has ten times as many hashes."""
    rng, small = random.Random(1), _scaled(DOCUMENTS, scale)
    with ExitStack() as running:
        nodes = {}
        for count in (10 * small, small):
            (directory / str(count)).mkdir()
            node = nodes[count] = running.enter_context(_start(directory / str(count)))
            _create_index(node, "doc", ["owner", "state"])
            pipeline(node.port, (_hset(f"doc:{number}", _tags(number)) for number in range(count)))
            wait_until_indexed(node)
        for query, matches in (("@owner:{user%d}", MATCHES), ("@state:{open} @owner:{user%d}", MATCHES // 2)):
            costs: dict[int, list[float]] = defaultdict(list)
            for _ in range(ROUNDS):
                for count, node in nodes.items():
                    owners = rng.choices(range(count // MATCHES), k=_scaled(QUERIES, scale))
                    commands: list[Command] = [["FT.SEARCH", "doc", query % owner] for owner in owners]
                    assert ask(node.port, *commands[0])[0] == matches
                    costs[count].append(_cost_us(node, commands, is_pipelined=False))
            yield (
                f"{query.replace('%d', 'N')}, {matches} results, of {10 * small:,} against {small:,} hashes: "
                f"{_compared(costs[10 * small], costs[small])}"
            )


# ---- text queries and aggregations

QUERY_CASES = {
    "a common word, best ten": ["FT.SEARCH", "word0"],
    "a prefix of 111 terms": ["FT.SEARCH", "word20*"],
    "a prefix of 1,111 terms": ["FT.SEARCH", "word10*"],
    "two words": ["FT.SEARCH", "word3 word20"],
    "a common word and a tag": ["FT.SEARCH", "word0 @owner:{user7}"],
    "a list of two tags": ["FT.SEARCH", "@owner:{user7|user8}"],
    "a rare word": ["FT.SEARCH", "word15000"],
    "a phrase of common words": ["FT.SEARCH", '"word0 word1"'],
    "* sorted by a TEXT field": ["FT.SEARCH", "*", "SORTBY", "body"],
    "GROUPBY a tag with AVG": ["FT.AGGREGATE", *["*", "GROUPBY", "1", "@owner", "REDUCE", "AVG", "1", "@created"]],
    "FT.AGGREGATE sorted, first ten": ["FT.AGGREGATE", *["*", "SORTBY", "2", "@created", "DESC", "LIMIT", "0", "10"]],
}


def measure_queries(directory: Path, scale: float) -> Iterator[str]:
    """Measures `QUERY_CASES` on a node with one shard, and on one with three. The hashes have two TEXT fields."""
    count = _scaled(DOCUMENTS, scale)
    with ExitStack() as running:
        nodes = []
        for shards in (1, 3):
            (directory / str(shards)).mkdir()
            nodes.append(node := running.enter_context(_start(directory / str(shards), shards)))
            rng = random.Random(1)
            records = (
                _record(number, rng) | {"owner": f"user{rng.randrange(50)}", "title": _text(rng, TITLE_WORDS)}
                for number in range(count)
            )
            pipeline(node.port, (_hset(f"doc:{number}", record) for number, record in enumerate(records)))
            _create_index(node, "doc", ["owner", "created", "title", "body"])
            wait_until_indexed(node)
        for name, (verb, *words) in QUERY_CASES.items():
            commands: list[Command] = [[verb, "doc", *words, "TIMEOUT", "0"]] * _scaled(REPETITIONS, scale, 2)
            total = ask(nodes[0].port, *commands[0])[0]
            rounds = [[_cost_us(node, commands, is_pipelined=False) for node in nodes] for _ in range(ROUNDS)]
            one_ms, three_ms = (median(costs) / 1000 for costs in zip(*rounds, strict=True))
            yield f"{name}, {total:,} results of {count:,} hashes: {one_ms:.1f} ms; three shards {three_ms:.1f} ms"


# ---- small queries

SMALL_CASES: dict[str, Callable[[int], list[str]]] = {
    "a tag": lambda n: ["FT.SEARCH", f"@owner:{{user{n}}}"],
    "a tag with NOCONTENT": lambda n: ["FT.SEARCH", f"@owner:{{user{n}}}", "NOCONTENT"],
    "two tags": lambda n: ["FT.SEARCH", f"@state:{{open}} @owner:{{user{n}}}"],
    "a range": lambda n: ["FT.SEARCH", f"@created:[{n} ({n + MATCHES}]"],
    "a rare word": lambda n: ["FT.SEARCH", f"word{3000 + n}"],
    "two words": lambda n: ["FT.SEARCH", f"word{100 + n} word30"],
    "a common word and a tag": lambda n: ["FT.SEARCH", f"word5 @owner:{{user{n}}}"],
    "GROUPBY with COUNT": lambda n: f"FT.AGGREGATE @owner:{{user{n}}} GROUPBY 1 @state REDUCE COUNT 0".split(),
}


def measure_small(directory: Path, scale: float) -> Iterator[str]:
    """Measures `SMALL_CASES`. As in an application, the queries differ, so that their parse trees are not cached."""
    rng, count = random.Random(1), _scaled(DOCUMENTS // 10, scale)
    with _start(directory) as node:
        records = (_record(n, rng) | {"created": n, "title": _text(rng, TITLE_WORDS)} for n in range(count))
        pipeline(node.port, (_hset(f"doc:{number}", record) for number, record in enumerate(records)))
        _create_index(node, "doc", ["title", *FIELDS])
        wait_until_indexed(node)
        for name, case in SMALL_CASES.items():
            queries = map(case, range(_scaled(QUERIES, scale, 2)))
            commands: list[Command] = [[verb, "doc", *words] for verb, *words in queries]
            results = median(reply[0] for reply, _ in round_trips(node.port, commands))
            cost_us = median(_cost_us(node, commands, is_pipelined=False) for _ in range(ROUNDS))
            yield f"{name}, about {results:.0f} results of {count:,} hashes: {cost_us:.0f} us"


# ---- vector queries


def measure_vectors(directory: Path, scale: float) -> Iterator[str]:
    """Measures the build and the load of an HNSW index with default parameters, and then its latency and recall.

    The vectors are synthetic and clustered (see `embeddings`). The queries have the same distribution, but are not
    stored. Recall is the share of the exact nearest neighbours, computed by the client, that a query returns.
    """
    count = _scaled(DOCUMENTS, scale)
    stored, queries = np.split(embeddings(count + _scaled(QUERIES, scale), DIMENSIONS), [count])
    with _start(directory) as node:
        documents = ({"group": number % FILTER_GROUPS, "v": row.tobytes()} for number, row in enumerate(stored))
        pipeline(node.port, (_hset(f"doc:{number}", document) for number, document in enumerate(documents)))
    started = time.monotonic()
    with _start(directory) as node:
        unindexed_s, unindexed_bytes, started = time.monotonic() - started, private_bytes(node), time.monotonic()
        schema = f"group TAG v VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE"
        ask(node.port, *f"FT.CREATE doc PREFIX 1 doc: SCHEMA {schema}".split())
        wait_until_indexed(node, with_graphs=False)
        exact_s = time.monotonic() - started
        pings = ping(node.port, partial(_is_indexed, node), WAIT_S)
        yield (
            f"{count:,} vectors of {DIMENSIONS} FLOAT32: exact queries {exact_s:.1f} s after FT.CREATE, graph complete "
            f"after {time.monotonic() - started:.1f} s; PING meanwhile: p99 {pings.p99_ms:.1f} ms, longest "
            f"{pings.max_ms:.0f} ms"
        )
        _kill(node)
    started = time.monotonic()
    with _start(directory) as node:
        wait_until_indexed(node, with_graphs=False)
        exact_s = time.monotonic() - started - unindexed_s
        wait_until_indexed(node)
        graph_s, resident = time.monotonic() - started - unindexed_s, (private_bytes(node) - unindexed_bytes) / count
        yield (
            f"    after kill -9: queries {exact_s:.1f} s and graph {graph_s:.1f} s later than a start without the "
            f"index ({unindexed_s:.1f} s); bytes per document: {resident:.0f} resident, "
            f"{_index_bytes(node, count):.0f} in INFO"
        )
        similarities = queries @ stored.T
        for ef_runtime in EF_RUNTIMES:
            option = f" EF_RUNTIME {ef_runtime}" if ef_runtime else ""
            yield _nearest(node, f"*=>[KNN {MATCHES} @v $v{option}]", queries, similarities)
        similarities[:, np.arange(count) % FILTER_GROUPS != 0] = -np.inf
        yield _nearest(node, f"@group:{{0}}=>[KNN {MATCHES} @v $v]", queries, similarities)


def _nearest(node: Target, query: str, vectors: np.ndarray, similarities: np.ndarray) -> str:
    """Runs `query` for each vector. Row i of `similarities` ranks the documents for vector i."""
    options = ["RETURN", 1, "__v_score", "SORTBY", "__v_score", "DIALECT", 2]
    commands = [["FT.SEARCH", "doc", query, "PARAMS", 2, "v", vector.tobytes(), *options] for vector in vectors]
    pipeline(node.port, commands[:1])  # the first query loads the parser
    replies, seconds = zip(*round_trips(node.port, commands), strict=True)
    hits = wanted = 0
    for reply, row in zip(replies, similarities, strict=True):
        exact = {f"doc:{number}" for number in np.argpartition(row, -MATCHES)[-MATCHES:] if np.isfinite(row[number])}
        hits, wanted = hits + len(exact.intersection(reply[1::2])), wanted + len(exact)
    p50_ms, p99_ms = median(seconds) * 1000, quantiles(seconds, n=100, method="inclusive")[-1] * 1000
    return f"    {query:36} recall {hits / wanted:.3f}, round trip p50 {p50_ms:.2f} ms, p99 {p99_ms:.2f} ms"


# ---- memory and rebuilds


def measure_rebuild(directory: Path, scale: float) -> Iterator[str]:
    """Measures the first build of an index of all `FIELDS`, its memory, and what it adds to a start after kill -9."""
    count = _scaled(DOCUMENTS, scale)
    for on, write in (("HASH", _hset), ("JSON", _json_set)):
        rng = random.Random(1)
        (directory / on).mkdir()
        with _start(directory / on) as node:
            empty_bytes = private_bytes(node)
            pipeline(node.port, (write(f"doc:{number}", _record(number, rng)) for number in range(count)))
        started = time.monotonic()
        with _start(directory / on) as node:
            unindexed_s, unindexed_bytes, started = time.monotonic() - started, private_bytes(node), time.monotonic()
            _create_index(node, "doc", FIELDS, on)
            wait_until_indexed(node)
            build_s, resident = time.monotonic() - started, (private_bytes(node) - unindexed_bytes) / count
            _kill(node)
        started = time.monotonic()
        with _start(directory / on) as node:
            wait_until_indexed(node)
            yield (
                f"{count:,} {on} documents: first build {build_s:.1f} s; after kill -9, queries "
                f"{time.monotonic() - started - unindexed_s:.1f} s later than a start without the index "
                f"({unindexed_s:.1f} s); bytes per document: key {(unindexed_bytes - empty_bytes) / count:.0f}, index "
                f"{resident:.0f} resident, {_index_bytes(node, count):.0f} in INFO"
            )


# ---- the cost of indexing


def measure_writes(directory: Path, scale: float) -> Iterator[str]:
    """Compares pipelined HSETs of new hashes on a node that has indexes with those on a node that has none."""
    rng, count = random.Random(1), _scaled(COMMANDS, scale)
    prefixes = {"other": [], "tags": ["owner", "state"], "numeric": ["owner", "state", "created"], "text": list(FIELDS)}
    (directory / "plain").mkdir()
    with _start(directory) as indexed, _start(directory / "plain") as plain:
        for prefix, fields in prefixes.items():
            if fields:
                _create_index(indexed, prefix, fields)
        for prefix, fields in prefixes.items():
            own_us, base_us = [], []
            for first in range(0, ROUNDS * count, count):
                commands = [_hset(f"{prefix}:{number}", _record(number, rng)) for number in range(first, first + count)]
                own_us.append(_cost_us(indexed, commands, is_pipelined=True))
                base_us.append(_cost_us(plain, commands, is_pipelined=True))
            covered = f"indexed as {', '.join(map(FIELDS.__getitem__, fields))}" if fields else "outside the indexes"
            yield f"HSET {covered}, against a node without indexes: {_compared(own_us, base_us)}"


PARTS: dict[str, Callable[[Path, float], Iterator[str]]] = {
    "json": measure_json,
    "tags": measure_tags,
    "queries": measure_queries,
    "small": measure_small,
    "vectors": measure_vectors,
    "rebuild": measure_rebuild,
    "writes": measure_writes,
}
"""Each part takes an empty directory and a factor for its sizes, and yields the lines of its report."""
