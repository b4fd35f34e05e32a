"""`respkv backup` and `respkv restore` with real nodes. Most tests share one archive per storage engine."""

from __future__ import annotations

import gzip
import json
import os
import resource
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
import redis

from respkv import cli as command_line
from respkv.admin.backup import objects, unfinished
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.fetching import fetched
from respkv.admin.backup.objects import LABEL, Archive, Retention
from respkv.admin.backup.points import Point
from respkv.admin.backup.upkeep import Upkeep
from respkv.admin.backup.verifying import check_objects, trial_restore
from respkv.admin.transfer import files
from respkv.admin.transfer.pipeline import Pipeline
from respkv.cli import restore
from respkv.storage import opening
from tests.support.cluster import environment, wait_until
from tests.support.running import embedded_server, respkv, stable_cluster
from tests.support.wire import HOST

pytestmark = pytest.mark.slow

LIBRARY = "#!lua name=lib\nredis.register_function('which', function() return '{}' end)"
LATER_MS = int(time.time() * 1000) + 86_400_000
ITEMS = [Random(number).randbytes(50) for number in range(6000)]
FLUSHED_DATABASE = 3
one_engine = pytest.mark.parametrize("source", ["bitcask"], indirect=True)


@contextmanager
def archiver(path: Path, url: str, *flags: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    words = [sys.executable, "-m", "respkv", "backup", "run", str(path), "--url", url, "--interval", "250ms", *flags]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, env=environment({}) | variables) as process:
        try:
            yield process
        finally:
            process.kill()


def archive_at(path: Path) -> Archive:
    return Archive(DirectoryDestination(path))


def wait_until_archived(path: Path, base_count: int = 1) -> None:
    """Waits until the present can be restored from the archive, which has `base_count` base copies."""
    now_us = time.time_ns() // 1000

    def is_archived() -> bool:
        periods = Catalog.read(archive_at(path)).periods() if (path / LABEL).exists() else []
        return any(each.until_us > now_us and len(each.bases) >= base_count for each in periods)

    wait_until(is_archived, "the present is archived")


def write_all_types(client: redis.Redis, prefix: str) -> None:
    client.mset({f"{prefix}:a": 1, f"{prefix}:b": 2, f"{prefix}:\xff\n": ""})
    client.set(f"{prefix}:text", b"".join(ITEMS) * 5, pxat=LATER_MS)
    client.rpush(f"{prefix}:list", *ITEMS)
    client.sadd(f"{prefix}:set", 1, 2, 3)
    client.zadd(f"{prefix}:zset", {item: number for number, item in enumerate(ITEMS)})
    client.hset(f"{prefix}:hash", mapping={"lasting": 1, "expiring": 2})
    client.execute_command("HPEXPIREAT", f"{prefix}:hash", LATER_MS, "FIELDS", 1, "expiring")
    client.json().set(f"{prefix}:small document", "$", None)
    client.json().set(f"{prefix}:document", "$", {"count": 0, "items": [item.hex() * 2 for item in ITEMS]})
    client.json().numincrby(f"{prefix}:document", "$.count", 1)
    client.xadd(f"{prefix}:stream", {"field": "value"})
    client.xgroup_create(f"{prefix}:stream", "group", "0")
    client.xreadgroup("group", "consumer", {f"{prefix}:stream": ">"})


@dataclass
class Source:
    """A node that is idle, and its archive, which has several base copies.

    At `mark_s`, `FLUSHED_DATABASE` had only the key `doomed`. The users came later.
    """

    url: str
    path: Path
    mark_s: float


@pytest.fixture(scope="module", params=["bitcask", "rocksdb"])
def source(request, tmp_path_factory) -> Iterator[Source]:
    if request.param == "rocksdb":
        pytest.importorskip("rocksdict")
    directory = tmp_path_factory.mktemp("source")
    path = directory / "archive"
    with (
        respkv(directory, "--cluster-shards", "3", "--engine", request.param) as port,
        redis.Redis(HOST, port) as client,
        redis.Redis(HOST, port, FLUSHED_DATABASE) as flushed,
        redis.Redis(HOST, port, 1) as other,
    ):
        url = f"{HOST}:{port}"
        write_all_types(client, "base")
        with archiver(path, url):
            wait_until_archived(path)
            write_all_types(client, "log")
            client.lpop("base:list", 10)
            client.delete("base:b")
            client.json().arrpop("base:document", "$.items")
            client.function_load(LIBRARY.format("source"))
            other.mset({"log:other": 1, "plain": 2})
            flushed.set("doomed", 1)
            flushed.set("expired", 1, px=1)
            wait_until_archived(path)
            mark_s = time.time()
            wait_until_archived(path)
            flushed.flushdb()
            flushed.set("newer", 1)
            client.execute_command("ACL", "SETUSER", "alice", "on", ">secret", "~log:*", "+get", "db=1")
            wait_until_archived(path)
        with archiver(path, url, "--base-every", "1s"):
            wait_until_archived(path, base_count=2)
        yield Source(url, path, mark_s)


@pytest.fixture
def copy(source, tmp_path) -> Path:
    return shutil.copytree(source.path, tmp_path / "copy")


@pytest.fixture
def target(port) -> Iterator[redis.Redis]:
    """A client of an empty node with one shard."""
    with redis.Redis(HOST, port) as client:
        client.flushall()
        client.function_flush()
        client.acl_deluser("alice", "bob")
        yield client


@pytest.fixture
def url(target, port) -> str:
    return f"{HOST}:{port}"


@pytest.fixture
def file(tmp_path) -> Path:
    return tmp_path / "restored.rdb"


@pytest.fixture
def cli(monkeypatch, capsys, tmp_path):
    """Runs a command in this process, checks its exit status and that TMPDIR is left empty, and returns its output."""
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))

    def run(*words: object, status: int = 0) -> str:
        try:
            found = command_line.main([str(word) for word in words])
        except SystemExit as interrupted:
            found = interrupted.code
        output = "".join(capsys.readouterr())
        assert (found, list(temporary.iterdir())) == (status, []), output
        return output

    return run


def keys_in(file: Path) -> set[str]:
    """The keys of an RDB file as `database/name`, and `library` if it has one."""
    data = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
    return {
        f"{item.position.database}/{item.name.decode()}" if isinstance(item, files.Key) else "library"
        for item in files.read(data, files.Position())
    }


def flip_last_byte(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def only_period(path: Path):
    (period,) = Catalog.read(archive_at(path)).periods()
    return period


# -- restore


@pytest.mark.sample(1)
def test_the_newest_point_equals_the_source(source, cli, url, target):
    output = cli("restore", source.path, "--url", url)
    assert " UTC (" in output.partition("keys copied")[0]
    assert "no difference" in cli("compare", source.url, "--url", url)
    assert target.execute_command("HPEXPIRETIME", "log:hash", "FIELDS", 1, "expiring") == [LATER_MS]
    assert (target.json().get("log:document", ".count"), target.json().arrlen("base:document", ".items")) == (1, 5999)
    assert target.fcall("which", 0) == b"source"
    assert target.acl_users() == ["default"]


def test_a_point_from_the_log_holds_all_types(source, cli, url, file):
    cli("restore", source.path, "--at", source.mark_s, "--to", file)
    assert {key for key in keys_in(file) if key.startswith("3/")} == {"3/doomed"}
    cli("import", file, "--url", url)
    differences = cli("compare", source.url, "--url", url, status=1)
    assert "doomed (database 3)" in differences
    assert "2 keys differ" in differences


@one_engine
def test_the_time_that_list_shows_for_a_flush_restores_the_state_before_it(source, cli, file):
    (line,) = (line for line in cli("backup", "list", source.path).splitlines() if "FLUSHDB of database 3" in line)
    shown = line.strip().partition("  ")[0]
    refusal = cli("restore", source.path, "--before-flush", "--timeline", 1, "--to", file, status=1)
    assert f"add --at '{shown}'" in refusal  # the archiver is stopped
    cli("restore", source.path, "--before-flush", "--at", shown, "--to", file)
    assert keys_in(file) == {"3/doomed"}
    file.unlink()
    assert f"as of {shown}" in cli("restore", source.path, "--at", shown, "--database", 3, "--to", file)
    assert keys_in(file) == {"3/doomed"}
    (flush,) = json.loads(cli("backup", "list", source.path, "--json"))["flushes"]
    after = f"{flush['time'] + 1e-6:.6f}"
    assert "no selected key" in cli("restore", source.path, "--at", after, "--database", 3, "--to", file, "--replace")
    assert keys_in(file) == set()


@one_engine
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (("--database", 1), {"1/log:other", "1/plain"}),
        (("--match", "log:[ao]*"), {"0/log:a", "1/log:other"}),
        (("--match", "log:*", "--database", 1, "--functions"), {"1/log:other", "library"}),
    ],
)
def test_selections(source, cli, file, flags, expected):
    assert "written to" in cli("restore", source.path, "--to", file, *flags)
    assert keys_in(file) == expected


@one_engine
def test_a_file_is_compressed_by_its_name_and_replaced_only_on_request(source, cli, tmp_path):
    file = tmp_path / "restored.rdb.gz"
    cli("restore", source.path, "--to", file)
    everything = keys_in(file)
    assert "--replace replaces it" in cli("restore", source.path, "--to", file, status=2)
    cli("restore", source.path, "--to", file, "--replace", "--no-functions")
    assert everything - keys_in(file) == {"library"}


@pytest.mark.sample(1)
def test_users(source, cli, url, target, file):
    refusal = cli("restore", source.path, "--url", url, "--users", "--at", source.mark_s, status=1)
    assert "has no ACL users" in refusal
    assert target.dbsize() == 0
    cli("restore", source.path, "--to", file, "--users", "--database", 1)
    assert file.stat().st_mode & 0o777 == 0o600
    assert b"user alice on " in file.read_bytes()
    assert "1 user restored" in cli("restore", source.path, "--url", url, "--users", "--database", 1)
    with redis.Redis.from_url(f"redis://{source.url}") as client:
        assert target.acl_list() == client.acl_list()


@one_engine
def test_a_target_with_selected_keys_needs_a_flag(source, cli, url, target):
    target.set("log:a", "new")
    refusal = cli("restore", source.path, "--url", url, status=1)
    assert all(part in refusal for part in ("not empty", "'log:a'", "--keep-existing", "--replace"))
    assert target.keys() == [b"log:a"]
    cli("restore", source.path, "--url", url, "--match", "base:a")
    cli("restore", source.path, "--url", url, "--database", 1)
    assert "1 existing key kept" in cli("restore", source.path, "--url", url, "--match", "log:[ab]", "--keep-existing")
    assert target.mget("log:a", "log:b", "base:a") == [b"new", b"2", b"1"]
    cli("restore", source.path, "--url", url, "--match", "log:a", "--replace")
    assert target.get("log:a") == b"1"


@one_engine
def test_a_standby_is_refused(source, cli, url, target):
    target.set("respkv:standby", "{}")
    assert "is a standby" in cli("restore", source.path, "--url", url, "--replace", status=1)
    assert target.dbsize() == 1


@pytest.mark.sample(1)
def test_the_copy_of_a_killed_process_is_removed_but_not_that_of_a_running_one(source, cli, file, tmp_path):
    (tmp_path / "tmp/respkv-replay-killed/0").mkdir(parents=True)
    catalog, period = Catalog(archive_at(source.path)), only_period(source.path)
    with fetched(catalog, Point(period, period.until_us), print) as running:
        with fetched(catalog, running.point, print):
            assert len(list((tmp_path / "tmp").iterdir())) == 2
        assert len(list(running.shards())) == len(period.bases[0].contents.shards)
    cli("restore", source.path, "--to", file)


@pytest.mark.sample(1)
def test_the_target_is_checked_before_and_after_the_replay(source, cli, url, target, monkeypatch):
    write = restore.Restore.write
    replays = Mock(side_effect=lambda: target.set("meanwhile", 1))
    monkeypatch.setattr(restore.Restore, "write", lambda *args: replays() and write(*args))
    for _ in range(2):
        assert "not empty" in cli("restore", source.path, "--url", url, status=1)
        assert (target.keys(), replays.call_count) == ([b"meanwhile"], 1)


@one_engine
def test_only_another_version_of_a_library_is_a_conflict(source, cli, url, target):
    words = "restore", source.path, "--url", url, "--match", "log:a", "--functions"
    target.function_load(LIBRARY.format("target"))
    assert "another version of the function library 'lib'" in cli(*words, status=1)
    assert target.dbsize() == 0
    target.function_load(LIBRARY.format("source"), replace=True)
    cli(*words)


@one_engine
def test_a_target_needs_its_password_and_every_database(source, cli, monkeypatch):
    with embedded_server(source.path.with_name("small"), requirepass="secret", databases=2) as server:
        words = "restore", source.path, "--url", f"{HOST}:{server.port}", "--replace"
        assert "set RESPKVCLI_AUTH" in cli(*words, status=1)
        monkeypatch.setenv("RESPKVCLI_AUTH", "secret")
        assert "the target has no database 3" in cli(*words, status=1)
        assert server.client().dbsize() == 0


def writes_keys(data: bytes) -> bool:
    return any(b"\r\n%b\r\n" % name in data for name in (b"RESTORE", b"SET", b"MSET", b"MSETNX"))


@one_engine
def test_an_interrupted_restore_says_how_to_complete_it(source, cli, url, monkeypatch):
    send = Pipeline.send

    def interrupted_send(link: Pipeline, data: bytes) -> None:
        if writes_keys(data):
            raise KeyboardInterrupt
        send(link, data)

    with monkeypatch.context() as patch:
        patch.setattr(Pipeline, "send", interrupted_send)
        output = cli("restore", source.path, "--url", url, status=130)
    assert "the restore was interrupted" in output
    _, point, flag = output.partition("run it again with --at")[2].split("'")
    cli("restore", source.path, "--url", url, "--at", point, flag.strip())
    cli("compare", source.url, "--url", url)


class Killed(BaseException):
    """Ends a restore without any cleanup in the target, as SIGKILL does."""


@pytest.fixture
def kill(cli, monkeypatch):
    """Runs a restore that is killed after it has sent its first keys."""
    send = Pipeline.send

    def fatal_send(link: Pipeline, data: bytes) -> None:
        send(link, data)
        if writes_keys(data):
            raise Killed

    def run(*words: object) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(Pipeline, "send", fatal_send)
            with pytest.raises(Killed):
                cli("restore", *words)

    return run


def suggested(output: str) -> list[list[str]]:
    """Returns the words of each command that a message quotes."""
    return [shlex.split(command) for command in output.split("`")[1::2]]


@pytest.mark.sample(1)
@one_engine
@pytest.mark.parametrize("flag", ["--keep-existing", "--replace"])
@pytest.mark.parametrize("selection", [(), ("--database", 3), ("--match", "[dn]*")])
def test_a_killed_restore_is_completed_at_its_own_point(source, copy, cli, kill, url, flag, selection):
    period = only_period(copy)
    for log, header in period.logs:
        if header.flushes or header.until_us > period.flushes[0].time_us:
            (copy / log.name).unlink()
    for base in period.bases[1:]:
        shutil.rmtree((copy / base.folder.index_name).parent)
    kill(copy, "--url", url, *selection)
    shutil.copytree(source.path, copy, dirs_exist_ok=True)  # the archiver goes on
    assert "whose point is used again" in cli("restore", copy, "--url", url, *selection, flag)
    with redis.Redis.from_url(f"redis://{url}/3") as flushed, redis.Redis.from_url(f"redis://{url}") as first:
        assert (flushed.keys(), first.exists(unfinished.KEY)) == ([b"doomed"], 0)
        assert "used again" not in cli("restore", copy, "--url", url, *selection, flag)
        assert flushed.exists("newer")


@one_engine
def test_a_restore_that_would_not_complete_a_killed_one_is_refused(source, copy, cli, kill, url, target):
    kill(source.path, "--url", url, "--at", source.mark_s, "--match", "log:*", "--functions", "--replace")
    for words in (
        (source.path, "--replace"),
        (source.path, "--replace", "--match", "log:*"),
        (source.path, "--replace", "--match", "log:a", "--database", 1),
        (source.path, "--replace", "--match", "log:*", "--at", source.mark_s + 0.001),
        (source.path, "--keep-existing", "--match", "log:*", "--at", source.mark_s),
        (source.path, "--match", "log:*", "--at", source.mark_s),
        (copy, "--replace", "--match", "log:*"),
    ):
        (_, *completion), _ = suggested(cli("restore", *words, "--url", url, status=1))
    cli("restore", source.path, "--url", url, "--match", "base:*")
    assert target.exists(unfinished.KEY)
    cli(*completion)
    assert (target.exists(unfinished.KEY), target.fcall("which", 0)) == (0, b"source")


@one_engine
def test_a_killed_restore_can_be_abandoned_and_is_not_in_the_backup_of_its_target(source, cli, kill, url, target, file):
    kill(source.path, "--url", url, "--at", source.mark_s, "--match", "log:a")
    with archiver(path := file.with_name("archive"), url):
        wait_until_archived(path)
    cli("restore", path, "--to", file)
    assert keys_in(file) == {"0/log:a"}
    _, abandon = suggested(cli("restore", source.path, "--url", url, "--replace", status=1))
    assert target.execute_command(*abandon) == 1
    cli("restore", source.path, "--url", url, "--replace")


@one_engine
def test_a_restore_that_fails_at_the_users_keeps_its_point(source, cli, url, target):
    target.execute_command("ACL SETUSER bob on >secret ~* &* +@all -acl|setuser")
    words = "restore", source.path, "--users", "--url"
    assert "run it again with --at '" in cli(*words, f"redis://bob:secret@{url}", status=1)
    assert "whose point is used again" in cli(*words, url, "--keep-existing")


@one_engine
def test_a_user_who_cannot_record_a_restore_is_told_the_point_first(source, cli, url, target):
    target.execute_command("ACL SETUSER alice on >secret ~log:* +@all")
    output = cli("restore", source.path, "--url", f"redis://alice:secret@{url}", "--match", "log:a")
    assert "if this restore is interrupted, complete it with --at '" in output
    assert target.keys() == [b"log:a"]


@one_engine
@pytest.mark.parametrize("at", ["1 day ago", "2100-01-01T00:00Z"])
def test_a_time_outside_the_periods_is_refused(source, cli, file, at):
    output = cli("restore", source.path, "--at", at, "--to", file, status=1)
    assert "is outside the restorable periods\nrestorable periods:\n  timeline 1: " in output
    assert list(file.parent.glob("restored*")) == []


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_file", [True, False])
def test_a_full_temporary_directory_is_named_and_left_empty(source, url, target, file, tmp_path, is_file):
    words = ["restore", source.path, *(("--to", file) if is_file else ("--url", url))]
    limit = 100_000 if is_file else 3_000_000  # too small for a data file, or only for the RDB file
    result = subprocess.run(
        [sys.executable, "-B", "-m", "respkv", *words],  # the limit would truncate bytecode files
        env=environment({}) | {"TMPDIR": str(tmp_path)},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit)),
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stderr.startswith(f"respkv: cannot write to the temporary directory {tmp_path}: ")
    assert "File too large" in result.stderr  # RocksDB may write a file first, and names it
    assert (result.returncode, list(tmp_path.iterdir()), target.dbsize()) == (1, [], 0)


@pytest.mark.parametrize("source", ["rocksdb"], indirect=True)
def test_a_missing_extra_is_named(source, cli, file, monkeypatch):
    monkeypatch.setattr(opening, "find_spec", lambda _name: None)
    assert "pip install 'respkv[rocksdb]'" in cli("restore", source.path, "--to", file, status=1)


# -- bad objects


def test_an_intact_archive(source, cli):
    data = json.loads(cli("backup", "list", source.path, "--json"))
    (period,) = data["periods"]
    assert period["from"] < source.mark_s < data["flushes"][0]["time"] < period["until"]
    assert min(period["base_bytes"], period["log_bytes"]) > 300_000
    assert data["gaps"] == data["bad_objects"] == []
    output = cli("backup", "verify", source.path)
    assert ", 0 bad" in output
    assert output.endswith(": 24 keys\n")


@pytest.mark.sample(2)
@one_engine
@pytest.mark.parametrize("damage", ["missing", "truncated", "corrupt", "swapped"])
def test_a_bad_log_object_is_named_and_limits_the_period(source, copy, cli, file, damage):
    period = only_period(copy)
    at = next(at for at, (_, header) in enumerate(period.logs) if header.until_us >= source.mark_s * 1e6)
    name, path, other = period.logs[at][0].name, copy / period.logs[at][0].name, copy / period.logs[at + 1][0].name
    if damage == "missing":
        path.unlink()
    elif damage == "truncated":
        os.truncate(path, path.stat().st_size - 1)
    elif damage == "corrupt":
        flip_last_byte(path)
    else:
        path.rename(copy / "swap")
        other.rename(path)
        (copy / "swap").rename(other)
    output = cli("restore", copy, "--at", source.mark_s, "--to", file, status=1)
    assert name in output
    assert output.count("timeline 1: ") == 2
    assert not file.exists()
    output = cli("backup", "verify", copy, status=1)
    assert name in output
    assert output.count("timeline 1: ") == 2
    if damage != "corrupt":  # `list` reads only headers
        assert name in cli("backup", "list", copy, status=1)
        assert json.loads(cli("backup", "list", copy, "--json", status=1))["bad_objects"][0]["name"] == name
    cli("restore", copy, "--at", period.logs[at - 1][1].until_us / 1e6, "--to", file)


@pytest.mark.sample(1)
def test_an_older_base_copy_stands_in_for_a_corrupt_one(source, copy, cli, url):
    name = only_period(copy).bases[-1].folder.piece_name(1, 0)
    flip_last_byte(copy / name)
    assert f"warning: the object {name} is corrupt" in cli("restore", copy, "--url", url)
    cli("compare", source.url, "--url", url)


@one_engine
def test_a_restore_does_not_fall_back_to_another_time(copy, cli, file):
    name = only_period(copy).logs[-1][0].name
    flip_last_byte(copy / name)
    assert f"cannot be restored, because the object {name} is corrupt" in cli("restore", copy, "--to", file, status=1)
    os.truncate(copy / name, 10)
    refusal = cli("restore", copy, "--to", file, status=1)
    assert f"later points cannot be restored, because the object {name}" in refusal
    cli("restore", copy, "--to", file, *shlex.split(refusal.partition(", add ")[2].splitlines()[0]))


@one_engine
def test_verify_names_every_bad_piece(copy, cli):
    names = [base.folder.piece_name(shard, 0) for base in only_period(copy).bases for shard in range(3)]
    for name in names[1:]:
        (copy / name).unlink()
    flip_last_byte(copy / names[0])
    output = cli("backup", "verify", copy, status=1)
    assert all(name in output for name in names)
    assert "no restorable period" in output


def apply_retention(path: Path) -> None:
    """Deletes all but the newest base copy and its log."""
    upkeep = Upkeep(archive_at(path), Retention(0), base_every_us=0)
    last = only_period(path).logs[-1][0]
    upkeep.survey(last.timeline, last.last)
    upkeep.delete_unneeded(time.time_ns() // 1000)


@one_engine
def test_verify_tolerates_deletions(copy):
    piece = only_period(copy).bases[0].folder.piece_name(0, 0)

    class Retiring(DirectoryDestination):
        def read(self, name, limit=None):
            if name == piece:
                apply_retention(copy)
            return super().read(name, limit)

    catalog, _ = check_objects(Archive(Retiring(copy)), Mock())
    assert (catalog.bad, len(catalog.bases)) == ({}, 1)


@one_engine
def test_the_trial_restore_tolerates_the_deletion_of_its_base_copy(copy):
    outdated = Catalog.read(archive_at(copy))
    del outdated.listing.bases[1:]
    apply_retention(copy)
    assert trial_restore(archive_at(copy), outdated, Mock(), Mock())[1].key_count == 24


@one_engine
def test_a_newer_format_is_refused(copy, cli, file):
    data = bytearray((copy / LABEL).read_bytes())
    struct.pack_into("<I", data, 8, objects.FORMAT + 1)
    data[28:32] = objects._header_crc(LABEL, bytes(data[:28]), bytes(data[32:]))
    (copy / LABEL).write_bytes(data)
    for words in (("backup", "list", copy), ("backup", "verify", copy), ("restore", copy, "--to", file)):
        assert "upgrade respkv" in cli(*words, status=1)


@pytest.mark.parametrize("command", ["backup list", "backup verify", "restore --to x.rdb"])
def test_a_destination_without_an_archive(cli, tmp_path, command):
    assert "holds no archive" in cli(*command.split(), tmp_path, status=1)
    assert "does not exist" in cli(*command.split(), tmp_path / "absent", status=1)
    assert "DEST: ftp:// is not supported" in cli(*command.split(), "ftp://127.0.0.1/x", status=2)


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("restore", "either --to FILE or --url"),
        ("restore --to x --url 127.0.0.1:1", "either --to FILE or --url"),
        ("restore --url 127.0.0.1:1 --replace --keep-existing", "cannot be combined"),
        ("restore --to x --keep-existing", "needs --url"),
        ("restore --to x --cacert ca.pem", "need --url"),
        ("restore --url 127.0.0.1:1 --cacert ca.pem", "needs TLS"),
        ("restore --url redis://127.0.0.1:1/2", "keys keep their database number"),
        ("restore --to x --at soon", "is not a time"),
        ("restore --to x --database 16", "between 0 and 15"),
        ("restore --to x --match=", "is empty"),
        ("restore --to .", "not a regular file"),
        ("backup run --url 127.0.0.1:1 --retention 7", "is not a duration"),
        ("backup run --url 127.0.0.1:1 --base-every 0s", "must be between"),
        ("backup run --url 127.0.0.1:1 --interval 1h", "must be between"),
        ("backup run --url 127.0.0.1:1 --log-format xml", "--log-format"),
    ],
)
def test_usage_errors(cli, tmp_path, words, problem):
    assert problem in cli(*words.split(), tmp_path / "archive", status=2)
    assert not (tmp_path / "archive").exists()


# -- run and forget


def test_undo_a_flushall_while_the_archiver_runs(cli, url, target, tmp_path):
    path = tmp_path / "archive"
    with archiver(path, url, "--log-format", "json") as process:
        wait_until_archived(path)
        target.flushall()
        time.sleep(1.1)  # flushes within a second count as one
        target.function_load(LIBRARY.format("source"))
        target.mset({"old": 1, "both": 1})
        target.set("brief", 1, pxat=(expire_ms := int(target.time()[0] + 3) * 1000))
        target.hset("fading", "field", 1)
        target.execute_command("HPEXPIREAT", "fading", expire_ms, "FIELDS", 1, "field")
        target.flushall()
        target.flushall()
        target.set("both", 2)
        wait_until_archived(path)
        assert "--keep-existing" in cli("restore", path, "--before-flush", "--url", url, status=1)
        wait_until(lambda: time.time() * 1000 > expire_ms, "the key has expired")
        output = cli("restore", path, "--before-flush", "--url", url, "--keep-existing")
        for part in ("newest 2 flushes", "1 key copied, 1 existing key kept", "2 keys left out"):
            assert part in output
        assert target.mget("old", "both", "brief") == [b"1", b"2", None]
        cli("backup", "verify", path)
        process.send_signal(signal.SIGINT)
        events = [json.loads(line)["event"] for line in process.communicate(timeout=60)[1].splitlines()]
        assert (process.returncode, events[0], events[-1]) == (0, "backup_timeline_begun", "backup_stopped")


def test_undoing_a_flushdb_changes_nothing_else_even_if_it_is_interrupted(
    cli, url, target, port, tmp_path, monkeypatch
):
    path = tmp_path / "archive"
    with archiver(path, url), redis.Redis(HOST, port, 1) as flushed:
        wait_until_archived(path)
        target.mset({"changed": "old", "deleted": "old"})
        target.function_load(LIBRARY.format("old"))
        flushed.set("lost", 1)
        flushed.flushdb()
        target.pipeline().set("changed", "new").delete("deleted").execute()
        target.function_load(LIBRARY.format("new"), replace=True)
        with monkeypatch.context() as patches:
            patches.setattr(restore.Import, "copy", Mock(side_effect=SystemExit(143)))
            advice = cli("restore", path, "--before-flush", "--url", url, "--replace", status=143)
        cli("restore", path, "--url", url, *shlex.split(advice.rpartition("run it again with ")[2]))
        assert (flushed.get("lost"), target.keys(), target.get("changed")) == (b"1", [b"changed"], b"new")
        flushed.delete("lost")
        assert "flushed from database 1," in cli("restore", path, "--before-flush", "--url", url)
        assert (flushed.get("lost"), target.fcall("which", 0)) == (b"1", b"new")


def test_an_archiver_without_the_flag_keeps_the_retention_of_its_archive(url, tmp_path):
    def retention_with(*flags: str) -> Retention:
        with archiver(tmp_path / "archive", url, *flags) as process:
            wait_until_archived(tmp_path / "archive")
            process.terminate()
            assert process.wait(60) == 0
        return Catalog.read(archive_at(tmp_path / "archive")).periods()[-1].logs[-1][1].retention

    day_us = 86400 * 10**6
    assert retention_with() == Retention(7 * day_us)
    assert retention_with("--retention", "90d") == retention_with() == Retention(90 * day_us)


def test_a_restore_brings_back_search_indexes(cli, url, target, tmp_path, file):
    path = tmp_path / "archive"
    with archiver(path, url):
        wait_until_archived(path)
        target.execute_command("FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG")
        target.execute_command("FT.ALIASADD alias index")
        target.hset("doc:1", "tag", "a")
        target.flushall()
        target.execute_command("FT.CREATE index SCHEMA other TAG")
        assert "another search index" in cli("restore", path, "--before-flush", "--url", url, status=1)
        target.execute_command("FT.DROPINDEX index")
        cli("restore", path, "--before-flush", "--url", url)
        assert (target.ft("alias").info()["index_name"], target.keys()) == ("index", [b"doc:1"])
        cli("restore", path, "--before-flush", "--to", file, "--match", "doc:*")
    assert keys_in(file) == {"0/doc:1"}


def test_a_flush_that_the_archiver_has_missed_is_not_replaced_by_an_older_one(cli, url, target, tmp_path, file):
    path = tmp_path / "archive"
    with archiver(path, url):
        wait_until_archived(path)
        target.set("older", 1)
        target.flushall()
        wait_until_archived(path)
    time.sleep(1.1)  # flushes within a second count as one
    target.set("newer", 1)
    target.flushall()
    assert "may lack the newest flush" in cli("restore", path, "--before-flush", "--to", file, status=1)
    with archiver(path, url):
        wait_until_archived(path)
        cli("restore", path, "--before-flush", "--to", file)
        assert keys_in(file) == {"0/newer"}
        cli("restore", path, "--at", f"{time.time():.3f}", "--to", file, "--replace")  # waits for the next heartbeat


@one_engine
def test_verify_restores_each_timeline_that_no_other_continues(copy, cli, file):
    archive = archive_at(copy)
    for name in archive.destination.sizes().keys() - {LABEL}:
        header, body = archive.read(name, object)
        archive.write(name.replace("000001/", "000002/", 1), header, body)
    assert "does not continue timeline 1" in cli("restore", copy, "--to", file, status=1)
    output = cli("backup", "verify", copy)
    assert all(f"timeline {number}: 24 keys" in output for number in (1, 2))


def test_sigterm_stops_an_archiver_whose_destination_hangs(url, tmp_path):
    os.mkfifo(tmp_path / LABEL)
    writers = []

    def is_reading() -> bool:
        with suppress(OSError):  # until the pipe has a reader
            writers.append(os.open(tmp_path / LABEL, os.O_WRONLY | os.O_NONBLOCK))
        return bool(writers)

    with archiver(tmp_path, url) as process:
        wait_until(is_reading, "the archiver reads the label")
        process.terminate()
        assert process.wait(60) == 1  # it has not stored the last writes
    os.close(writers[0])


@one_engine
def test_a_refused_archiver_exits_with_1(copy, tmp_path):
    with embedded_server(tmp_path / "node", requirepass="secret") as server:
        for password, problem in {"": "set RESPKVCLI_AUTH", "x": "WRONGPASS", "secret": "of another cluster"}.items():
            with archiver(copy, f"{HOST}:{server.port}", RESPKVCLI_AUTH=password) as process:
                errors = process.communicate(timeout=30)[1]
            assert (process.returncode, errors.count("\n")) == (1, 1), errors
            assert problem in errors


def test_the_data_directory_of_a_node_is_no_destination(cli, tmp_path):
    (tmp_path / "journal").mkdir()
    assert "is the data directory of a node" in cli("backup", "run", tmp_path, "--url", f"{HOST}:1", status=2)


def test_forget_asks_every_node_and_a_restore_refuses_the_cluster_view(cli, tmp_path):
    with stable_cluster(tmp_path / "cluster", shards=1) as cluster:
        url = f"{HOST}:{cluster.nodes[0].port}"

        def knowing() -> int:
            return sum(b"backup_report_age" in node.call("INFO", "persistence") for node in cluster.nodes)

        with archiver(tmp_path / "archive", url):
            wait_until(lambda: knowing() == 3, "every node has a report")
            wait_until_archived(tmp_path / "archive")
        assert cli("backup", "forget", "--url", url).count("1 archiver forgotten") == 3
        assert knowing() == 0
        cluster_view = f"{HOST}:{cluster.nodes[0].port + 1000}"
        assert "port for cluster clients" in cli("restore", tmp_path / "archive", "--url", cluster_view, status=1)
        cluster.nodes[2].kill()
        output = cli("backup", "forget", "--url", url, status=1)
        assert "n3 has not forgotten" in output
        assert output.count("0 archivers forgotten") == 2
