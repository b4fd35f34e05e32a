"""Benchmarks large collections: memory compared with redis-server, command cost, and client stalls on deletion.

Uses one node, one shard and `appendfsync no`. Item names are unordered. The cost of a command is the node's CPU time.
It is shown next to the cost on a collection of `SMALL` items, which should be about the same.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from threading import Thread
from typing import NamedTuple

from tests.bench.maintenance import Latency, ping, private_bytes
from tests.bench.peers import Target, start_redis, start_respkv_single
from tests.bench.processes import cpu_seconds
from tests.bench.wire import ask, ask_info, pipeline

SMALL = 10_000
ITEMS_PER_COMMAND = 10
COMMANDS = 2000
SETTLE_S = 3.0


class Kind(NamedTuple):
    """Command templates for one collection type.

    `item` is the arguments of one item, with `{n}` for its number and `{m}` for a pseudo-random number. In `commands`
    these placeholders refer to an existing item, and `{new}` is the number of a new one.
    """

    fill: str
    item: str
    read: str
    commands: tuple[str, ...]


KINDS = {
    "hash": Kind(
        "HSET", "field:{m:010} value:{n:010}", "HSCAN",
        ("HSET key field:{m:010} other", "HSET key field:{new} value", "HGET key field:{m:010}",
         "HDEL key field:{m:010}", "HRANDFIELD key", "HSCAN key {m} COUNT 10",
         "HEXPIRE key 1000 FIELDS 1 field:{m:010}"),
    ),
    "set": Kind(
        "SADD", "member:{m:010}", "SSCAN",
        ("SADD key member:{new}", "SISMEMBER key member:{m:010}", "SREM key member:{m:010}", "SPOP key",
         "SRANDMEMBER key 3", "SSCAN key {m} COUNT 10"),
    ),
    "zset": Kind(
        "ZADD", "{m} member:{m:010}", "ZRANGE",
        ("ZADD key {new} member:{new}", "ZINCRBY key 1000 member:{m:010}", "ZSCORE key member:{m:010}",
         "ZRANK key member:{m:010}", "ZRANGE key {n} {n}", "ZRANGE key {m} +inf BYSCORE LIMIT 0 10",
         "ZREM key member:{m:010}", "ZPOPMIN key"),
    ),
    "list": Kind(
        "RPUSH", "item:{n:010}", "LRANGE",
        ("RPUSH key item", "LPUSH key item", "LPOP key", "RPOP key", "LINDEX key {n}", "LSET key {n} item",
         "LRANGE key {n} {n}", "LTRIM key 1 -2"),
    ),
    "hashes": Kind(
        "HSET", "name user{n} mail user{n}@example.com visits {n} city somewhere since {m}", "HGET", (),
    ),
}  # fmt: skip


def _mixed(number: int) -> int:
    """Maps each number to a distinct pseudo-random 32-bit number."""
    return number * 2654435761 & 0xFFFFFFFF


def _words(template: str, number: int) -> list[str]:
    return template.format(n=number, m=_mixed(number), new=f"{time.monotonic_ns()}").split()


def _fill(port: int, name: str, key: str, items: int) -> None:
    kind = KINDS[name]
    if name == "hashes":
        pipeline(port, ([kind.fill, f"{key}:{n:010}", *_words(kind.item, n)] for n in range(items)))
        return
    starts = range(0, items, ITEMS_PER_COMMAND)
    pipeline(
        port,
        (
            [kind.fill, key, *[word for n in range(start, start + ITEMS_PER_COMMAND) for word in _words(kind.item, n)]]
            for start in starts
        ),
    )


def _read(port: int, name: str, key: str, items: int) -> None:
    """Reads the whole collection."""
    command = KINDS[name].read
    if name == "hashes":
        pipeline(port, ([command, f"{key}:{n:010}", "mail"] for n in range(items)))
        return
    if command in ("ZRANGE", "LRANGE"):
        pipeline(port, ([command, key, start, start + 999] for start in range(0, items, 1000)))
    if command != "LRANGE":
        cursor = "0"
        while True:
            found = ask(port, command.replace("ZRANGE", "ZSCAN"), key, cursor, "COUNT", "1000")
            assert isinstance(found, list)
            cursor = found[0]
            if cursor == "0":
                break


def measure(directory: Path, name: str, items: int) -> Iterator[str]:
    """Benchmarks one collection type and yields the report lines."""
    (directory / "redis").mkdir()
    with start_redis(directory / "redis") as target:
        empty = private_bytes(target)
        _fill(target.port, name, "key", items)
        redis = (private_bytes(target) - empty) / items
    start = partial(start_respkv_single, directory, appendfsync="no", JOURNAL_KEEP_BYTES="1mb", COLLECTION_MEMORY="90%")
    with start() as target:
        time.sleep(SETTLE_S)
        empty = private_bytes(target)
        before = cpu_seconds(target.processes)
        _fill(target.port, name, "key", items)
        spent = cpu_seconds(target.processes) - before
        written = (private_bytes(target) - empty) / items
    started = time.monotonic()
    with start() as target:
        started = time.monotonic() - started
        time.sleep(SETTLE_S)
        idle = (private_bytes(target) - empty) / items
        latency = _latency_during(target, partial(_read, target.port, name, "key", items))
        used = (private_bytes(target) - empty) / items
        yield (
            f"{items} {name}: bytes of memory an item: redis-server {redis:.0f}; written {written:.0f} "
            f"({written / redis:.2f}), idle {idle:.0f} ({idle / redis:.2f}), read {used:.0f} ({used / redis:.2f}); "
            f"{spent / items * 1e6:.0f} us an item to write; serving {started:.1f} s after the start"
        )
        yield f"    PING while all is read from disk: {_shown(latency)}"
        if KINDS[name].commands:
            _fill(target.port, name, "small", SMALL)
            for command in KINDS[name].commands:
                large, small = _cost_us(target, command, "key", items), _cost_us(target, command, "small", SMALL)
                yield f"    {command.split(' ')[0]:12} {large:4.0f} us, of {SMALL} items {small:4.0f} us   {command}"
            yield f"    PING while it is deleted and cleaned up: {_shown(_deletion(target))}"


def _cost_us(target: Target, command: str, key: str, items: int) -> float:
    rng = random.Random(command)
    commands = [_words(command.replace("key", key, 1), rng.randrange(items // 4, items // 2)) for _ in range(COMMANDS)]
    before = cpu_seconds(target.processes)
    pipeline(target.port, commands)
    return (cpu_seconds(target.processes) - before) / len(commands) * 1e6


def _shown(latency: Latency) -> str:
    return f"p99 {latency.p99_ms:.1f} ms, longest {latency.max_ms:.0f} ms, over {latency.seconds:.1f} s"


def _latency_during(target: Target, work: partial[None]) -> Latency:
    thread = Thread(target=work)
    thread.start()
    try:
        return ping(target.port, lambda: not thread.is_alive(), seconds=600)
    finally:
        thread.join()


def _deletion(target: Target) -> Latency:
    full = _keys_bytes(target)
    thread = Thread(target=partial(ask, target.port, "DEL", "key"))
    thread.start()
    latency = ping(target.port, lambda: _keys_bytes(target) < full / 2, seconds=60)
    thread.join()
    return latency


def _keys_bytes(target: Target) -> int:
    """Returns the memory used by keys, including the parts of large collections."""
    return int(ask_info(target.port, "memory")["used_memory_keys"])
