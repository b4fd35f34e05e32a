"""After BGREWRITEAOF, no byte of a node's directory has a value that was deleted before."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from hashlib import sha1
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim

ENGINES = ("bitcask", "rocksdb")
SMALL_PAGES = Tunables(page_items_max=16)


def noise(seed: str, size: int = 24) -> str:
    """Text without repetitions, which RocksDB's compression therefore stores as it is."""
    return "".join(map(chr, random.Random(seed).choices(range(ord("a"), ord("z") + 1), k=size)))


def holders(directory: Path, secrets: dict[str, bytes]) -> dict[str, set[str]]:
    """Returns the files with a part of each secret. Compression may replace a few bytes, but not in every part."""
    found: dict[str, set[str]] = {}
    for path in filter(Path.is_file, directory.rglob("*")):
        content = path.read_bytes().rstrip(b"\0")
        for name, secret in secrets.items():
            if any(secret[at : at + 8] in content for at in (0, 8, 16)):
                found.setdefault(name, set()).add(str(path.relative_to(directory)))
    return found


def directory_of(sim: Sim, name: str) -> Path:
    return sim.replica(name).store.path.parent


def erase(sim: Sim, name: str) -> str:
    assert sim.call(name, "BGREWRITEAOF").endswith(b"started")
    sim.run_until(lambda: sim.info(name, "persistence")["aof_rewrite_in_progress"] == "0", seconds=200)
    return sim.info(name, "persistence")["aof_last_bgrewrite_status"]


def others(count: int) -> list[str]:
    return [noise(f"other{number}") for number in range(count)]


Step = Callable[[redis.Redis, str, str], Any]


def in_collection(add: Callable[..., Any], remove: Step, count: int) -> tuple[Step, Step]:
    def write(client: redis.Redis, key: str, secret: str) -> None:
        items = others(count)
        add(client, key, [*items[: count // 2], secret, *items[count // 2 :]])

    return write, remove


def add_entries(client: redis.Redis, key: str, items: list[str]) -> None:
    with client.pipeline() as transaction:
        for number, item in enumerate(items, 1):
            transaction.xadd(key, {"f": item}, id=f"{number}-0")
        transaction.execute()


def add_fields(client: redis.Redis, key: str, items: list[str]) -> None:
    client.hset(key, mapping={str(number - len(items) // 2): item for number, item in enumerate(items)})


def collections(size: str, count: int) -> dict[str, tuple[Step, Step]]:
    def delete_entry(client: redis.Redis, key: str, _secret: str) -> None:
        client.xdel(key, f"{count // 2 + 1}-0")

    cases: dict[str, tuple[Callable[..., Any], Step]] = {
        "deleted field": (add_fields, lambda c, k, _: c.hdel(k, "0")),
        "overwritten field": (add_fields, lambda c, k, _: c.hset(k, "0", "new")),
        "expired field": (add_fields, lambda c, k, _: c.hpexpire(k, 1, "0")),
        "deleted hash": (add_fields, lambda c, k, _: c.delete(k)),
        "expired hash": (add_fields, lambda c, k, _: c.pexpire(k, 1)),
        "renamed hash": (add_fields, lambda c, k, _: (c.hdel(k, "0"), c.rename(k, k + " 2"))),
        "set": (lambda c, k, items: c.sadd(k, *items), lambda c, k, s: c.srem(k, s)),
        "list": (lambda c, k, items: c.rpush(k, *items), lambda c, k, s: c.lrem(k, 0, s)),
        "sorted set": (lambda c, k, items: c.zadd(k, dict.fromkeys(items, 1)), lambda c, k, s: c.zrem(k, s)),
        "stream": (add_entries, delete_entry),
    }
    return {f"{size} {name}": in_collection(add, remove, count) for name, (add, remove) in cases.items()}


def set_string(client: redis.Redis, key: str, secret: str) -> None:
    client.set(key, secret)


def set_large_string(client: redis.Redis, key: str, secret: str) -> None:
    client.set(key, secret + noise("padding", 100_000))


CASES: dict[str, tuple[Step, Step]] = {
    "deleted": (set_string, lambda c, k, _: c.delete(k)),
    "overwritten": (set_string, lambda c, k, _: c.set(k, "new")),
    "returned": (set_string, lambda c, k, _: c.getdel(k)),
    "expired": (set_string, lambda c, k, _: c.pexpire(k, 1)),
    "large": (set_large_string, lambda c, k, _: c.delete(k)),
    "range": (set_large_string, lambda c, k, s: (c.expire(k, 9000), c.setrange(k, 0, "x" * len(s)))),
    "document": (
        lambda c, k, s: c.execute_command("JSON.SET", k, "$", json.dumps({"a": s, "b": others(50)})),
        lambda c, k, _: c.execute_command("JSON.DEL", k, "$.a"),
    ),
    **collections("small", 14),
    **collections("large", 300),
}
SECRETS = {name: noise(name).encode() for name in CASES}


@pytest.mark.parametrize(
    ("engine", "nodes", "database"),
    [("bitcask", 1, 0), *(pytest.param(engine, 3, 5, marks=pytest.mark.slow) for engine in ENGINES)],
)
def test_deleted_values_leave_all_files_and_nothing_else_changes(engine: str, nodes: int, database: int) -> None:
    with Sim(nodes=nodes, tunables=SMALL_PAGES, engine=engine, notify_keyspace_events="EAn") as sim:
        last = sim.running[-1]
        client = sim.client(last, db=database)
        for name, (write, _) in CASES.items():
            write(client, name, noise(name))
        sim.run(40)  # for a sync of the data files
        assert holders(sim.replica(last).store.path, SECRETS).keys() == CASES.keys()
        for name, (_, remove) in CASES.items():
            remove(client, name, noise(name))
        sim.run(0.5)
        digest, subscriber = sim.call(last, "DEBUG DIGEST"), client.pubsub()
        subscriber.psubscribe("*")
        assert subscriber.get_message(timeout=1)["type"] == "psubscribe"

        for node in sim.running[::-1]:
            assert erase(sim, node) == "ok"
            assert holders(directory_of(sim, node), SECRETS) == {}
        assert subscriber.get_message(timeout=1) is None
        assert len(sim.events("erasure_completed")) == nodes
        sim.assert_replicas_equal()
        sim.restart(sim.running, power=engine == "bitcask")  # RocksDB does not use the simulated disk
        sim.wait_ready()
        assert sim.call(last, "DEBUG DIGEST") == digest


@pytest.mark.parametrize(("engine", "nodes"), [("bitcask", 1), pytest.param("rocksdb", 3, marks=pytest.mark.slow)])
def test_the_text_of_flushed_scripts_and_of_removed_libraries_leaves_all_files(engine: str, nodes: int) -> None:
    secrets = {name: noise(name).encode() for name in ("script", "deleted", "replaced")}

    def library(name: str, text: str) -> str:
        return f"#!lua name={name}\nredis.register_function('{name}', function() return '{text}' end)"

    with Sim(nodes=nodes, shards=2, engine=engine) as sim:
        client = sim.client(sim.running[-1])
        client.evalsha(client.script_load(f"return redis.call('set', 'e', '{noise('script')}')"), 0)
        client.delete("e")
        for name in ("deleted", "replaced"):
            client.function_load(library(name, noise(name)))
        assert erase(sim, "a") == "ok"
        assert holders(directory_of(sim, "a"), secrets).keys() == secrets.keys()
        client.script_flush()
        client.function_delete("deleted")
        client.function_load(library("replaced", "new"), replace=True)
        for node in sim.running:
            assert erase(sim, node) == "ok"
            assert holders(directory_of(sim, node), secrets) == {}


@pytest.mark.parametrize(("nodes", "shards"), [(1, 1), (1, 2), pytest.param(3, 3, marks=pytest.mark.campaign)])
def test_the_scripts_of_eval_are_erased_and_loaded_ones_stay(nodes: int, shards: int) -> None:
    secrets = {key: noise(key).encode() for key in "ab"}  # on different shards
    with Sim(nodes=nodes, shards=shards) as sim:
        client, other = sim.client(sim.running[-1]), sim.connect("a")
        scripts = {key: f"return redis.call('set', KEYS[1], '{noise(key)}')" for key in secrets}
        for key, script in scripts.items():
            client.eval(script, 1, key)
            client.delete(key)
        client.eval("return 0", 0)
        shas = [client.script_load("return 0"), *client.pipeline().script_load("return 1").execute()]
        shas += other.pipeline("SELECT 1", "SET a 1", ["SCRIPT", "LOAD", "return 2"], "SET b 1")[2:3]
        for node in sim.running:
            assert erase(sim, node) == "ok"
            assert holders(directory_of(sim, node), secrets) == {}
        for key, script in scripts.items():
            assert [client.evalsha(sha, 1, key) for sha in shas] == [0, 1, 2]
            with pytest.raises(redis.exceptions.NoScriptError):
                client.evalsha(sha1(script.encode(), usedforsecurity=False).hexdigest(), 1, key)
            assert client.eval(script, 1, key) == b"OK"


def test_a_sorted_set_forgets_the_members_at_which_its_pages_began() -> None:
    members = others(400)
    with Sim(nodes=1, tunables=SMALL_PAGES) as sim:
        client = sim.client("a")
        client.zadd("z", dict.fromkeys(members, 1))
        client.zrem("z", *members[:200])
        assert erase(sim, "a") == "ok"
        assert holders(directory_of(sim, "a"), {each: each.encode() for each in members[:200]}) == {}
        client.zadd("z", dict.fromkeys(members[:100], 1))
        kept = sorted(each.encode() for each in members[:100] + members[200:])
        assert client.zrange("z", 0, -1) == kept
        assert [client.zrank("z", each) for each in kept] == list(range(len(kept)))


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("command", ["FLUSHALL", "FLUSHDB"])
def test_flushed_values_are_erased(engine: str, command: str) -> None:
    with Sim(nodes=1, tunables=SMALL_PAGES, engine=engine) as sim:
        sim.client("a", db=1).set("kept", "value")
        for name in ("large", "large set"):
            CASES[name][0](sim.client("a"), name, noise(name))
        sim.run(40)
        sim.call("a", command)
        assert erase(sim, "a") == "ok"
        assert holders(directory_of(sim, "a"), SECRETS) == {}


def in_group(client: redis.Redis, key: str, group: str, consumer: str, count: int) -> None:
    add_entries(client, key, others(count))
    client.xgroup_create(key, group, "0")
    client.xreadgroup(group, consumer, {key: ">"})


def streams(size: str, count: int) -> dict[str, tuple[Step, Step]]:
    return {
        f"{size} group": (lambda c, k, s: in_group(c, k, s, "c", count), lambda c, k, s: c.xgroup_destroy(k, s)),
        f"{size} consumer": (
            lambda c, k, s: in_group(c, k, "g", s, count),
            lambda c, k, s: c.xgroup_delconsumer(k, "g", s),
        ),
    }


def related(name: str) -> list[str]:
    return [f"{name}{number}" for number in range(50)]


def add_consumers(client: redis.Redis, key: str, name: str) -> None:
    add_entries(client, key, others(100))
    client.xgroup_create(key, "g", "0")
    for consumer in (*others(50), *related(name)):
        client.xreadgroup("g", consumer, {key: ">"}, count=1)


def add_groups(client: redis.Redis, key: str, name: str) -> None:
    add_entries(client, key, others(1))
    for group in (*others(50), *related(name)):
        client.xgroup_create(key, group, "0")
        client.xreadgroup(group, "c", {key: ">"})


def set_large_hash(client: redis.Redis, _key: str, name: str) -> None:
    add_fields(client, name, others(300))


def set_name(client: redis.Redis, _key: str, name: str) -> None:
    client.set(name, "value")


NAMES: dict[str, tuple[Step, Step]] = {
    "deleted": (set_name, lambda c, _, s: c.delete(s)),
    "expired": (set_name, lambda c, _, s: c.pexpire(s, 1)),
    "renamed": (set_name, lambda c, k, s: c.rename(s, k)),
    "deleted hash": (set_large_hash, lambda c, _, s: c.delete(s)),
    "expired hash": (set_large_hash, lambda c, _, s: c.pexpire(s, 1)),
    "renamed hash": (set_large_hash, lambda c, k, s: c.rename(s, k)),
    "timers": (lambda c, k, s: (set_large_hash(c, k, s), c.hexpire(s, 9000, "0")), lambda c, _, s: c.delete(s)),
    "popped": (lambda c, _, s: c.rpush(s, "job"), lambda c, _, s: c.blpop(s)),
    **streams("small", 3),
    **streams("large", 300),
    "many consumers": (add_consumers, lambda c, k, s: [c.xgroup_delconsumer(k, "g", each) for each in related(s)]),
    "many groups": (add_groups, lambda c, k, s: [c.xgroup_destroy(k, each) for each in related(s)]),
    "indexed": (lambda c, _, s: c.hset(f"doc:{s}", "text", "word"), lambda c, _, s: c.delete(f"doc:{s}")),
}


@pytest.mark.parametrize(("nodes", "shards"), [(1, 1), pytest.param(3, 2, marks=pytest.mark.campaign)])
def test_the_names_of_deleted_keys_groups_and_consumers_leave_all_files(nodes: int, shards: int) -> None:
    secrets = {name: noise(name).encode() for name in NAMES}
    with Sim(nodes=nodes, shards=shards, tunables=SMALL_PAGES) as sim:
        client = sim.client(sim.running[-1])
        client.execute_command("FT.CREATE i PREFIX 1 doc: SCHEMA text TEXT")
        for step in (0, 1):
            for name, steps in NAMES.items():
                steps[step](client, name, noise(name))
            sim.run(0.5)
        assert holders(directory_of(sim, sim.running[-1]), secrets).keys() == NAMES.keys()
        for node in sim.running[::-1]:
            assert erase(sim, node) == "ok"
            assert holders(directory_of(sim, node), secrets) == {}


def test_a_stream_finds_its_consumers_after_the_bounds_of_its_pages_were_renewed(monkeypatch) -> None:
    monkeypatch.setattr("respkv.keyspace.folding.FOLDED_PAGES_MAX", 2)
    names = others(400)
    with Sim(nodes=1, tunables=SMALL_PAGES) as sim:
        client = sim.client("a")
        client.xgroup_create("s", "g", mkstream=True)
        sim.call("a", "XADD plain * f v")

        def create(consumers: list[str]) -> list[int]:
            with client.pipeline() as transaction:
                for each in consumers:
                    transaction.xgroup_createconsumer("s", "g", each)
                return transaction.execute()

        create(names)
        for each in names[:200]:
            client.xgroup_delconsumer("s", "g", each)
        assert erase(sim, "a") == "ok"
        assert holders(directory_of(sim, "a"), {each: each.encode() for each in names[:200]}) == {}
        assert create(names[100:]) == [1] * 100 + [0] * 200
        assert [each["name"].decode() for each in client.xinfo_consumers("s", "g")] == sorted(names[100:])


def test_keys_that_have_expired_but_were_not_removed_are_erased(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("respkv.shard.pipeline.jobs.expiry.ActiveExpiry.tick", lambda _self: None)
    with Sim(nodes=1, tunables=SMALL_PAGES) as sim:
        for name in filter(lambda each: "expired" in each, CASES):
            for step in CASES[name]:
                step(sim.client("a"), name, noise(name))
        sim.run(1)
        assert erase(sim, "a") == "ok"
        assert holders(directory_of(sim, "a"), SECRETS) == {}


def test_an_open_view_of_rocksdb_delays_the_erasure() -> None:
    with Sim(nodes=1, engine="rocksdb") as sim:
        sim.client("a").set("k", SECRETS["deleted"])
        sim.run(40)
        view = sim.replica("a").engine.freeze(range(16384))
        sim.call("a", "DEL k")
        sim.call("a", "BGREWRITEAOF")
        sim.run(10)
        assert sim.info("a")["aof_rewrite_in_progress"] == "1"
        view.close()
        sim.run_until("erasure_completed")
        assert holders(directory_of(sim, "a"), SECRETS) == {}


@pytest.mark.slow
def test_index_files_lose_deleted_terms_and_vectors() -> None:
    vectors = [random.Random(number).randbytes(24) for number in range(1100)]
    secrets = {"term": noise("term").encode(), "vector": vectors[0], "key": noise("key").encode()}
    with Sim(nodes=1, tunables=Tunables(index_save_bytes_min=0, index_save_every_s=1.0)) as sim:
        sim.call("a", "FT.CREATE i SCHEMA t TAG v VECTOR HNSW 6 TYPE UINT8 DIM 24 DISTANCE_METRIC L2")
        with sim.client("a").pipeline() as transaction:
            for number, vector in enumerate(vectors):
                key, term = (str(number), "common") if number else (secrets["key"], secrets["term"])
                transaction.hset(key, mapping={"t": term, "v": vector})
            transaction.execute()

        def in_index_files() -> set[str]:
            found = holders(directory_of(sim, "a"), secrets)
            return {name for name, files in found.items() if any(".index" in file for file in files)}

        sim.run(30)
        assert in_index_files() == secrets.keys()
        sim.call("a", ["DEL", secrets["key"]])
        assert erase(sim, "a") == "ok"
        sim.run(30)
        assert list(directory_of(sim, "a").rglob("*.index"))
        assert holders(directory_of(sim, "a"), secrets) == {}
        nearest = ["FT.SEARCH", "i", "*=>[KNN 1 @v $q]", "PARAMS", 2, "q", vectors[7], "NOCONTENT", "DIALECT", 2]
        assert sim.call("a", nearest) == [1, b"7"]


def test_an_erasure_fails_while_a_member_needs_the_journal() -> None:
    with Sim() as sim:
        sim.kill("c")
        sim.client("a").set("k", SECRETS["deleted"])
        sim.call("a", "DEL k")
        assert erase(sim, "a") == "err"
        assert "still needs the journal" in sim.events("erasure_incomplete")[0]["reason"]
        assert holders(sim.replica("a").store.path, SECRETS) == {}
        sim.rejoin("c")
        assert erase(sim, "a") == "ok"
        assert holders(directory_of(sim, "a"), SECRETS) == {}


def test_an_erasure_fails_without_a_leader() -> None:
    with Sim() as sim:
        sim.kill("ab")
        assert erase(sim, "c") == "err"
        assert not sim.events("erasure_completed")


def test_a_request_during_an_erasure_starts_another_one() -> None:
    with Sim(nodes=1, shards=2) as sim:
        sim.call("a", "BGREWRITEAOF")
        assert sim.call("a", "BGREWRITEAOF").endswith(b"scheduled")
        assert sim.info("a")["aof_rewrite_scheduled"] == "1"
        sim.run_until(lambda: sim.info("a")["aof_rewrite_in_progress"] == "0")
        assert sim.info("a")["aof_rewrites"] == "2"


def test_the_messages_that_scripts_have_published_are_erased():
    with Sim() as sim:
        secrets = {"message": noise("message").encode()}
        sim.connect("c")("SUBSCRIBE news")
        sim.call("b", ["EVAL", "return redis.call('PUBLISH', 'news', ARGV[1])", 0, secrets["message"]])
        sim.wait_caught_up()
        for name in "ab":
            assert holders(directory_of(sim, name), secrets)
            assert erase(sim, name) == "ok"
            assert not holders(directory_of(sim, name), secrets)
