"""Entries of version 0.1.0 hold commands. Every replica executes them and reaches the same state."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.hash_slot import slot_of
from respkv.shard.protocol.legacy import Guarded
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.protocol.runs import BY_OP, LargePut, Ops
from respkv.shard.protocol.transaction import EXEC_OP, WATCH_OP, Watched, exec_args
from respkv.shard.state import legacy
from respkv.shard.state.machine import Machine
from respkv.storage.errors import Damaged
from tests.support.one_leader import Leader, T, leading, old_entry, ops, puts

VALUE = b"x" * 5000


@pytest.fixture
def replicas(tmp_path: Path) -> Iterator[list[Leader]]:
    """Two replicas of one log. The second has a different clock, is the leader, and served the WATCH."""
    entries: list[bytes] = []
    with leading(tmp_path / "a", entries) as one, leading(tmp_path / "b", entries) as other:
        other.now_ms = T + 10**9
        other.machine.read([WATCH_OP, b"k", b"absent"])
        yield [one, other]


def add(replicas: list[Leader], *runs: Any, now_ms: int = T) -> None:
    replicas[0].entries.append(old_entry(*runs, now_ms=now_ms))
    for replica in replicas:
        replica.follow()


def fingerprints(replica: Leader, *keys: bytes) -> list[Watched]:
    """Returns watched keys as a transaction carries them, with versions from a leader that is gone."""
    return [Watched(key, replica.machine.db.fingerprint(key), 7) for key in keys]


def values(replica: Leader, *keys: bytes) -> list[bytes | None]:
    replica.machine.db.now_ms = replica.engine.clock_ms
    return [replica.machine.db.string(key) for key in keys]


def test_legacy_entries_write_identical_whole_records_on_all_replicas(replicas: list[Leader]) -> None:
    add(replicas, puts(b"k", b"1"), ops("INCR k", f"SET long {VALUE.decode()}", "SET soon 1 PX 10", "GET k"))
    transaction = exec_args([], ops("SET a 1", "INCR a").commands)
    add(replicas, Ops([[BY_OP, b"mark", b"APPEND", b"k", b"0"], transaction]))
    add(replicas, ops("SETRANGE long 0 abc", "PEXPIRE long 100000", "SETBIT long 80 1", "EXPIREAT k 9999999999"))
    add(replicas, Ops([[EXPIRE_OP, b"soon", b"k"]]), now_ms=T + 10)
    changed = b"abc" + VALUE[3:10] + bytes([VALUE[10] | 128]) + VALUE[11:]
    for replica in replicas:
        assert values(replica, b"k", b"a", b"long", b"soon") == [b"20", b"2", changed, None]
        assert len(replica.engine) == 3
        assert replica.engine.deltas_of(b"long") == []
        replica.now_ms = T + 20
    assert replicas[0].digest() == replicas[1].digest()
    assert [replica.machine.db.patches for replica in replicas] == [True, True]


def test_legacy_entries_compare_watched_keys_by_fingerprint(replicas: list[Leader]) -> None:
    add(replicas, puts(b"k", b"1"))
    untouched = fingerprints(replicas[0], b"k", b"absent")
    add(replicas, Guarded([exec_args(untouched, [[b"SET", b"ran", b"1"]])]))
    add(replicas, ops("SET k 1"), Guarded([exec_args(untouched, [[b"SET", b"not 1", b"1"]])]))
    add(replicas, Guarded([[EXEC_OP]]), ops("INCR ran"))  # its leader aborted this transaction
    add(replicas, puts(b"k", b"2"))
    add(replicas, Guarded([exec_args(untouched, [[b"SET", b"not 2", b"1"]])]))
    for replica in replicas:
        assert values(replica, b"ran", b"not 1", b"not 2") == [b"2", None, None]


def test_chunked_legacy_entries_are_applied_in_slices(replicas: list[Leader]) -> None:
    value = bytes(range(256)) * 8192
    runs = [LargePut(slot_of(b"long"), b"long", len(value)), puts(b"k", b"1"), ops("STRLEN long", "COPY long copy")]
    body = [memoryview(value)[: 1 << 20], memoryview(value)[1 << 20 :]]
    for replica in replicas:
        machine: Machine = replica.machine
        count = 0
        for job in legacy.apply_in_slices(machine, 1, 1, old_entry(*runs)[1:], body):
            assert machine.applied == 0
            job()
            count += 1
        assert count > 1
        assert values(replica, b"long", b"copy", b"k") == [value, value, b"1"]


def test_a_corrupt_record_is_reported_as_it_is_for_any_other_entry(replicas: list[Leader]) -> None:
    add(replicas, puts(b"k", b"1"))
    engine = replicas[0].engine
    with patch.object(engine, "find", side_effect=Damaged(engine.path, 0, "bad checksum")), pytest.raises(Damaged):
        add(replicas, ops("APPEND k 2"))


def test_the_limit_that_follows_from_a_replicas_memory_does_not_apply(tmp_path: Path) -> None:
    with leading(tmp_path, tunables=Tunables(entry_written_bytes_max=1000)) as replica:
        add([replica], ops("SETRANGE long 5000 x", "INCR k"))
        assert values(replica, b"long", b"k") == [bytes(5000) + b"x", b"1"]
