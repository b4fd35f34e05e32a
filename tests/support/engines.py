"""Selects the storage engine for whole test suites: `RESPKV_TEST_ENGINE=rocksdb pytest tests/compat`.

It applies to the nodes of `TestCluster` and `Sim`, and to the shards that are opened with `open_test_engine`.
Tests of Bitcask's own files, or of settings that the selected engine refuses, pass only with the default.
"""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any

from respkv.keyspace.system import LAYOUT
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.engine import Engine
from respkv.storage.opening import open_engine

ENGINE = os.environ.get("RESPKV_TEST_ENGINE") or None  # read at import, because RESPKV_ variables are hidden from tests


def open_test_engine(path: Path, engine: str | None = None, **options: Any) -> Engine:
    """Opens a shard's data with `engine`, by default the selected one."""
    return open_engine(path, engine or ENGINE, **LAYOUT, **options)


def random_page_limits(rng: random.Random) -> dict[str, int]:
    """Returns tunables with which, in most cases, a few items make deep trees and cause splits and joins."""
    return {
        "page_items_max": rng.choice((4, 16, 512)),
        "page_bytes_max": rng.choice((300, 16 << 10)),
        "root_page_bytes_max": rng.choice((400, 32 << 10)),
    }


def compact(engine: Engine) -> None:
    """Rewrites the engine's files without their dead records, and waits for that."""
    if isinstance(engine, Bitcask):
        engine.merge()  # unlike `reclaim`, it also moves the records of files without garbage
        return
    engine.reclaim(wholly=True)
    for job in filter(None, engine.maintain()):
        job()
