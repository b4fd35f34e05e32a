"""Writes are refused before the disk is full. Commands that free space are refused last."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from structlog.testing import capture_logs

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.commands.core.table import COMMANDS, Growth, all_specs
from respkv.config import Config, Live
from respkv.fileio.disk import Disk
from respkv.keyspace.collections.streams import StreamValue
from respkv.replies.reply import RespError
from respkv.server.limits.disk_space import DiskSpaceMonitor, restriction_for
from tests.support.fault_disk import FaultDisk
from tests.support.one_shard import OneShard

HEADROOM = 256 << 20


class Shard:
    """A fake shard handle that records the admission limits it is given."""

    def __init__(self) -> None:
        self.admission = self
        self.restrictions: list[Any] = []
        self.state = MagicMock()
        self.leadership = MagicMock()

    def refuse(self, resource: str, refusal: Any) -> None:
        assert resource == "disk"
        self.restrictions.append(refusal)


@pytest.mark.parametrize(
    ("free_mb", "admitted", "refused"),
    [
        (256, "SET RENAME DEL", ""),
        (255, "EXPIRE RENAME RENAMENX DEL GET", "SET INCR APPEND COPY MSET RESTORE SETRANGE"),
        (127, "DEL UNLINK GETDEL FLUSHALL FLUSHDB EXPIRE PERSIST GETEX GET", "SET RENAME RENAMENX"),
        (63, "GET DBSIZE", "SET EXPIRE DEL UNLINK GETDEL FLUSHALL FLUSHDB"),
    ],
)
def test_fewer_commands_are_admitted_as_the_disk_fills(free_mb: int, admitted: str, refused: str) -> None:
    refusal = restriction_for(free_mb << 20, HEADROOM)

    def is_refused(name: str) -> bool:
        return refusal is not None and COMMANDS[name.encode()].growth >= refusal.least

    assert [name for name in admitted.split() if is_refused(name)] == []
    assert [name for name in refused.split() if not is_refused(name)] == []


def test_growth_agrees_with_the_command_flags() -> None:
    """Redis's `denyoom` flag and our `growth` must agree for every command."""
    for spec in all_specs():
        assert ("denyoom" in spec.flags) is (spec.growth is Growth.ADDS), spec.name
        if spec.group != "scripting":  # a script's calls are checked individually
            assert spec.is_write is (spec.growth > Growth.NONE), spec.name


COMMANDS_ON_A_LARGE_VALUE = (
    "DEL k", "UNLINK k", "GETDEL k", "FLUSHALL", "FLUSHDB", "EXPIRE k 9", "PEXPIRE k 9", "EXPIREAT k 9999999999",
    "PEXPIREAT k 9999999999999", "PERSIST k", "GETEX k EX 9", "RENAME k l", "RENAMENX k l", "MOVE k 1", "SWAPDB 0 1",
    "DELEX k",
)  # fmt: skip


@pytest.mark.parametrize("line", COMMANDS_ON_A_LARGE_VALUE)
def test_declared_growth_matches_the_bytes_written_for_a_large_value(tmp_path: Path, line: str) -> None:
    shard = OneShard(tmp_path)
    shard([b"SET", b"k", bytes(1 << 20), b"EX", b"5"])
    before = shard.engine.written_bytes
    shard(line)
    written, name = shard.engine.written_bytes - before, line.partition(" ")[0]
    shard.engine.close()
    assert 50 < written < 150 if COMMANDS[name.encode()].growth is Growth.FEW_BYTES else written > 1 << 20


# The keys `h`, `j`, `l`, `s`, `x` and `z` hold a hash, a JSON document, a list, a set, a stream and a sorted set.
COMMANDS_ON_A_LARGE_COLLECTION = (
    "HDEL h 77", "HGETDEL h FIELDS 1 77", "HEXPIRE h 9 FIELDS 1 77", "HPEXPIRE h 9 FIELDS 1 77",
    "HEXPIREAT h 9999999999 FIELDS 1 77", "HPEXPIREAT h 9999999999999 FIELDS 1 77", "HPERSIST h FIELDS 1 77",
    "HGETEX h EX 9 FIELDS 1 77", "LPOP l", "RPOP l", "BLPOP l 0", "BRPOP l 0", "LMPOP 1 l LEFT", "BLMPOP 0 1 l LEFT",
    "LREM l 1 77", "LTRIM l 1 -1", "SREM s 77", "SPOP s", "SMOVE s s1 77", "XACK x g 1", "XCLAIM x g b 0 1",
    "XAUTOCLAIM x g b 0 0", "XDEL x 77", "XDELEX x IDS 1 78", "XNACK x g SILENT IDS 1 1", "XACKDEL x g IDS 1 2",
    "XREADGROUP GROUP g a COUNT 1 STREAMS x >", "XTRIM x MAXLEN 9999", "ZREM z 77",
    "ZPOPMIN z", "ZPOPMAX z", "BZPOPMIN z 0", "BZPOPMAX z 0", "ZMPOP 1 z MIN", "BZMPOP 0 1 z MIN",
    "ZREMRANGEBYRANK z 5 5", "ZREMRANGEBYSCORE z 7 7", "ZREMRANGEBYLEX z - (1",
    "JSON.DEL j $.a[7]", "JSON.FORGET j $.a[7]", "JSON.ARRPOP j $.a", "JSON.ARRTRIM j $.a 1 -2", "JSON.CLEAR j $.a[7]",
    "FT.ALIASDEL alias", "FT.DROPINDEX index DD", "FT.DROP other",
)  # fmt: skip


@pytest.fixture(scope="module")
def collections(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OneShard]:
    shard = OneShard(tmp_path_factory.mktemp("collections"))
    numbers = [b"%d" % number for number in range(10_000)]
    pairs = [number for number in numbers for _ in "sm"]
    for head, items in ((b"HSET h", pairs), (b"RPUSH l", numbers), (b"SADD s", numbers), (b"ZADD z", pairs)):
        shard([*head.split(), *items])
    shard(b'JSON.SET j $ {"a":[%b]}' % b",".join(numbers))
    for line in ("FT.CREATE index PREFIX 1 d SCHEMA 1 TAG", "FT.ALIASADD alias index", "COPY h d"):
        shard(line)
    shard("FT.CREATE other PREFIX 1 e SCHEMA 1 TAG")
    shard("COPY h e")
    with shard.batch():
        stream = shard.db.changing(StreamValue, b"x")
        for number in range(1, 10_000):
            stream.add(number.to_bytes(16, "big"), [b"f", b"v"])
    for line in ("XGROUP CREATE x g 0", "XREADGROUP GROUP g a COUNT 1 STREAMS x >"):
        shard(line)
    yield shard
    shard.engine.close()


@pytest.mark.parametrize("line", COMMANDS_ON_A_LARGE_COLLECTION)
def test_removing_from_a_large_collection_writes_few_bytes(collections: OneShard, line: str) -> None:
    before = collections.engine.written_bytes
    assert not isinstance(collections(line), RespError)
    assert collections.engine.written_bytes - before < 500


def test_these_tests_cover_every_write_that_adds_no_data() -> None:
    few = {spec.name for spec in all_specs() if spec.kind == "data" and 0 < spec.growth < Growth.ADDS}
    lines = COMMANDS_ON_A_LARGE_VALUE + COMMANDS_ON_A_LARGE_COLLECTION
    assert few - {"delifeq"} == {line.partition(" ")[0].lower() for line in lines}


def test_low_space_and_recovery_are_each_logged_once(tmp_path: Path) -> None:
    shard, disk = Shard(), FaultDisk(free=0)
    shards: Any = [shard, shard]
    headroom = DiskSpaceMonitor(Live(Config(dir=tmp_path, disk_headroom_bytes=HEADROOM)), disk, shards)
    with capture_logs() as logs:
        for free_mb in (300, 200, 100, 10, 100, 300):
            disk.free = free_mb << 20
            headroom.poll()
    least = [None if refusal is None else refusal.least for refusal in shard.restrictions[::2]]
    assert least == [None, Growth.ADDS, Growth.REWRITES, Growth.FEW_BYTES, Growth.REWRITES, None]
    assert [each["event"] for each in logs] == ["disk_nearly_full", "disk_has_room_again"]


class FakeEngine:
    """A fake storage engine that records requests to reclaim space."""

    def __init__(self) -> None:
        self.reclaiming = False
        self.reserve_bytes = 0

    def reclaim(self) -> None:
        self.reclaiming = True


def test_engines_reclaim_space_one_at_a_time_while_space_is_low(tmp_path: Path) -> None:
    shards: Any = [Shard() for _ in range(4)]
    engines = [FakeEngine() for _ in range(3)]
    shards[-1].state.reader = None
    for shard, engine in zip(shards, engines, strict=False):  # this node has no replica of the last shard
        shard.state.reader = SimpleNamespace(engine=engine)
    disk = FaultDisk(free=0)
    disk.free = HEADROOM
    headroom = DiskSpaceMonitor(Live(Config(dir=tmp_path, disk_headroom_bytes=HEADROOM)), disk, shards)
    headroom.poll()
    assert not any(engine.reclaiming for engine in engines)
    assert {engine.reserve_bytes for engine in engines} == {HEADROOM // 4}
    disk.free -= 1
    order = []
    for _ in range(6):
        headroom.poll()
        headroom.poll()
        (at,) = [at for at, engine in enumerate(engines) if engine.reclaiming]
        engines[at].reclaiming = False
        order.append(at)
    assert sorted(order[:3]) == [0, 1, 2]
    assert order[3:] == order[:3]
    assert set(shards[-1].restrictions) == {None}


def test_a_failed_free_space_query_changes_nothing_and_is_logged_once(tmp_path: Path) -> None:
    handle: Any = SimpleNamespace(admission=SimpleNamespace(restriction="unchanged"))
    headroom = DiskSpaceMonitor(Live(Config(dir=tmp_path / "moved")), Disk(), [handle])
    with capture_logs() as logs:
        for _ in range(3):
            headroom.poll()
    assert handle.admission.restriction == "unchanged"
    assert [each["event"] for each in logs] == ["disk_usage_unknown"]
