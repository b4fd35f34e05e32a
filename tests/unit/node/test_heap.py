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
from tests.support.virtual_time import on_virtual_time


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


@on_virtual_time
async def test_the_full_collection_waits_until_few_pages_are_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    collections: list[None] = []
    monkeypatch.setattr(gc, "collect", lambda: collections.append(None))
    dropped, kept = replica_with_hashes(tmp_path / "dropped"), replica_with_hashes(tmp_path / "kept")
    cached = SimpleNamespace(used_bytes=heap.COLLECT_PAGES_BYTES_MAX + 1)
    kept.machine = SimpleNamespace(engine=kept.engine, db=SimpleNamespace(pages=cached))
    worker: Any = InlineWorker()
    with kept.engine:
        task = asyncio.create_task(heap.free_closed_engines([dropped, kept], worker))
        await asyncio.sleep(10 * heap.POLL_S)
        dropped.engine.close()
        await asyncio.sleep(10 * heap.POLL_S)
        engine = dropped.engine
        assert (list(engine), engine.expires, len(engine.cache), dropped.machine.db.pages.used_bytes) == ([], {}, 0, 0)
        assert (len(kept.engine), collections) == (40, [])
        cached.used_bytes -= 1
        await asyncio.sleep(10 * heap.POLL_S)
        assert len(collections) == 1
        task.cancel()
