"""LangGraph's store, synchronous and asynchronous."""

import time
from typing import Any

from documents.support import DIMENSIONS, LEDGER_MAX, TEXTS, TOPICS, Blocking, Ledger, embed_all, expect, on_loop, url
from jobs import Step
from langgraph.store.redis import RedisStore
from langgraph.store.redis.aio import AsyncRedisStore
from redis import Redis


def remember(store: Any, user: str) -> None:
    def keys(*namespace: str, **options: Any) -> list[str]:
        return [item.key for item in store.search(namespace, **options)]

    notes, settings = (user, "notes"), (user, "settings")
    for topic, text in zip(TOPICS, TEXTS, strict=True):
        store.put(notes, topic, {"text": text, "topic": topic})
    for theme in ("light", "dark"):
        store.put(settings, "user@example.com", {"theme": theme}, index=False)
    expect(store.get(settings, "user@example.com").value, {"theme": "dark"})
    expect(sorted(keys(user)), ["cat", "soup", "train", "user@example.com"])
    expect(sorted(keys(*notes, limit=2) + keys(*notes, limit=2, offset=2)), sorted(TOPICS))
    expect(keys(*notes, filter={"topic": "soup"}), ["soup"])
    expect([(item.key, round(item.score, 3)) for item in store.search(notes, query="a train", limit=1)], [("train", 1)])
    expect(keys(*notes, query="a train", filter={"topic": "cat"}), ["cat"])
    expect(store.list_namespaces(prefix=(user,)), [notes, settings])
    expect(store.list_namespaces(prefix=(user,), suffix=("settings",)), [settings])
    expect(store.list_namespaces(prefix=(user,), max_depth=1), [(user,)])
    for item in store.search((user,)):
        store.delete(item.namespace, item.key)
    expect((keys(user), keys(user, query="a train"), store.get(notes, "cat")), ([], [], None))


def start(port: int) -> Step:
    options: dict[str, Any] = {"index": {"dims": DIMENSIONS, "embed": embed_all, "fields": ["text"]}}
    store = RedisStore(Redis.from_url(url(port)), **options)
    store.setup()
    asynchronous = on_loop(lambda: AsyncRedisStore(url(port), **options))
    Blocking(asynchronous, prefix="").setup()
    ledger = Ledger(
        lambda number: store.put(("ledger",), str(number), {"text": "cat"}),
        lambda: [item.key for item in store.search(("ledger",), query="cat", limit=LEDGER_MAX)],
    )

    def step(number: int) -> None:
        ledger.extend(number)
        brief = (f"brief{number}x",)
        store.put(brief, "cat", {"text": "cat"}, ttl=1 / 60)  # minutes
        expired_at = time.monotonic() + 1.1
        remember(store, f"sync{number}x")  # the library matches namespaces by prefix
        remember(Blocking(asynchronous), f"async{number}x")
        time.sleep(max(0, expired_at - time.monotonic()))
        expect((store.search(brief), store.search(brief, query="cat")), ([], []))

    return step
