"""System records are versioned, are invisible to clients, and survive merges, restarts and snapshots."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.system import NONE, RECORDS_BUCKET, SystemRecord, bucket_of, system_key
from respkv.keyspace.values import KEY_BYTES_MAX
from respkv.shard.protocol.operations import system_op
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.machine import Machine
from respkv.storage.bitcask.bitcask import Bitcask
from tests.support.one_leader import Leader, leading
from tests.support.one_shard import writing

NAME = b"users"


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path / "shard") as leader:
        yield leader


def replaced(known: int, content: bytes) -> list[bytes]:
    return system_op(NAME, known, SystemRecord(known + 1, content))


def change(leader: Leader, *commands: list[bytes]) -> list[object]:
    return leader.apply(Ops(list(commands)))


def test_an_update_is_a_compare_and_set_on_the_version(leader: Leader, tmp_path: Path) -> None:
    reported: list[tuple[bytes, SystemRecord]] = []
    leader.machine.settings.on_system = lambda name, record: reported.append((name, record))
    db = leader.machine.db
    assert db.system_record(NAME) == NONE
    assert change(leader, replaced(0, b"first")) == [1]
    assert change(leader, replaced(0, b"late")) == [[1, b"first"]]
    assert change(leader, replaced(1, b"second"), replaced(1, b"late")) == [2, [2, b"second"]]
    assert db.system_record(NAME) == (2, b"second")
    assert change(leader, system_op(NAME, 2, SystemRecord(2, b"no later one"))) == [[2, b"second"]]
    expected = [(NAME, SystemRecord(1, b"first")), (NAME, SystemRecord(2, b"second"))]
    assert reported == expected
    with leading(tmp_path / "other", leader.entries) as other:
        reported.clear()
        other.machine.settings.on_system = leader.machine.settings.on_system
        other.follow()
        assert reported == expected
    assert db.system_record(b"other") == NONE
    assert change(leader, system_op(NAME, 2, SystemRecord(9, b"later by far"))) == [9]


def test_no_client_key_collides_with_a_system_record() -> None:
    assert len(system_key(b"")) > KEY_BYTES_MAX
    assert bucket_of(system_key(NAME)) == RECORDS_BUCKET
    assert bucket_of(system_key(NAME)[:KEY_BYTES_MAX]) < RECORDS_BUCKET


@given(st.binary(max_size=40) | st.text("a{}", max_size=8).map(str.encode))
def test_the_bucket_of_a_client_key_is_its_slot(key: bytes) -> None:
    assert bucket_of(key) == slot_of(key)


def test_system_records_are_not_counted_listed_or_digested(leader: Leader) -> None:
    empty, machine = leader.digest()[:2], leader.machine
    change(leader, replaced(0, b"x"))
    assert leader.digest()[:2] == empty
    db = machine.db
    assert (len(db.keys), len(machine.engine), list(db.keys), list(machine.engine)) == (0, 0, [], [])
    assert machine.read([b"RANDOMKEY"]) is None
    assert machine.read([b"DBSIZE"]) == 0
    assert machine.read([b"SCAN", b"0"]) == [b"0", []]
    leader("SET k v")
    with writing(db):
        db.set_system_record(NAME, SystemRecord(2, b"y"))
        assert (len(db.keys), list(db.keys), db.keys.scan(0, 100)) == (1, [b"k"], (0, [b"k"]))
    assert (len(db.keys), machine.read([b"KEYS", b"*"])) == (1, [b"k"])
    assert db.system_record(NAME) == (2, b"y")


def test_flushall_keeps_system_records(leader: Leader) -> None:
    change(leader, replaced(0, b"x"), [b"SET", b"k", b"v"])
    leader("FLUSHALL")
    assert leader.machine.db.system_record(NAME) == (1, b"x")
    assert change(leader, [b"FLUSHALL"], replaced(1, b"y"), [b"FLUSHALL"], [b"DBSIZE"])[3] == 0
    assert leader.machine.db.system_record(NAME) == (2, b"y")


def test_system_records_survive_restarts_merges_and_snapshots(leader: Leader, tmp_path: Path) -> None:
    change(leader, replaced(0, b"x" * 1000))
    for number in range(60):  # several files, nearly all of them dead
        leader(f"SET k{number % 3} {'v' * 100_000}")
    leader("FLUSHALL")
    leader.engine.merge()
    assert leader.machine.db.system_record(NAME) == (1, b"x" * 1000)
    leader.engine.flush()
    copy = tmp_path / "copy"
    copy.mkdir()
    with leader.engine.snapshot() as snapshot:
        for file in snapshot.files:
            source = Path(f"/proc/self/fd/{file.fd}")
            (copy / file.name).write_bytes(source.read_bytes()[: file.length])
    Bitcask.install(tmp_path / "copied", copy)
    leader.restart()
    with leading(tmp_path / "copied") as copied:
        for again in (leader, copied):
            assert again.machine.db.system_record(NAME) == (1, b"x" * 1000)
            assert len(again.machine.db.keys) == 0


@pytest.mark.parametrize(
    ("args", "possible"),
    [
        (replaced(7, b"x"), True),
        (replaced(7, b"x")[:3], False),
        ([*replaced(7, b"x"), b""], False),
        ([b"\0system", NAME, b"-1", b"8", b"x"], False),
        ([b"\0system", NAME, b"", b"8", b"x"], False),
        ([b"\0system", NAME, b"9" * 19, b"8", b"x"], False),
        ([b"\0system", NAME, b"7", b"9" * 19, b"x"], False),
    ],
)
def test_system_record_operations_from_peers_are_validated(args: list[bytes], possible: bool) -> None:
    """An invalid operation would stop every replica that applies it."""
    assert Machine.can_run(args) is possible
