"""Tests imports into a target that already has keys, imports that stop midway, and keys beyond respkv's limits."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
import redis

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer import files
from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.target import restorer
from respkv.admin.transfer.target.copying import copy_file
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.admin.transfer.users import restore_users
from respkv.cli import transfer
from respkv.config import ConfigError
from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.rdb.strings import encode_length
from respkv.keyspace.rdb.values import VALKEY_VERSION
from respkv.keyspace.system import RESERVED
from respkv.keyspace.values import KEY_BYTES_MAX, LIST, STRING, VALUE_BYTES_MAX
from respkv.resp.encoder import encode_commands
from tests.support.import_faults import fail_after_sending, refuse
from tests.support.running import respkv
from tests.support.wire import HOST, Wire

pytestmark = pytest.mark.slow

ITEMS = [Random(number).randbytes(50) for number in range(6000)]
TEXT = b"".join(ITEMS)
LATER_MS = int(time.time() * 1000) + 86_400_000
LIBRARY = "#!lua name=lib\nredis.register_function('which', function() return '{}' end)"
SMALL_BATCHES = {"import_batch_commands": 4, "import_retry_s": 0}

Import = Callable[..., tuple[int, str]]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("target"), "--cluster-shards", "2") as port:
        yield port


@pytest.fixture
def client(port: int) -> Iterator[redis.Redis]:
    with redis.Redis(HOST, port) as client:
        client.flushall()
        client.function_flush()
        yield client


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """An RDB file with a library and 22 keys, of which `list` and `text` are large."""
    with (tmp_path / "backup.rdb").open("wb") as output:
        writer = files.Writer(output)
        writer.add_libraries(rdb.dump_libraries([LIBRARY.format("backup").encode()]))
        for number in range(20):
            writer.add(0, b"k%d" % number, 0, rdb.dump(STRING, b"backup"))
            if number == 9:
                writer.add(0, b"list", LATER_MS, rdb.dump(LIST, ITEMS))
                writer.add(0, b"text", LATER_MS, rdb.dump(STRING, TEXT))
        writer.close()
    return tmp_path / "backup.rdb"


@pytest.fixture
def run(port: int, capsys: pytest.CaptureFixture[str]) -> Import:
    """Runs `respkv import` in this process, with small batches, and returns its exit status and output."""

    def run(source: object, **options: Any) -> tuple[int, str]:
        options = {"replaces": False, "once": False, "tunables": Tunables(**SMALL_BATCHES)} | options
        try:
            status = transfer.run_import(str(source), f"{HOST}:{port}", **options)
        except KeyboardInterrupt:
            status = 130
        return status, "".join(capsys.readouterr())

    return run


def assert_complete(client: redis.Redis) -> None:
    assert (client.dbsize(), client.lrange("list", 0, -1), client.get("text")) == (22, ITEMS, TEXT)
    assert client.pexpiretime("list") == client.pexpiretime("text") == LATER_MS


@pytest.mark.sample(3)
@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize("name", ["k3", "list", "text"])
def test_an_existing_key_is_changed_only_with_replace(
    client: redis.Redis, backup: Path, run: Import, name: str, is_chunked: bool
) -> None:
    if is_chunked:
        run = partial(run, tunables=Tunables(**SMALL_BATCHES, import_atomic_string_bytes_max=0))
    client.rpush(name, "own")
    status, output = run(backup)
    written = client.dbsize() - 1
    assert (status, client.lrange(name, 0, -1)) == (1, [b"own"])
    assert f"the import is incomplete: {written} keys written" in output
    assert "--keep-existing keeps them" in output

    assert run(backup, keeps_existing=True) == (0, f"{21 - written} keys copied, {written + 1} existing keys kept\n")
    assert (client.dbsize(), client.lrange(name, 0, -1), client.ttl(name)) == (22, [b"own"], -1)

    assert run(backup, replaces=True) == (0, "22 keys copied\n")
    assert_complete(client)


def test_a_key_that_is_created_while_its_pieces_are_sent_is_kept(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Pipeline.send

    def send_during_a_write(link: Pipeline, data: bytes) -> None:
        if b"RPUSH" in data and not client.exists("list"):
            client.rpush("list", "own")
        send(link, data)

    monkeypatch.setattr(Pipeline, "send", send_during_a_write)
    assert run(backup, keeps_existing=True) == (0, "21 keys copied, 1 existing key kept\n")
    assert (client.dbsize(), client.lrange("list", 0, -1)) == (22, [b"own"])


def test_a_user_without_read_commands_can_import_large_values(client: redis.Redis, backup: Path, port: int) -> None:
    client.execute_command("ACL SETUSER writer on >secret ~k* ~list* ~text +@all -@read +dbsize")
    with backup.open("rb") as file:
        nodes = [Address.parse(f"redis://writer:secret@{HOST}:{port}")]
        assert copy_file(file, nodes, Mock(), Unsupported(Mock(), skips=False), replaces=False) == 22
    assert_complete(client)


def test_a_hash_whose_field_expires_too_late_is_unsupported(client: redis.Redis, run: Import, tmp_path: Path) -> None:
    with (tmp_path / "valkey.rdb").open("wb") as output:
        writer = files.Writer(output, VALKEY_VERSION)
        fields = b"\x16\x01\x01f\x01v" + (1 << 50).to_bytes(8, "little")
        writer.add(0, b"hash", 0, rdb.with_footer([fields], VALKEY_VERSION))
        writer.add(0, b"a", 0, rdb.dump(STRING, b"1"))
        writer.close()
    status, output = run(tmp_path / "valkey.rdb", skips_unsupported=True)
    assert (status, "skipping 1 key of type hash" in output, client.keys()) == (0, True, [b"a"])


def test_an_existing_library_is_kept(client: redis.Redis, backup: Path, run: Import) -> None:
    client.function_load(LIBRARY.format("own"))
    assert run(backup, keeps_existing=True) == (0, "22 keys copied, 1 existing function library kept\n")
    assert client.fcall("which", 0) == b"own"


def test_an_import_that_is_interrupted_within_a_value_can_be_continued(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_after_sending(monkeypatch, b"RPUSH", KeyboardInterrupt())
    status, output = run(backup)
    assert (status, client.exists("list")) == (130, 0)
    assert "incomplete: 10 keys written (and up to 1 more, unconfirmed); run it again with --keep-existing" in output
    assert run(backup, keeps_existing=True) == (0, "12 keys copied, 10 existing keys kept\n")
    assert_complete(client)


@pytest.mark.parametrize(
    ("own", "marker"),
    [
        (["SET", "k5", "own"], b"k5"),
        (["SET", "k5", "backup", "EX", 9999], b"k5"),
        (["FUNCTION", "LOAD", LIBRARY.format("own")], b"FUNCTION\r\n$7\r\nRESTORE"),
    ],
    ids=["value", "expiry", "library"],
)
def test_a_lost_connection_hides_no_conflict(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch, own: list[Any], marker: bytes
) -> None:
    client.execute_command(*own)
    fail_after_sending(monkeypatch, marker, ClientError("the server closed the connection"))
    status, output = run(backup)
    assert (status, "the target has a different" in output) == (1, True)
    client.flushall()
    client.function_flush()
    fail_after_sending(monkeypatch, marker, ClientError("the server closed the connection"))
    assert run(backup) == (0, "22 keys copied\n")


@pytest.mark.parametrize("marker", [b"FUNCTION\r\n$7\r\nRESTORE", b"k5", b"RPUSH", b"RENAMENX", b"text"])
def test_a_lost_connection_neither_repeats_a_piece_nor_overwrites_a_later_key(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch, marker: bytes
) -> None:
    client.set("k19", "own")
    fail_after_sending(monkeypatch, marker, ClientError("the server closed the connection"))
    status, output = run(backup)
    assert (status, client.get("k19")) == (1, b"own")
    assert "incomplete: 21 keys written;" in output
    assert_complete(client)


@pytest.mark.parametrize("start", [b"DBSIZE", b"FUNCTION RESTORE", b"SET k5", b"RPUSH", b"RENAME", b"PEXPIREAT text"])
def test_an_import_waits_for_a_busy_target(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch, start: bytes
) -> None:
    left = refuse(monkeypatch, start, 8)
    result = run(backup, tunables=Tunables(**SMALL_BATCHES, import_atomic_string_bytes_max=0))
    assert (result, left, client.fcall("which", 0)) == ((0, "22 keys copied\n"), [], b"backup")
    assert_complete(client)


def test_strings_need_neither_restore_nor_the_right_to_read(client: redis.Redis, port: int, tmp_path: Path) -> None:
    values = {b"empty": b"", b"number": b"-300", b"packed": b"a" * 100, b"text": b"text"}
    with (tmp_path / "strings.rdb").open("wb") as output:
        writer = files.Writer(output)
        for name, value in values.items():
            writer.add(0, name, LATER_MS if name == b"text" else 0, rdb.dump(STRING, value))
        writer.add(0, b"expired", 1, rdb.dump(STRING, b"gone"))
        writer.close()
    client.execute_command("ACL SETUSER writer on >secret +@all -restore %W~*")
    try:
        url = f"redis://writer:secret@{HOST}:{port}"
        assert transfer.run_import(str(tmp_path / "strings.rdb"), url, replaces=False, once=False) == 0
    finally:
        client.acl_deluser("writer")
    assert {name: client.get(name) for name in client.scan_iter()} == values
    assert (client.pexpiretime("text"), client.pexpiretime("number")) == (LATER_MS, -1)


def test_a_refused_key_that_the_target_had_before_is_still_a_conflict(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.set("k5", "own")
    refuse(monkeypatch, b"SET k5", 1)
    status, output = run(backup)
    assert (status, "BUSYKEY" in output) == (1, True)


def test_a_refused_select_puts_no_key_into_another_database(
    client: redis.Redis, run: Import, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with (tmp_path / "databases.rdb").open("wb") as output:
        writer = files.Writer(output)
        writer.add(1, b"one", 0, rdb.dump(STRING, b"1"))
        writer.add(0, b"zero", 0, rdb.dump(STRING, b"0"))
        writer.close()
    refuse(monkeypatch, b"SELECT 0", 1)
    assert run(tmp_path / "databases.rdb") == (0, "2 keys copied\n")
    assert (client.keys(), client.info("keyspace")["db1"]["keys"]) == ([b"zero"], 1)


def test_an_import_gives_up_on_a_target_that_stays_busy(
    client: redis.Redis, backup: Path, run: Import, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(monkeypatch, b"SET text", 100)
    status, output = run(backup, tunables=Tunables(**SMALL_BATCHES, import_give_up_s=0))
    assert (status, "BUSY for now" in output, "the import is incomplete" in output) == (1, True, True)


def test_an_append_only_log_is_replayed_before_it_meets_existing_keys(
    client: redis.Redis, run: Import, tmp_path: Path
) -> None:
    (tmp_path / "log").write_bytes(encode_commands([[b"FLUSHALL"], [b"INCR", b"a"], [b"INCR", b"b"], [b"DEL", b"c"]]))
    client.mset({"a": 10, "c": 10})
    assert run(tmp_path / "log", keeps_existing=True) == (0, "1 key copied, 1 existing key kept\n")
    assert client.mget("a", "b", "c") == [b"10", b"1", b"10"]


def test_options_that_would_change_kept_keys_are_refused(backup: Path, port: int, run: Import) -> None:
    with pytest.raises(ConfigError, match="cannot be combined with --replace"):
        run(backup, keeps_existing=True, replaces=True)
    with pytest.raises(ConfigError, match="needs --once"):
        run(f"{HOST}:{port}", keeps_existing=True)


@pytest.mark.parametrize("name", [b"", b"a", b"{tag}a", b"{}a", b"a{b", b"{tag}" + b"k" * (KEY_BYTES_MAX - 5)], ids=len)
def test_a_staging_key_is_a_valid_key_in_the_same_slot(name: bytes) -> None:
    staging = restorer.staging_key(name)
    assert (slot_of(staging), staging != name, len(staging) <= KEY_BYTES_MAX) == (slot_of(name), True, True)


@pytest.mark.parametrize("is_log", [False, True])
def test_keys_beyond_the_limits_are_unsupported(client: redis.Redis, run: Import, tmp_path: Path, is_log: bool) -> None:
    keys = {b"a": b"1", b"k" * (KEY_BYTES_MAX + 1): b"1", RESERVED + b"a": b"1"}
    packed = bytes(VALUE_BYTES_MAX // 80)  # a plausible length suffices, because the string is never decompressed
    huge = rdb.with_footer([b"\x00\xc3", encode_length(len(packed)), encode_length(VALUE_BYTES_MAX + 1), packed])
    with (tmp_path / "source").open("wb") as output:
        writer = files.Writer(output)
        writer.add(0, b"huge", 0, huge)
        if not is_log:
            for name, value in keys.items():
                writer.add(0, name, 0, rdb.dump(STRING, value))
        writer.close()
        if is_log:
            output.write(encode_commands([[b"MSET", *itertools.chain(*keys.items())]]))
    status, output = run(tmp_path / "source")
    assert (status, output.count("cannot import 1 key"), client.dbsize()) == (1, 3, 0)
    status, output = run(tmp_path / "source", skips_unsupported=True)
    assert (status, output.count("skipping 1 key"), client.keys()) == (0, 3, [b"a"])


def test_an_open_default_user_gets_its_permissions_but_keeps_its_password(tmp_path: Path) -> None:
    with respkv(tmp_path) as port, Wire(port) as wire:
        wire("ACL SETUSER default resetpass >secret")
        assert restore_users(b"user default on nopass ~app:* +@all\n", Address(HOST, port, "secret")) == 1
        with Wire(port) as anonymous:
            assert str(anonymous("GET app:1")).startswith("NOAUTH")
        wire("AUTH secret")
        assert (wire("GET app:1"), str(wire("GET other"))[:6]) == (None, "NOPERM")


def test_keeping_existing_users_still_closes_an_open_target(tmp_path: Path) -> None:
    backup = b"user default off\nuser admin on >secret ~* &* +@all\n"
    with respkv(tmp_path) as port:
        assert restore_users(backup, Address(HOST, port), keeps_existing=True) == 2
        with Wire(port) as wire:
            assert str(wire("SET key value")).startswith("NOAUTH")
        admin = Address(HOST, port, "secret", "admin")
        assert restore_users(b"user default on >other +@all\n", admin, keeps_existing=True) == 0
