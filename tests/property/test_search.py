"""Every type of index agrees with a scan of all keys, whatever happens to the keys, the nodes and the index files."""

from __future__ import annotations

import fnmatch
import itertools
import json
import os
import random
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.suspension import Suspender
from respkv.shard.replica import index_files
from respkv.shard.replica.quarantine import index_files_in
from tests.sim.cluster import Sim
from tests.sim.slot_moves import begin_move, finish_move

SEEDS = int(os.environ.get("RESPKV_SEARCH_SEEDS", "2"))
TUNABLES = replace(DEFAULT_TUNABLES, page_items_max=4, index_step_keys=2, index_pending_keys_max=6)
TUNABLES = replace(TUNABLES, index_save_bytes_min=0, index_save_every_s=0, data_sync_every_s=1)
TAGS = ("{a}", "{m}", "{g}", "{s}", "{two}")
COLORS = ("red", "green", "blue")
STEMS = {"walk": "walk", "walking": "walk", "walks": "walk", "wall": "wall", "stone": "stone", "stones": "stone"}
LEAVES = ("tag", "range", "term", "prefix", "phrase", "fuzzy", "wildcard", "slop", "circle")
VECTOR = "6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
FIELDS = {"color": "TAG", "size": "NUMERIC", "body": "TEXT", "flat": f"VECTOR FLAT {VECTOR}"}
FIELDS |= {"graph": f"VECTOR HNSW {VECTOR}", "place": "GEO"}
DEFINITIONS = {
    "hashes": "ON HASH PREFIX 1 doc: SCHEMA " + " ".join(f"{name} {kind}" for name, kind in FIELDS.items()),
    "documents": "ON JSON PREFIX 1 doc: SCHEMA " + " ".join(f"$.{f} AS {f} {kind}" for f, kind in FIELDS.items()),
}

Document = dict[str, Any]
Predicate = Callable[[Document], bool]


def packed(vector: list[float]) -> bytes:
    return struct.pack("<2f", *vector)


def random_value(rng: random.Random, field: str) -> Any:
    if field in ("flat", "graph"):
        return [rng.randrange(8), rng.randrange(8)]
    if field == "place":
        return f"{rng.randrange(8)},0"  # on the equator, where a degree is 111 km
    if field == "body":
        return " ".join(rng.choices(list(STEMS), k=rng.randint(1, 4)))
    return rng.choice(COLORS) if field == "color" else rng.randrange(10)


def random_query(rng: random.Random, depth: int = 2) -> tuple[str, Predicate]:
    """Returns a query, and a function that says whether a document matches it."""
    kind = rng.choice([*LEAVES, *["and", "or", "not"] * 2 * depth])
    if kind in ("and", "or", "not"):
        (left, is_left), (right, is_right) = random_query(rng, depth - 1), random_query(rng, depth - 1)
        return {
            "and": (f"({left} {right})", lambda each: is_left(each) and is_right(each)),
            "or": (f"({left} | {right})", lambda each: is_left(each) or is_right(each)),
            "not": (f"(-{left})", lambda each: not is_left(each)),
        }[kind]
    colors, low, (word, other) = rng.sample(COLORS, rng.randint(1, 2)), rng.randrange(8), rng.sample(list(STEMS), 2)

    def words(document: Document) -> list[str]:
        return document.get("body", "").split()

    slop, in_order = rng.randrange(2), rng.random() < 0.5
    pattern, attributes = f"?{word[1:3]}*{word[-1]}", f"$slop: {slop}; $inorder: {str(in_order).lower()}"

    def is_near(document: Document) -> bool:
        walks, stones = (
            [at for at, one in enumerate(words(document)) if STEMS[one] == stem] for stem in ("walk", "stone")
        )
        return any(0 < (end - at if in_order else abs(end - at)) <= slop + 1 for at in walks for end in stones)

    return {
        "fuzzy": ("(@body:%walk%)", lambda each: not {"walk", "walks", "wall"}.isdisjoint(words(each))),
        "wildcard": (f"(@body:w'{pattern}')", lambda each: bool(fnmatch.filter(words(each), pattern))),
        "slop": (f"((@body:(walk stone))=>{{{attributes}}})", is_near),
        "circle": (f"(@place:[{low} 0 250 km])", lambda each: abs(int(each.get("place", "99,0")[:-2]) - low) <= 2),
        "tag": (f"(@color:{{{'|'.join(colors)}}})", lambda each: each.get("color") in colors),
        "range": (f"(@size:[{low} ({low + 4}])", lambda each: low <= each.get("size", -1) < low + 4),
        "term": (f"(@body:{word})", lambda each: STEMS[word] in map(STEMS.get, words(each))),
        "prefix": (f"(@body:{word[:3]}*)", lambda each: any(one.startswith(word[:3]) for one in words(each))),
        "phrase": (f'(@body:"{word} {other}")', lambda each: f" {word} {other} " in f" {each.get('body')} "),
    }[kind]


class Run:
    """Changes a cluster at random, and compares the results of queries with its keys."""

    def __init__(self, sim: Sim, rng: random.Random) -> None:
        self.sim, self.rng = sim, rng
        self.deadlines: list[float] = []
        self.matches = 0
        self.saved: dict[str, list[bytes]] = {}  # by name, the index files that any replica has had
        self.create_indexes()

    def call(self, *commands: Any) -> list[Any]:
        with self.sim.connect(self.rng.choice(self.sim.running)) as wire:
            return wire.pipeline(*commands)

    def create_indexes(self) -> None:
        assert self.call(*(f"FT.CREATE {name} {text}" for name, text in DEFINITIONS.items())) == [b"OK"] * 2

    def key(self) -> str:
        return f"{self.rng.choice(['doc:'] * 7 + ['other:'])}{self.rng.choice(TAGS)}{self.rng.randrange(4)}"

    def random_write(self) -> list[Any]:
        """Returns a command, which may meet a key of the wrong type."""
        rng, key, field = self.rng, self.key(), self.rng.choice(list(FIELDS))
        values = {each: random_value(rng, each) for each in FIELDS if rng.random() < 0.85 or each == field}
        pairs = [(name, packed(value) if isinstance(value, list) else value) for name, value in values.items()]
        hset = ["HSET", key, *(word for pair in pairs for word in pair)]
        json_set = ["JSON.SET", key, "$", json.dumps(values)]
        return rng.choice(
            [
                *[hset, json_set] * 5,
                ["HSET", key, *rng.choice(pairs)],
                ["HDEL", key, field],
                ["HINCRBY", key, "size", 1],
                ["JSON.SET", key, f"$.{field}", json.dumps(values[field])],
                ["JSON.DEL", key, f"$.{field}"],
                ["JSON.NUMINCRBY", key, "$.size", 1],
                ["DEL", key],
                ["SET", key, "string"],
                ["RENAME", key, self.key()],
                ["COPY", key, self.key(), "REPLACE"],
                ["MOVE", key, 1],
                ["PERSIST", key],
            ]
        )

    # -- steps

    def write(self) -> None:
        commands = [self.random_write() for _ in range(self.rng.randint(1, 10))]
        self.call(*(["MULTI", *commands, "EXEC"] if self.rng.random() < 0.2 else commands))

    def expire(self) -> None:
        ttl_ms, field = self.rng.choice([100, 1000, 3000]), self.rng.choice(list(FIELDS))
        keys = [self.key() for _ in range(6)]
        self.call(f"PEXPIRE {keys.pop()} {ttl_ms}", *(f"HPEXPIRE {key} {ttl_ms} FIELDS 1 {field}" for key in keys))
        self.deadlines.append(self.sim.world.now + ttl_ms / 1000)

    def flush(self) -> None:
        assert self.call(self.rng.choice(["FLUSHALL", "FLUSHDB"])) == [b"OK"]
        for _ in range(3):
            self.write()
        self.create_indexes()

    def swap(self) -> None:
        assert self.call("SWAPDB 0 1") == [b"OK"]

    def fail_over(self) -> None:
        """Kills a leader, or starts the node that is down."""
        sim = self.sim
        if down := set("abc") - set(sim.running):
            sim.rejoin(down.pop())
        else:
            name = sim.leader(self.rng.choice(list(sim.world.shards)))
            sim.send(name, self.random_write(), self.random_write())
            sim.run(self.rng.uniform(0, 0.005))
            sim.kill(name, power=self.rng.random() < 0.5)
        for shard in sim.world.shards:
            sim.leader(shard)

    def restart(self) -> None:
        """Restarts all nodes, so that every query uses what they have loaded. Some index files are tampered with."""
        sim, rng = self.sim, self.rng
        sim.run(rng.uniform(0, 1.5))
        self.write()
        for name in sim.running:
            sim[name].kill(power=rng.random() < 0.5, keeps_some=True)
        for name in "abc":
            paths = sorted(path for shard in sim[name].disk.root.glob("shard-*") for path in index_files_in(shard))
            for path in paths:
                self.saved.setdefault(path.name, []).append(path.read_bytes())
                if rng.random() < 0.5:
                    self.tamper_with(path)
            sim[name].disk.adopt_files()
        sim.rejoin("abc")

    def tamper_with(self, path: Path) -> None:
        """Corrupts or truncates an index file, or replaces it with that of another time, node, shard or index."""
        rng, content = self.rng, path.read_bytes()
        at = rng.randrange(len(content) + 1)
        flipped = (
            content[:at] + bytes(byte ^ 1 << rng.randrange(8) for byte in content[at : at + 1]) + content[at + 1 :]
        )
        others = [rng.choice(self.saved[name]) for name in (*[path.name] * 4, rng.choice(list(self.saved)))]
        path.write_bytes(rng.choice([flipped, content[:at], *others]))

    def migrate(self) -> None:
        """Begins to move a slot, or finishes the move."""
        sim, tag = self.sim, self.rng.choice(TAGS)
        if len(sim.running) < 3:
            self.fail_over()
        if sim.world.cluster_map.change:
            finish_move(sim)
        else:
            begin_move(sim, tag, target=(sim.shard_of(tag) + 1) % 3)

    # -- the comparison

    def scan(self, index: str) -> dict[bytes, Document]:
        keys = self.call("KEYS doc:*")[0]
        if index == "documents":
            texts = zip(keys, self.call(*([b"JSON.GET", key] for key in keys)), strict=True)
            return {key: json.loads(text) for key, text in texts if isinstance(text, bytes)}
        decoders = {b"color": bytes.decode, b"body": bytes.decode, b"place": bytes.decode, b"size": int}
        hashes = zip(keys, self.call(*([b"HGETALL", key] for key in keys)), strict=True)
        return {
            key: {
                name.decode(): decoders[name](value) if name in decoders else struct.unpack("<2f", value)
                for name, value in zip(words[::2], words[1::2], strict=True)
            }
            for key, words in hashes
            if isinstance(words, list)
        }

    def compare(self) -> None:
        rng, world = self.rng, self.sim.world
        self.call("DBSIZE")  # a failover may be in progress
        while any(-0.1 < deadline - world.now < 0.3 for deadline in self.deadlines):  # nothing may expire from here on
            self.sim.run(0.1)
        index, vector = rng.choice(list(DEFINITIONS)), rng.choice(["flat", "graph"])
        (query, is_match), target, count = random_query(rng), random_value(rng, vector), rng.randint(1, 5)
        search, options = ["FT.SEARCH", index], ["NOCONTENT", "LIMIT", 0, 100, "DIALECT", 2]
        near = ["PARAMS", 2, "v", packed(target), *options]
        plain, by_size, nearest, within, groups = self.call(
            [*search, query, *options],
            [*search, query, "SORTBY", "size", *options],
            [*search, f"{query}=>[KNN {count} @{vector} $v AS distance]", "SORTBY", "distance", *near],
            [*search, f"{query} @{vector}:[VECTOR_RANGE 10.5 $v]", *near],
            ["FT.AGGREGATE", index, query, "GROUPBY", 0, "REDUCE", "COUNT", 0, "AS", "count", "DIALECT", 2],
        )
        matches = {key: document for key, document in sorted(self.scan(index).items()) if is_match(document)}
        distances = {
            key: sum((one - other) ** 2 for one, other in zip(document[vector], target, strict=True))
            for key, document in matches.items()
            if vector in document
        }
        assert (plain[0], sorted(plain[1:])) == (len(matches), list(matches)), query
        assert by_size[1:] == sorted(matches, key=lambda key: matches[key].get("size", 1000)), query
        assert nearest[1:] == sorted(distances, key=distances.get)[:count], query
        assert sorted(within[1:]) == [key for key, distance in distances.items() if distance <= 10.5], query
        assert groups[1:] == ([[b"count", b"%d" % len(matches)]] if matches else []), query
        self.matches += len(matches)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(SEEDS))
def test_queries_agree_with_a_scan(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # Each check ends a time slice, so that writes and queries run during saves and loads.
    monkeypatch.setattr(index_files, "Suspender", lambda _now: Suspender(itertools.count().__next__))
    with Sim(shards=3, seed=seed, tunables=TUNABLES) as sim:
        run = Run(sim, random.Random(seed))
        steps = (
            [run.write] * 85 + [run.expire] * 15 + [run.migrate] * 8 + [run.fail_over] * 8 + [run.flush, run.swap] * 2
        )
        steps += [run.restart] * 6
        run.rng.shuffle(steps)
        for step in steps:
            if seed % 2:  # expired keys then stay until a command meets them
                run.call("DEBUG SET-ACTIVE-EXPIRE 0")
            step()
            run.compare()
        assert run.matches > len(steps)

        def has_loaded_enough() -> bool:
            return sum(each["documents"] for each in sim.events("index_loaded")) > 50

        for _ in range(6):  # by chance, the restarts so far may have found few intact index files
            if not has_loaded_enough():
                run.restart()
                run.compare()
        assert has_loaded_enough()
        assert sim.events("index_file_ignored")
        assert not sim.events("index_failed") + sim.events("index_save_failed")
