"""Makes one replica differ from the others in ways that its own checksums cannot detect."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import redis

from respkv.keyspace.system import LAYOUT, PAGES_BUCKET, RECORDS_BUCKET, prefix_of
from respkv.storage import record
from respkv.storage.bitcask.chain import links
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, offset_of
from respkv.storage.opening import open_engine

LARGE = bytes(range(256)) * 4096
Edit = Callable[[int, bytes, bytes], tuple[int, bytes, bytes]]
"""Maps a record's expiry, key and value to new ones of the same size."""


def fill(connect: Callable[..., redis.Redis]) -> None:
    """Writes the keys that `ALTERATIONS` refer to. `connect` takes the options of a client."""
    with connect() as client:
        client.mset({"plain": "value", "key-a": "value", "large": LARGE})
        client.set("expiring", "value", ex=100_000)
        client.setrange("large", 5, "patch")
        client.hset("hash", mapping={f"field{n}": f"value{n}" for n in range(3000)})
        client.script_load("return 'script'")
    with connect(db=3) as client:
        client.set("other", "value")


def alter(root: Path, find_key: Callable[[Any], bytes], edit: Edit) -> None:
    """Rewrites the base record of a key in the directory of a stopped node, with a valid CRC."""
    directory = next(root.rglob("shard-0"))
    engine: Any = open_engine(directory, **LAYOUT)
    with engine:
        key = find_key(engine)
        bucket = engine.bucket_of(key)
        location, base = links(engine.buckets[bucket][key])[-1], engine.base(key, bucket)
        name = engine.numbered[location >> NUMBER_SHIFT].path
    with name.open("r+b") as file:
        file.seek(offset_of(location))
        file.write(record.encode(base.type, *edit(base.expire_ms, key, base.value)))
    for hint in directory.glob("*.hint"):
        hint.unlink()


def replacing(old: bytes, new: bytes) -> Edit:
    return lambda expire_ms, key, value: (expire_ms, key, value.replace(old, new, 1))


def find_in(bucket: int, text: bytes) -> Callable[[Any], bytes]:
    return lambda engine: next(key for key in engine.keys_in(bucket) if text in engine.get(key).value)


ALTERATIONS: dict[str, tuple[Callable[[Any], bytes], Edit]] = {
    "value": (lambda _: b"plain", replacing(b"value", b"wrong")),
    "missing key": (lambda _: b"key-a", lambda expire_ms, _, value: (expire_ms, b"plain", value)),
    "ttl": (lambda _: b"expiring", lambda expire_ms, key, value: (expire_ms + 1, key, value)),
    "base of a patched string": (lambda _: b"large", replacing(b"\xfe\xff", b"\xff\xfe")),
    "collection page": (find_in(PAGES_BUCKET, b"value1234"), replacing(b"value1234", b"wrong1234")),
    "database 3": (lambda _: prefix_of(3) + b"other", replacing(b"value", b"wrong")),
    "script": (find_in(RECORDS_BUCKET, b"'script'"), replacing(b"'script'", b"'change'")),
}


def flip_bit_in(directory: Path, content: bytes) -> None:
    """Corrupts `content` in each data file below `directory` that holds it. The node may be running."""
    files = [file for file in directory.rglob("*") if file.suffix in (".data", ".sst") and file.is_file()]
    found = [(file, at) for file in files if (at := file.read_bytes().find(content)) >= 0]
    assert found
    for file, at in found:
        with file.open("r+b") as opened:
            opened.seek(at)
            opened.write(bytes([content[0] ^ 1]))
