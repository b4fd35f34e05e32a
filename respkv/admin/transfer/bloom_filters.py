"""Writes and compares large Bloom filters in chunks (`respkv.keyspace.bloom`)."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256

from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.splitting import LARGE_BYTES, Command, Split
from respkv.keyspace import rdb
from respkv.keyspace.bloom import HEADER_CURSOR, Content


def load_chunk(name: bytes, start: int, chunk: bytes) -> Command:
    """The command that overwrites the bitmap from offset `start` on, within one layer."""
    return "BF.LOADCHUNK", name, start + len(chunk) + 1, chunk


def loading_filter(name: bytes, content: Content) -> Iterator[Command]:
    """Yields the commands that create the filter `name`, which must not exist."""
    header, bitmap = content
    yield "BF.LOADCHUNK", name, HEADER_CURSOR, header.to_chunk()
    for layer in header.layers:
        for start in range(layer.start, layer.stop, LARGE_BYTES):
            if chunk := bitmap[start : min(start + LARGE_BYTES, layer.stop)].rstrip(b"\0"):
                yield load_chunk(name, start, chunk)


def split_filter(name: bytes, value: rdb.Value) -> Split:
    """A command creates the key, because even the payload of an empty filter has the whole bitmap."""
    commands = loading_filter(name, value.content)
    return next(commands), commands


def is_same_filter(source: Pipeline, target: Pipeline, name: bytes) -> bool:
    return _digest(source, name) == _digest(target, name)


def _digest(server: Pipeline, name: bytes) -> bytes:
    """Hashes the joined chunks, because their size depends on the server."""
    hashed, cursor = sha256(), None
    while cursor != 0:
        ((cursor, chunk),) = server.checked([("BF.SCANDUMP", name, cursor or 0)])
        hashed.update(chunk or b"")
    return hashed.digest()
