"""The workload run against a released version, which uses every write command, and a dump of the resulting data."""

from __future__ import annotations

import hashlib
from typing import Any

import redis

YEAR_2100_S = 4_102_444_800
LONG = b"0123456789abcdef" * (70 << 10)  # large enough to be logged in chunks

# Multi-key commands keep their keys in one slot.
COMMANDS = f"""
SET plain value
SET expires value EXAT {YEAR_2100_S}
SET expires:relative value EX 2000000000
SET gone value PX 1
SET user:7 refused NX
SET user:8 second KEEPTTL GET
SETNX new value
SETEX seconds 2000000000 value
PSETEX milliseconds 2000000000000 value
GETSET user:9 second
GETDEL user:10
GETEX user:11 EX 2000000000
APPEND user:12 more
SETRANGE user:13 70 behind
SETBIT bits 70000 1
BITFIELD fields SET u8 0 200 INCRBY u8 0 100 OVERFLOW SAT INCRBY i5 100 40
INCR counter:1
DECR counter:2
INCRBY counter:3 1000
DECRBY counter:4 1000
INCRBYFLOAT counter:5 1.25
MSET many:1 a many:2 b many:3 c
MSETNX {{m}}1 a {{m}}2 b
MSETNX {{m}}2 refused {{m}}3 refused
SET {{t}}a abc
SET {{t}}b abd
BITOP XOR {{t}}xor {{t}}a {{t}}b
COPY {{t}}a {{t}}copy
RENAME {{t}}b {{t}}renamed
RENAMENX {{t}}xor {{t}}copy
EXPIRE user:14 2000000000
PEXPIRE user:15 2000000000000
EXPIREAT user:16 {YEAR_2100_S}
PEXPIREAT user:17 {YEAR_2100_S}123
EXPIRE user:18 0
PEXPIREAT user:19 {YEAR_2100_S}123
PERSIST user:19
DEL user:20 user:21
UNLINK user:22 user:23
ACL SETUSER alice on >secret ~user:* +@read
ACL SETUSER bob on nopass ~* +get
ACL DELUSER bob
"""


def begin(client: redis.Redis) -> None:
    """Writes the data that `resume` modifies: enough, in small files, that some are merged and others are full."""
    client.set("cleared", "value")
    client.flushall()
    client.set("cleared", "again")
    client.flushdb()
    client.mset({f"kept:{i}": i for i in range(30)})
    for round_ in range(4):
        client.mset({f"user:{i}": f"value {round_} of {i} ".ljust(3000, "-") for i in range(100)})
    client.mset({f"counter:{i}": i for i in range(10)})


def resume(client: redis.Redis) -> None:
    for line in COMMANDS.strip().splitlines():
        client.execute_command(*line.split())
    dumped = client.dump("plain")
    client.restore("restored", 0, dumped, replace=True)
    client.restore("user:24", YEAR_2100_S * 1000, dumped, replace=True, absttl=True)
    client.execute_command("RESTORE-ASKING", "restored:asking", 0, dumped, "REPLACE")
    client.set(b"\x00\xff\r\nbinary", bytes(range(256)))
    client.set("empty", b"")
    client.set("long", LONG)
    for i in range(10):
        transaction = client.pipeline()
        transaction.set(f"{{t{i}}}a", i).getset(f"{{t{i}}}b", i * 2).incr(f"{{t{i}}}a").delete(f"{{t{i}}}c")
        transaction.execute()
    pipeline = client.pipeline(transaction=False)
    for i in range(30, 70):
        pipeline.set(f"user:{i}", f"value of {i} in a pipeline")
    pipeline.execute()


def contents(client: redis.Redis) -> dict[str, Any]:
    """Returns every string key with its value (hashed if large) and expiry time in ms, and every user."""
    keys = sorted(client.scan_iter(count=1000, _type="string"))
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.get(key).pexpiretime(key)
    replies = pipeline.execute()
    return {
        "keys": {
            text(key): [value_text(value), expire_ms]
            for key, value, expire_ms in zip(keys, replies[::2], replies[1::2], strict=True)
        },
        "users": sorted(map(text, client.execute_command("ACL", "LIST"))),
    }


def text(data: bytes) -> str:
    return data.decode("latin-1")


def value_text(value: bytes) -> str:
    if len(value) <= 64:
        return text(value)
    return f"{len(value)} bytes, sha256 {hashlib.sha256(value).hexdigest()[:16]}..."
