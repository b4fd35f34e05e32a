"""Tests the string groups of an import, which only a target with one shard receives."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import redis

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer import files
from respkv.admin.transfer.target import copying
from respkv.admin.transfer.target.copying import copy_file
from respkv.admin.transfer.target.restorer import Restorer
from respkv.admin.transfer.target.tally import Tally
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from respkv.keyspace.values import LIST, STRING
from tests.support.import_faults import fail_after_sending, refuse
from tests.support.running import respkv
from tests.support.wire import HOST

LATER_MS = 1 << 42
TUNABLES = Tunables(import_batch_commands=4, import_retry_s=0)
STRINGS = {b"k%d" % number: b"v" * number for number in range(20)}
Row = tuple[int, bytes, int, bytes]
Copy = Callable[..., Tally]


def string(name: bytes, value: bytes, database: int = 0, expire_ms: int = 0) -> Row:
    return database, name, expire_ms, rdb.dump(STRING, value)


ROWS = [string(name, value) for name, value in STRINGS.items()]
ROWS[6:6] = [(0, b"list", 0, rdb.dump(LIST, [b"a"])), string(b"expiring", b"1", expire_ms=LATER_MS)]
ROWS += [string(b"long", b"x" * 1000), string(b"k0", b"other", database=1)]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("target")) as port:
        yield port


@pytest.fixture
def client(port: int) -> Iterator[redis.Redis]:
    with redis.Redis(HOST, port) as client:
        client.flushall()
        client.config_resetstat()
        yield client


@pytest.fixture
def copy(port: int, tmp_path: Path) -> Copy:
    def copy(rows: Iterable[Row] = ROWS, url: str = f"{HOST}:{port}", **options: Any) -> Tally:
        tally = Tally()
        with (tmp_path / "dump.rdb").open("w+b") as file:
            writer = files.Writer(file)
            for row in rows:
                writer.add(*row)
            writer.close()
            options = {"replaces": False, "tally": tally, "tunables": TUNABLES} | options
            copy_file(file, [Address.parse(url)], Mock(), Unsupported(Mock(), skips=False), **options)
        assert tally.unconfirmed == 0
        return tally

    return copy


def assert_complete(client: redis.Redis) -> None:
    assert client.mget(STRINGS) == list(STRINGS.values())
    assert (client.dbsize(), client.pexpiretime("expiring"), client.info("keyspace")["db1"]["keys"]) == (
        23,
        LATER_MS,
        1,
    )


def calls(client: redis.Redis, name: str) -> int:
    return client.info("commandstats").get(f"cmdstat_{name}", {}).get("calls", 0)


@pytest.mark.parametrize("name", ["msetnx", "mset"])
def test_short_strings_without_expiry_share_commands(client: redis.Redis, copy: Copy, name: str) -> None:
    assert copy(replaces=name == "mset").copied == len(ROWS)
    assert (calls(client, name), calls(client, "set")) == (7, 2)
    assert_complete(client)


@pytest.mark.slow
def test_a_target_with_several_shards_receives_no_groups(copy: Copy, tmp_path: Path) -> None:
    with respkv(tmp_path, "--cluster-shards", "2") as port, redis.Redis(HOST, port) as client:
        assert (copy(url=f"{HOST}:{port}").copied, calls(client, "msetnx")) == (len(ROWS), 0)


@pytest.mark.parametrize("name", ["k0", "k9", "k19"])
def test_an_existing_key_affects_no_other_key_of_its_group(client: redis.Redis, copy: Copy, name: str) -> None:
    client.set(name, "own")
    tally = copy(keeps_existing=True)
    assert (tally.copied, tally.kept, client.get(name), client.dbsize()) == (len(ROWS) - 1, 1, b"own", 23)
    copy(replaces=True)
    assert_complete(client)


def test_the_error_names_the_existing_key_of_a_group(client: redis.Redis, copy: Copy) -> None:
    client.set("k9", "own")
    with pytest.raises(ClientError, match=r"BUSYKEY .*\(SET k9\)"):
        copy()
    assert client.get("k9") == b"own"


def test_a_name_that_occurs_twice_in_a_group_is_a_conflict(client: redis.Redis, copy: Copy) -> None:
    with pytest.raises(ClientError, match="BUSYKEY"):
        copy([string(b"twice", b"1"), string(b"twice", b"2")])
    assert client.get("twice") == b"1"


def test_the_rules_in_the_manual_suffice_at_the_target(client: redis.Redis, copy: Copy, port: int) -> None:
    rules = (Path(__file__).parents[2] / "docs/reference/transfer.md").read_text().split("## At the target")[1]
    client.execute_command("ACL SETUSER documented on >secret " + rules.split("```")[1].removeprefix("text"))
    large = 1, b"large", 0, rdb.dump(LIST, [b"%d" % number for number in range(100_000)])
    assert copy([*ROWS, large], url=f"redis://documented:secret@{HOST}:{port}").copied == len(ROWS) + 1


def test_a_user_needs_no_permission_for_groups(client: redis.Redis, copy: Copy, port: int) -> None:
    client.execute_command("ACL SETUSER writer on >secret ~* +@all -msetnx")
    assert copy(url=f"redis://writer:secret@{HOST}:{port}").copied == len(ROWS)
    assert_complete(client)


@pytest.mark.parametrize("marker", [b"k1", b"list", b"k9", b"other"])
def test_a_group_is_counted_once_after_a_lost_connection(
    client: redis.Redis, copy: Copy, monkeypatch: pytest.MonkeyPatch, marker: bytes
) -> None:
    fail_after_sending(monkeypatch, marker, ClientError("the server closed the connection"))
    assert copy().copied == len(ROWS)
    assert_complete(client)


@pytest.mark.parametrize("marker", [b"k9", b"k12", b"k16"])
def test_a_lost_connection_hides_no_conflict_in_a_group(
    client: redis.Redis, copy: Copy, monkeypatch: pytest.MonkeyPatch, marker: bytes
) -> None:
    client.set("k9", "own")
    fail_after_sending(monkeypatch, marker, ClientError("the server closed the connection"))
    with pytest.raises(ClientError, match="k9"):
        copy()


@pytest.mark.parametrize("start", [b"MSETNX", b"MSETNX k6", b"RESTORE", b"SELECT 1"])
@pytest.mark.parametrize("kept", [0, 1])
def test_a_busy_target_loses_no_key_of_a_group(
    client: redis.Redis, copy: Copy, monkeypatch: pytest.MonkeyPatch, start: bytes, kept: int
) -> None:
    if kept:
        client.set("k5", STRINGS[b"k5"])
    left = refuse(monkeypatch, start, 1)
    tally = copy(keeps_existing=bool(kept))
    assert (tally.copied, tally.kept, left) == (len(ROWS) - kept, kept, [])
    assert_complete(client)


def test_keys_that_a_lost_attempt_may_have_written_are_not_plainly_reported_as_existing(
    client: redis.Redis, copy: Copy, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_after_sending(monkeypatch, b"k9", ClientError("the server closed the connection"))
    tally = copy(keeps_existing=True)
    assert tally.kept
    assert tally.describe_result().endswith(f"kept (up to {tally.kept} of them copied before a retry)")
    assert_complete(client)


def test_a_retry_does_not_return_to_a_refused_group(
    client: redis.Redis, copy: Copy, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.set("key0", "own")
    resumed, reconnect = [], Restorer.reconnect
    monkeypatch.setattr(Restorer, "reconnect", lambda self: resumed.append(reconnect(self)) or resumed[-1])
    fail_after_sending(monkeypatch, b"key90", ClientError("the server closed the connection"))
    copy([string(b"key%d" % number, b"v") for number in range(100)], keeps_existing=True)
    assert client.dbsize() == 100
    assert resumed[0].at > 70 * len(b"key10" + b"v")


def test_a_key_that_has_expired_is_not_reported_as_copied(client: redis.Redis, copy: Copy) -> None:
    tally = copy([string(b"old", b"1", expire_ms=1000), string(b"new", b"1", expire_ms=LATER_MS)])
    assert (tally.describe_result(), client.keys()) == ("1 key copied, 1 expired key left out", [b"new"])


def test_only_the_checksum_of_an_own_file_is_verified(
    client: redis.Redis, copy: Copy, monkeypatch: pytest.MonkeyPatch, port: int, tmp_path: Path
) -> None:
    monkeypatch.setattr(copying, "check", Mock(side_effect=AssertionError))
    copy(is_own=True)
    assert_complete(client)
    client.flushall()
    path = tmp_path / "dump.rdb"
    path.write_bytes(path.read_bytes().replace(b"other", b"OTHER"))
    with path.open("rb") as file, pytest.raises(files.FileError, match="checksum mismatch"):
        copy_file(file, [Address(HOST, port)], Mock(), Unsupported(Mock(), skips=False), replaces=False, is_own=True)
    assert client.dbsize() == 0
