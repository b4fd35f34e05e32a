"""Counts the stream rows that commands visit."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from respkv.keyspace.collections.streams import StreamValue


def count_rows(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Returns a list that collects the key of every row that is scanned or looked up."""
    keys: list[bytes] = []
    rows, get = StreamValue._rows, StreamValue._get

    def counted_rows(*args: Any) -> Iterator[tuple[bytes, Any]]:
        for key, row in rows(*args):
            keys.append(key)
            yield key, row

    def counted_get(stream: StreamValue, order: int, key: bytes) -> Any:
        keys.append(key)
        return get(stream, order, key)

    monkeypatch.setattr(StreamValue, "_rows", counted_rows)
    monkeypatch.setattr(StreamValue, "_get", counted_get)
    return keys
