"""A command with many arguments or a large value is suspended while it executes and its records are encoded."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from respkv.keyspace.suspension import CHUNK_ITEMS, ReadTooSlow
from respkv.keyspace.values import HASH, LIST, SORTED_SET
from respkv.shard.protocol.runs import Ops, sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.storage.batch import Batch
from tests.support.one_leader import leading

CHUNKS = 3
WORDS = [b"%d" % number for number in range(CHUNKS * CHUNK_ITEMS)]
TUNABLES = Tunables(slow_arguments=CHUNK_ITEMS)


def suspensions(leader, work: Callable[[], object]) -> int:
    suspender, ticks = leader.machine.suspender, itertools.count()
    suspender.now = lambda: float(next(ticks))  # every check suspends
    return 0 if suspender.begin(work) else next(count for count in itertools.count(1) if suspender.resume())


@pytest.mark.parametrize(
    "args",
    [
        [b"PFADD", b"key", *WORDS],
        [b"MGET", *WORDS],
        sent_by(1, b"", [b"DEL", *WORDS]),
        exec_args([], [[b"DEL", *WORDS]]),
        exec_args([], [[b"INCR", b"key"]] * len(WORDS)),
    ],
    ids=["write", "read", "database", "in-transaction", "transaction"],
)
def test_a_loop_over_many_arguments_is_suspended(tmp_path: Path, args: list[bytes]) -> None:
    with leading(tmp_path, tunables=TUNABLES) as leader:
        assert suspensions(leader, lambda: leader.run(Ops([args]))) >= CHUNKS


@pytest.mark.parametrize("line", ["BITCOUNT key", "BITPOS key 1"])
def test_a_scan_of_a_long_bitmap_is_suspended(tmp_path: Path, line: str) -> None:
    with leading(tmp_path) as leader:
        leader.put(b"key", bytes(CHUNKS << 20))
        assert suspensions(leader, lambda: leader(line)) >= CHUNKS


@pytest.mark.parametrize(
    ("line", "count"),
    [("SETBIT new 8000000 1", 2), (f"SETRANGE old 0 {'v' * 200_000}", 2), ("SETBIT old 0 1", 0)],
    ids=["created", "rewritten", "delta"],
)
def test_copying_a_large_string_is_announced(tmp_path: Path, line: str, count: int) -> None:
    with leading(tmp_path, tunables=Tunables(slow_load_bytes=500_000, slow_request_bytes=100_000)) as leader:
        leader.put(b"old", bytes(300_000))
        with patch.object(leader.machine.suspender, "before_slow_step") as announce:
            leader(line)
        assert announce.call_count == count


@pytest.mark.parametrize("name", [b"MGET", b"SUNION", b"PFCOUNT", b"PFMERGE"])
def test_the_lookups_of_many_distinct_keys_are_suspended(tmp_path: Path, name: bytes) -> None:
    with leading(tmp_path) as leader:  # fewer than `slow_arguments`, so only the lookups check
        assert suspensions(leader, lambda: leader.run(Ops([[name, *WORDS]]))) >= CHUNKS


def test_a_read_with_many_arguments_is_left_to_an_execution(tmp_path: Path) -> None:
    with leading(tmp_path, tunables=TUNABLES) as leader, pytest.raises(ReadTooSlow):
        leader.machine.read([b"EXISTS", *WORDS])


def test_a_stream_stores_many_arguments_as_a_plain_list(tmp_path: Path) -> None:
    with leading(tmp_path, tunables=TUNABLES) as leader:
        leader.apply(Ops([[b"XADD", b"key", b"1-1", *WORDS]]))
        assert type(leader.read([b"XRANGE", b"key", b"-", b"+"])[0][1]) is list


def test_many_records_are_encoded_in_chunks(tmp_path: Path) -> None:
    with leading(tmp_path) as leader:
        suspender = Mock()
        batch = Batch(leader.machine.engine, suspender)
        batch.put_strings(WORDS, WORDS)
        batch.put(b"last", b"v", expire_ms=5)
        columns, (head, parts) = batch.columns(), batch.in_parts()
        assert suspender.check.call_count == 2 * CHUNKS
        assert columns == head._replace(records=b"".join(parts))
        assert (columns.keys, columns.fields) == ([*WORDS, b"last"], [0] * len(WORDS) + [5])


@pytest.mark.parametrize(
    ("kind", "content"), [(LIST, WORDS), (HASH, [(w, w) for w in WORDS]), (SORTED_SET, [(w, 1.0) for w in WORDS])]
)
def test_a_long_payload_is_decoded_in_chunks(kind: int, content: list) -> None:
    checks: list[None] = []
    assert len(rdb.load(rdb.dump(kind, content), 1 << 20, check=lambda: checks.append(None)).content) == len(WORDS)
    assert len(checks) >= CHUNKS
