"""Writes are refused before the disk is full, and those that make room last."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.commands.core.table import COMMANDS, Growth, all_specs
from respkv.config import Config, Live
from respkv.fileio.disk import Disk
from respkv.keyspace.collections.streams import StreamValue
from respkv.reply import RespError
from respkv.server.limits.disk_space import Headroom, refusal_at
from tests.support.one_shard import OneShard

HEADROOM = 256 << 20


class Shard:
    """What a proposer is told."""

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.machine = None

    def refuse(self, resource: str, refusal: Any) -> None:
        assert resource == "disk"
        self.told.append(refusal)


class Filling(Disk):
    free = 0

    def free_bytes(self, directory: Path) -> int:
        return self.free


@pytest.mark.parametrize(
    ("free_mb", "taken", "refused"),
    [
        (256, "SET RENAME DEL", ""),
        (255, "EXPIRE RENAME RENAMENX DEL GET", "SET INCR APPEND COPY MSET RESTORE SETRANGE"),
        (127, "DEL UNLINK GETDEL FLUSHALL FLUSHDB EXPIRE PERSIST GETEX GET", "SET RENAME RENAMENX"),
        (63, "GET DBSIZE", "SET EXPIRE DEL UNLINK GETDEL FLUSHALL FLUSHDB"),
    ],
)
def test_the_fuller_the_disk_the_less_is_taken_and_what_removes_the_longest(
    free_mb: int, taken: str, refused: str
) -> None:
    refusal = refusal_at(free_mb << 20, HEADROOM)

    def is_refused(name: str) -> bool:
        return refusal is not None and COMMANDS[name.encode()].growth >= refusal.least

    assert [name for name in taken.split() if is_refused(name)] == []
    assert [name for name in refused.split() if not is_refused(name)] == []


def test_what_redis_takes_when_memory_is_full_adds_nothing() -> None:
    """Its flag and our growth say the same, for every command."""
    for spec in all_specs():
        assert ("denyoom" in spec.flags) is (spec.growth is Growth.ADDS), spec.name
        if spec.group != "scripting":  # what a script runs is looked at
            assert spec.is_write is (spec.growth > Growth.NONE), spec.name


COMMANDS_ON_A_LONG_VALUE = (
    "DEL k", "UNLINK k", "GETDEL k", "FLUSHALL", "FLUSHDB", "EXPIRE k 9", "PEXPIRE k 9", "EXPIREAT k 9999999999",
    "PEXPIREAT k 9999999999999", "PERSIST k", "GETEX k EX 9", "RENAME k l", "RENAMENX k l", "MOVE k 1", "SWAPDB 0 1",
    "DELEX k",
)  # fmt: skip


@pytest.mark.parametrize("line", COMMANDS_ON_A_LONG_VALUE)
def test_what_is_said_to_write_few_bytes_does_so_however_long_the_value_is(tmp_path: Path, line: str) -> None:
    shard = OneShard(tmp_path)
    shard([b"SET", b"k", bytes(1 << 20), b"EX", b"5"])
    before = shard.engine.written_bytes
    shard(line)
    written, name = shard.engine.written_bytes - before, line.partition(" ")[0]
    assert 50 < written < 150 if COMMANDS[name.encode()].growth is Growth.FEW_BYTES else written > 1 << 20


# On `h`, `l`, `s`, `x` and `z`, by type.
COMMANDS_ON_A_LARGE_COLLECTION = (
    "HDEL h 77", "HGETDEL h FIELDS 1 77", "HEXPIRE h 9 FIELDS 1 77", "HPEXPIRE h 9 FIELDS 1 77",
    "HEXPIREAT h 9999999999 FIELDS 1 77", "HPEXPIREAT h 9999999999999 FIELDS 1 77", "HPERSIST h FIELDS 1 77",
    "HGETEX h EX 9 FIELDS 1 77", "LPOP l", "RPOP l", "BLPOP l 0", "BRPOP l 0", "LMPOP 1 l LEFT", "BLMPOP 0 1 l LEFT",
    "LREM l 1 77", "LTRIM l 1 -1", "SREM s 77", "SPOP s", "SMOVE s s1 77", "XACK x g 1", "XCLAIM x g b 0 1",
    "XAUTOCLAIM x g b 0 0", "XDEL x 77", "XDELEX x IDS 1 78", "XNACK x g SILENT IDS 1 1", "XACKDEL x g IDS 1 2",
    "XREADGROUP GROUP g a COUNT 1 STREAMS x >", "XTRIM x MAXLEN 9999", "ZREM z 77",
    "ZPOPMIN z", "ZPOPMAX z", "BZPOPMIN z 0", "BZPOPMAX z 0", "ZMPOP 1 z MIN", "BZMPOP 0 1 z MIN",
    "ZREMRANGEBYRANK z 5 5", "ZREMRANGEBYSCORE z 7 7", "ZREMRANGEBYLEX z - (1",
)  # fmt: skip


@pytest.fixture(scope="module")
def collections(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OneShard]:
    shard = OneShard(tmp_path_factory.mktemp("collections"))
    numbers = [b"%d" % number for number in range(10_000)]
    pairs = [number for number in numbers for _ in "sm"]
    for head, items in ((b"HSET h", pairs), (b"RPUSH l", numbers), (b"SADD s", numbers), (b"ZADD z", pairs)):
        shard([*head.split(), *items])
    with shard.batch():
        stream = shard.db.changing(StreamValue, b"x")
        for number in range(1, 10_000):
            stream.add(number.to_bytes(16, "big"), [b"f", b"v"])
    for line in ("XGROUP CREATE x g 0", "XREADGROUP GROUP g a COUNT 1 STREAMS x >"):
        shard(line)
    yield shard
    shard.engine.close()


@pytest.mark.parametrize("line", COMMANDS_ON_A_LARGE_COLLECTION)
def test_what_takes_something_from_a_collection_writes_few_bytes_however_large_it_is(
    collections: OneShard, line: str
) -> None:
    before = collections.engine.written_bytes
    assert not isinstance(collections(line), RespError)
    assert collections.engine.written_bytes - before < 500


def test_every_command_that_adds_nothing_is_among_those() -> None:
    few = {spec.name for spec in all_specs() if spec.kind == "data" and 0 < spec.growth < Growth.ADDS}
    lines = COMMANDS_ON_A_LONG_VALUE + COMMANDS_ON_A_LARGE_COLLECTION
    assert few - {"delifeq"} == {line.partition(" ")[0].lower() for line in lines}


def test_it_is_told_once_that_the_disk_is_nearly_full_and_once_that_there_is_room(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shard, disk = Shard(), Filling()
    shards: Any = [shard, shard]
    headroom = Headroom(Live(Config(dir=tmp_path, disk_headroom_bytes=HEADROOM)), disk, shards)
    for free_mb in (300, 200, 100, 10, 100, 300):
        disk.free = free_mb << 20
        headroom.look()
    least = [None if refusal is None else refusal.least for refusal in shard.told[::2]]
    assert least == [None, Growth.ADDS, Growth.REWRITES, Growth.FEW_BYTES, Growth.REWRITES, None]
    lines = capsys.readouterr().out
    assert lines.count("disk_nearly_full") == lines.count("disk_has_room_again") == 1


class Log:
    """A shard's log as far as it reclaims room."""

    def __init__(self) -> None:
        self.reclaiming = False
        self.reserve_bytes = 0

    def reclaim(self) -> None:
        self.reclaiming = True


def test_logs_reclaim_room_one_after_the_other_as_long_as_there_is_too_little(tmp_path: Path) -> None:
    shards: Any = [Shard() for _ in range(4)]
    logs = [Log() for _ in range(3)]
    for shard, log in zip(shards, logs, strict=False):  # there is no replica of the last one here
        shard.machine = SimpleNamespace(engine=log)
    disk = Filling()
    disk.free = HEADROOM
    headroom = Headroom(Live(Config(dir=tmp_path, disk_headroom_bytes=HEADROOM)), disk, shards)
    headroom.look()
    assert not any(log.reclaiming for log in logs)
    assert {log.reserve_bytes for log in logs} == {HEADROOM // 4}
    disk.free -= 1
    told = []
    for _ in range(6):
        headroom.look()
        headroom.look()
        (at,) = [at for at, log in enumerate(logs) if log.reclaiming]
        logs[at].reclaiming = False
        told.append(at)
    assert sorted(told[:3]) == [0, 1, 2]
    assert told[3:] == told[:3]


def test_a_disk_that_does_not_tell_its_room_for_a_moment_ends_nothing_and_is_told_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    proposer: Any = SimpleNamespace(refusal="as it was")
    headroom = Headroom(Live(Config(dir=tmp_path / "moved")), Disk(), [proposer])
    for _ in range(3):
        headroom.look()
    assert proposer.refusal == "as it was"
    assert capsys.readouterr().out.count("disk_usage_unknown") == 1
