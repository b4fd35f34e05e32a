"""Runs Redis-backed libraries on respkv: caches, sessions, locks and rate limiters."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
from aiocache import RedisCache
from aiocache.serializers import JsonSerializer
from cachelib import RedisCache as CachelibCache
from django.conf import settings as django_settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.core.cache.backends.redis import RedisCache as DjangoCache

from tests.support.cluster import NodeProcess, TestCluster, wait_until


@pytest.fixture
def node(cluster: TestCluster) -> NodeProcess:
    """A node that leads only a third of the keys."""
    return cluster["n2"]


# --- Django ---


@pytest.fixture
def django_cache(node: NodeProcess) -> Iterator[DjangoCache]:
    url = f"redis://127.0.0.1:{node.port}"
    cache = DjangoCache(url, {"TIMEOUT": 1000, "VERSION": 1, "KEY_PREFIX": "site"})
    yield cache
    cache.close()


def test_django_cache_stores_values_and_their_ttl(django_cache: DjangoCache, node: NodeProcess) -> None:
    cache = django_cache
    cache.set("page", {"title": "Home", "tags": [1, 2.5, None]})
    assert cache.get("page") == {"title": "Home", "tags": [1, 2.5, None]}
    assert cache.get("none", "default") == "default"
    with node.client() as client:
        assert 900 < client.ttl("site:1:page") <= 1000
    assert cache.add("page", "other") is False
    assert cache.add("new", "first") is True
    assert cache.touch("new", timeout=None) is True
    with node.client() as client:
        assert client.ttl("site:1:new") == -1
    assert cache.get_or_set("lazy", lambda: 7) == 7
    assert cache.has_key("lazy") is True
    cache.set("gone", 1, timeout=0)
    assert cache.get("gone") is None
    assert cache.delete("lazy") is True
    assert cache.delete("lazy") is False


def test_django_cache_supports_bulk_operations_and_counters(node: NodeProcess) -> None:
    """`set_many` is one transaction, whose keys are on all shards."""
    cache = DjangoCache(f"redis://127.0.0.1:{node.port}", {"TIMEOUT": 100})
    values = {f"key{number}": number for number in range(100)}
    assert cache.set_many(values, timeout=None) == []
    assert cache.get_many([*values, "none"]) == values
    cache.delete_many(list(values)[:50])
    assert len(cache.get_many(values)) == 50
    cache.set("visits", 10)
    assert cache.incr("visits", 5) == 15
    assert cache.decr("visits") == 14
    with pytest.raises(ValueError, match="not found"):
        cache.incr("none")
    cache.set("versioned", "one")
    assert cache.incr_version("versioned") == 2
    assert cache.get("versioned", version=2) == "one"
    assert cache.set_many({"brief": 1}, timeout=500) == []
    with node.client() as client:
        assert 400 < client.ttl(":1:brief") <= 500
    assert cache.clear() is True
    assert cache.get_many(values) == {}
    cache.close()


def test_django_sessions_work_with_the_cache_backend(node: NodeProcess) -> None:
    backend = "django.core.cache.backends.redis.RedisCache"
    location = f"redis://127.0.0.1:{node.port}"
    if not django_settings.configured:
        django_settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": location}})
    caches["default"]  # configured by the settings above
    session = SessionStore()
    session["user"] = 7
    session.set_expiry(100)
    session.save()
    again = SessionStore(session.session_key)
    assert again["user"] == 7
    again["user"] = 8
    again.save()
    again.cycle_key()
    assert SessionStore(again.session_key)["user"] == 8
    assert SessionStore(session.session_key).load() == {}
    again.flush()
    assert SessionStore(again.session_key).load() == {}


# --- cachelib and aiocache ---


def test_cachelib_works(node: NodeProcess) -> None:
    cache = CachelibCache("127.0.0.1", node.port, default_timeout=100, key_prefix="app:")
    assert cache.set("key", {"a": 1})
    assert cache.get("key") == {"a": 1}
    assert cache.add("key", 2) is False
    assert cache.set_many({"one": 1, "two": "zwei"})
    assert cache.get_many("one", "two", "none") == [1, "zwei", None]
    assert cache.get_dict("one", "two") == {"one": 1, "two": "zwei"}
    assert cache.inc("count", 3) == 3
    assert cache.dec("count") == 2
    assert cache.has("one")
    assert cache.delete("one")
    assert not cache.has("one")
    with node.client() as client:
        client.set("not of the application", "x")
        assert cache.clear()
        assert client.keys() == [b"not of the application"]


def test_aiocache_works(node: NodeProcess) -> None:
    async def job() -> None:
        cache = RedisCache(
            endpoint="127.0.0.1", port=node.port, namespace="app:", serializer=JsonSerializer(), pool_max_size=60,
            timeout=60, create_connection_timeout=60,
        )  # fmt: skip
        assert await cache.set("key", {"a": [1, 2]}, ttl=100)
        assert await cache.get("key") == {"a": [1, 2]}
        with pytest.raises(ValueError, match="already exists"):
            await cache.add("key", 1)
        await cache.multi_set([("one", 1), ("two", 2)])
        assert await cache.multi_get(["one", "two", "none"]) == [1, 2, None]
        assert await cache.increment("count", 5) == 5
        assert await cache.expire("one", 100) is True
        assert await cache.expire("one", 0) is True  # PERSIST
        assert await cache.exists("two") is True
        assert await cache.delete("two") == 1
        await asyncio.gather(*(cache.set(f"many{number}", number) for number in range(50)))
        await cache.clear(namespace="app:")
        assert await cache.get("many7") is None
        await cache.close()

    asyncio.run(asyncio.wait_for(job(), 60))


# --- patterns built on SET NX PX and on INCR and EXPIRE ---


class SimpleLock:
    """The lock from Redis's documentation, without its script: a random token that only the holder deletes."""

    def __init__(self, client: Any, name: str, word: str) -> None:
        self.client, self.name, self.word = client, name, word

    def acquire(self) -> bool:
        return bool(self.client.set(self.name, self.word, nx=True, px=30_000))

    def release(self) -> None:
        if self.client.get(self.name) == self.word.encode():
            self.client.delete(self.name)


def test_a_lock_is_mutually_exclusive_across_nodes(cluster: TestCluster) -> None:
    inside, most, entries = 0, 0, 0
    guard = threading.Lock()

    def work(number: int) -> None:
        nonlocal inside, most, entries
        with cluster.nodes[number % 3].client() as client:
            lock = SimpleLock(client, "lock", f"holder {number}")
            for _ in range(5):
                while not lock.acquire():
                    time.sleep(0.002)
                with guard:
                    inside += 1
                    most = max(most, inside)
                    entries += 1
                time.sleep(0.001)
                with guard:
                    inside -= 1
                lock.release()

    threads = [threading.Thread(target=work, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert (most, entries) == (1, 30)


def rate_limited(client: Any, user: str, limit: int, window_s: int) -> bool:
    """The rate limiter from Redis's documentation: a counter that expires with its window."""
    count = client.incr(f"rate:{user}")
    if count == 1:
        client.expire(f"rate:{user}", window_s)
    return bool(count > limit)


def test_a_rate_limiter_enforces_its_limit_across_nodes(cluster: TestCluster) -> None:
    clients = [node.client() for node in cluster.nodes]
    passed = [not rate_limited(clients[number % 3], "ann", 10, 1000) for number in range(30)]
    assert passed == [True] * 10 + [False] * 20
    assert not rate_limited(clients[0], "bob", 10, 1000)
    assert 900 < clients[1].ttl("rate:ann") <= 1000
    clients[2].pexpire("rate:ann", 1)
    wait_until(lambda: not rate_limited(clients[0], "ann", 10, 1000), "a new window")
    for client in clients:
        client.close()
