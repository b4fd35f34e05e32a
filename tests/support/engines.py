"""Selects the storage engine for whole test suites: `RESPKV_TEST_ENGINE=rocksdb pytest tests/compat`.

It applies to the nodes of a `TestCluster`, and to the in-process shards that are opened with `open_test_engine`. Tests
of Bitcask's own files, or of settings that the selected engine refuses, pass only with the default.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from respkv.keyspace.system import LAYOUT
from respkv.storage.engine import Engine
from respkv.storage.opening import open_engine

ENGINE = os.environ.get("RESPKV_TEST_ENGINE") or None  # read at import, because RESPKV_ variables are hidden from tests


def open_test_engine(path: Path, **options: Any) -> Engine:
    """Opens a shard's data. A new directory gets the selected engine."""
    return open_engine(path, ENGINE, **LAYOUT, **options)
