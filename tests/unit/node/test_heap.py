"""The memory of a closed engine is freed without a garbage collection whose pause grows with other replicas' data."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.node import heap
from tests.support.one_shard import OneShard


class InlineWorker:
    async def pause(self) -> None:
        await asyncio.sleep(0)

    async def run(self, job: Callable[[], None]) -> None:
        job()


def replica_with_hashes(directory: Path) -> Any:
    shard = OneShard(directory)
    for number in range(20):
        shard(f"HSET hash:{number} field value")
        shard(f"SET string:{number} value EX 100")
        shard(f"GET string:{number}")
    return SimpleNamespace(engine=shard.engine, machine=shard)


def test_the_full_collection_waits_until_few_pages_are_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    collections: list[None] = []
    monkeypatch.setattr(gc, "collect", lambda: collections.append(None))
    monkeypatch.setattr(heap, "POLL_S", 0)
    monkeypatch.setattr(heap, "COLLECT_PAGES_BYTES_MAX", 100)
    dropped, kept = replica_with_hashes(tmp_path / "dropped"), replica_with_hashes(tmp_path / "kept")

    async def iterate() -> None:
        for _ in range(100):
            await asyncio.sleep(0)

    async def scenario() -> None:
        worker: Any = InlineWorker()
        task = asyncio.create_task(heap.free_closed_engines([dropped, kept], worker))
        await iterate()
        dropped.engine.close()
        await iterate()
        engine = dropped.engine
        assert (list(engine), engine.expires, len(engine.cache), dropped.machine.db.pages.used_bytes) == ([], {}, 0, 0)
        assert (len(kept.engine), collections) == (40, [])
        kept.machine.db.pages.clear()
        await iterate()
        assert len(collections) == 1
        task.cancel()

    with kept.engine:
        asyncio.run(scenario())
