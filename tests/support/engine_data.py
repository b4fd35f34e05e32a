"""A small bucket layout, and helpers that write and read any storage engine through its protocol."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from respkv.storage.batch import Batch
from respkv.storage.delta import flagged
from respkv.storage.engine import SCAN_KEYS_MAX, Engine, FrozenView, Snapshot
from respkv.storage.record import Record

HASH = 5
FIRST, SECOND, HIDDEN = range(4), range(4, 8), range(8, 9)
ALL = range(9)
LARGE = random.Random(0).randbytes(8192)  # incompressible, so that it can be found in the files


def bucket_of(key: bytes) -> int:
    """A key starts with the number of its bucket."""
    return int(key[:1] or 0)


LAYOUT: Any = {"buckets": 9, "bucket_of": bucket_of, "hidden": HIDDEN, "groups": [FIRST, SECOND]}


@contextmanager
def entry(engine: Engine, clock_ms: int = 0) -> Iterator[Batch]:
    """Applies the batch as the next entry."""
    batch = Batch(engine)
    yield batch
    engine.append(engine.applied + 1, 1, clock_ms or engine.clock_ms, batch.columns(), batch.changes)


def put(engine: Engine, *keys: bytes, value: bytes = b"value", expire_ms: int = 0, clock_ms: int = 0) -> None:
    with entry(engine, clock_ms) as batch:
        for key in keys:
            batch.put(key, value, expire_ms=expire_ms)


def run(jobs: Iterator[Callable[[], None] | None]) -> None:
    for job in filter(None, jobs):
        job()


def all_due(engine: Engine, now_ms: int) -> list[bytes]:
    return sorted(key for keys in engine.deadlines.due_in(ALL, now_ms) for key in keys)


def copy_snapshot(snapshot: Snapshot, path: Path) -> None:
    path.mkdir()
    for file in snapshot.files:
        (path / file.name).write_bytes(os.pread(file.fd, file.length, 0))


def put_every_kind(engine: Engine) -> None:
    """Writes plain, expiring, large, patched and deleted strings, and a hash with a delta."""
    put(engine, b"0plain", b"1deleted")
    put(engine, b"4expiring", expire_ms=500)
    put(engine, b"2large", b"3patched", value=LARGE)
    with entry(engine) as batch:
        batch.put(b"5hash", b"base", HASH)
    with entry(engine, clock_ms=77) as batch:
        batch.delete(b"1deleted")
        batch.patch(b"3patched").write(1, b"new")
        batch.put_record(b"5hash", Record(HASH, flagged(900), b"delta"))


def fill_large_bucket(engine: Engine, first: int = 0, expire_ms: int = 0) -> list[bytes]:
    """Puts more keys into bucket 1 than `scan` yields at once."""
    keys = [b"1:%d" % number for number in range(first, first + 3 * SCAN_KEYS_MAX)]
    for start in range(0, len(keys), 1000):
        put(engine, *keys[start : start + 1000], value=b"", expire_ms=expire_ms)
    return keys


def frozen_contents(view: FrozenView) -> dict[bytes, tuple[int, int, bytes]]:
    try:
        return {key: (kind, expire_ms, b"".join(chunks)) for key, kind, expire_ms, chunks in view}
    finally:
        view.close()
