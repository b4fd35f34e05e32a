"""Tests `respkv import` with the files that Redis and Valkey write, and with servers that refuse replication."""

from __future__ import annotations

import gzip
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import respkv
from respkv import ServerError
from respkv.admin.transfer.comparing import differences
from tests.compat.import_sources import PROGRAMS, WAIT_S, Connection, Sources
from tests.support.cluster import ROOT, wait_until
from tests.support.running import embedded_server

pytestmark = pytest.mark.campaign

LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"
AOF = "--appendonly", "yes", "--appendfsync", "always", "--aof-timestamp-enabled", "yes"
NO_PSYNC = "--rename-command", "PSYNC", ""
each_program = pytest.mark.parametrize("program", PROGRAMS)


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    with embedded_server(appendfsync="no") as server:
        yield server


@pytest.fixture
def new(server: respkv.Server) -> Iterator[Connection]:
    with Connection(server.port) as connection:
        run(connection, "FLUSHALL; FUNCTION FLUSH")
        yield connection


def run(server: Connection, commands: str) -> None:
    server.checked([command.split() for command in commands.split(";")])


def cli(*words: object, status: int = 0, stdin: bytes = b"") -> str:
    command = [sys.executable, "-m", "respkv", *map(str, words)]
    done = subprocess.run(command, cwd=ROOT, input=stdin, capture_output=True, timeout=WAIT_S, check=False)
    output = (done.stdout + done.stderr).decode()
    assert done.returncode == status, output
    return output


def directory_of(server: Connection) -> Path:
    return Path(server("CONFIG", "GET", "dir")[1].decode())


def assert_same(old: Connection, new: Connection) -> None:
    assert list(differences([old], new, lambda *_: None)) == []
    run(old, "SELECT 0")
    run(new, "SELECT 0")


def rewrite(server: Connection) -> None:
    server("BGREWRITEAOF")
    wait_until(lambda: server.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite", WAIT_S)


def fill(server: Connection, p: str) -> None:
    """Writes keys of every type whose names start with `p`."""
    run(server, f"PFADD {p}counted a b; PFCOUNT {p}counted")
    run(server, f"SET {p}s v EX 9999; INCRBYFLOAT {p}f 1.5; RPUSH {p}l a b c; SADD {p}set 1 2 3; SPOP {p}set")
    run(server, f"MULTI; HSET {p}h a 1 b 2; ZADD {p}z 1.5 a inf b; PFADD {p}p a; EXEC; SORT {p}set STORE {p}sorted")
    run(server, f"XADD {p}x * a 1; XADD {p}x MAXLEN ~ 9 * a 2; XGROUP CREATE {p}x g 0; EXPIRE {p}x 9999")
    run(server, f"XREADGROUP GROUP g c COUNT 1 STREAMS {p}x >; XGROUP CREATE {p}empty g $ MKSTREAM")
    run(server, f"COPY {p}l {p}l DB 2; MOVE {p}f 3; SWAPDB 2 4; SELECT 5; SET {p}gone 1; FLUSHDB; SELECT 0")
    server("RESTORE", f"{p}restored", 9_999_000, server("DUMP", f"{p}h"))
    server("EVAL", "redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[1])", 1, f"{p}script")
    server("ZADD", f"{p}large", *(word for number in range(6000) for word in (number / 3, f"{number**9:060x}")))
    server("FUNCTION", "LOAD", "REPLACE", LIBRARY)


@each_program
@pytest.mark.parametrize("preamble", ["yes", "no"])
def test_an_append_only_log_is_imported_exactly(sources: Sources, new: Connection, program: str, preamble: str) -> None:
    old = sources.server(*AOF, "--aof-use-rdb-preamble", preamble, program=program)
    fill(old, "base")
    run(old, "SET renewed 1 PX 1500; RPUSH expired a; PEXPIRE expired 1500")
    if program != "redis":
        run(old, "HSET fields a 1 b 2 c 3; HPEXPIRE fields 1500 FIELDS 2 a b; HSETEX lapsed PX 1500 FIELDS 1 a 1")
    rewrite(old)
    run(old, "INCR renewed; PERSIST renewed; RPUSH expired b; ZPOPMIN baselarge; RENAME basel moved")
    if program != "redis":
        run(old, "HINCRBY fields a 1; HPERSIST fields FIELDS 1 a")
    fill(old, "incr")
    log = directory_of(old) / "appendonlydir"
    copy = log.with_name("copy")  # taken before the source logs the deletion of the expired keys
    copy.mkdir()
    for file in log.iterdir():
        (copy / file.name).write_bytes(file.read_bytes())
    time.sleep(1.5)
    cli("import", copy if preamble == "yes" else copy / "appendonly.aof.manifest", "--url", new.url)
    assert_same(old, new)
    assert new("FCALL", "one", 0) == 1
    assert new("XPENDING", "incrx", "g", "-", "+", 1)[0][2] < 3_600_000  # the delivery time is kept


@each_program
def test_a_single_file_with_a_preamble_and_a_truncated_tail(sources: Sources, new: Connection, program: str) -> None:
    old = sources.server(*AOF, program=program)
    run(old, "SET a 1")
    rewrite(old)
    run(old, "SET flushed 1; FLUSHALL; SET a 2; MULTI; INCR a; INCR b; EXEC")
    log = directory_of(old) / "appendonlydir"
    base, incremental = next(log.glob("*.base.rdb")), next(log.glob("*.incr.aof"))
    run(new, "SET unrelated 1")
    data = base.read_bytes() + incremental.read_bytes()[:-3]
    assert "incomplete command or transaction" in cli(
        "import", "-", "--url", new.url, "--allow-incomplete", stdin=gzip.compress(data)
    )
    assert new("MGET", "a", "b", "flushed", "unrelated") == [b"2", None, None, b"1"]


def test_a_corrupt_or_partial_log_is_reported(sources: Sources, new: Connection) -> None:
    old = sources.server(*AOF, "--aof-use-rdb-preamble", "no")
    run(old, "SET a 1")
    rewrite(old)
    run(old, "SET b 1; SET c 1")
    log = directory_of(old) / "appendonlydir"
    base, incremental = next(log.glob("*.base.aof")), next(log.glob("*.incr.aof"))
    for file, change, message in (
        (incremental, lambda data: data.replace(b"$1\r\nc", b"$1\r\ncc"), "is corrupt at byte"),
        (incremental, lambda data: data + b"*2\r\n$4\r\nLPOP\r\n$1\r\na\r\n", "WRONGTYPE"),
        (base, lambda data: data[:-2], "not the last file"),
    ):
        intact = file.read_bytes()
        file.write_bytes(change(intact))
        assert message in cli("import", log, "--url", new.url, status=1)
        file.write_bytes(intact)
    assert new("DBSIZE") == 0
    assert "only one part" in cli("import", incremental, "--url", new.url, status=1)


@each_program
def test_the_output_of_redis_cli_and_gzip(sources: Sources, new: Connection, program: str, tmp_path: Path) -> None:
    old = sources.server(program=program)
    fill(old, "")
    command = [PROGRAMS[program].replace("-server", "-cli"), "-p", str(old.port), "--rdb", "-"]
    data = subprocess.run(command, capture_output=True, check=True, timeout=WAIT_S).stdout
    if program == "redis":
        assert "gzip file is corrupt" in cli("import", "--url", new.url, stdin=gzip.compress(data)[:-9], status=1)
        assert "unexpected data" in cli("import", "--url", new.url, stdin=data + b"x", status=1)
    (tmp_path / "backup").write_bytes(gzip.compress(data))
    cli("import", tmp_path / "backup", "--url", f"valkey://{new.url}")
    assert_same(old, new)


@pytest.mark.parametrize("name", ["dump.rdb", "appendonlydir"])
def test_unsupported_keys_are_reported_before_any_write(sources: Sources, new: Connection, name: str) -> None:
    old = sources.server(*AOF, "--databases", 32, program="redis-8")
    run(old, "SET a 1; VADD vectors VALUES 2 1 2 e; ARSET array 5 a-long-string 12 1.5 ab; ARINSERT array x")
    run(old, "VADD deleted VALUES 2 1 2 e; SELECT 20; SET far 1; SELECT 0")
    rewrite(old)
    run(old, "DEL deleted; SET b 1; RENAME vectors b; ARSET later 0 x; SET c 1; MOVE c 21; SET z 1; SAVE")
    output = cli("import", directory_of(old) / name, "--url", new.url, status=1)
    for expected in ("1 key of module type vectorset (for example 'b')", "of type array", "database 20", "'later'"):
        assert expected in output
    assert "deleted" not in output
    assert new("DBSIZE") == 0
    assert "2 keys copied" in cli("import", directory_of(old) / name, "--url", new.url, "--skip-unsupported")
    assert sorted(new("KEYS", "*")) == [b"a", b"z"]


def test_a_url_selects_one_database(sources: Sources, new: Connection) -> None:
    old = sources.server()
    run(old, "SET zero 1; SET in 1; SELECT 3; SET flushed 1; SET out 1")
    source = f"valkey://{old.url}/3"
    assert "keep their database" in cli("import", source, "--url", f"redis://{new.url}/4", status=2)
    run(new, "SET unrelated 1")
    importer = sources.importer(source, f"redis://{new.url}/3").following()
    run(old, "FLUSHALL; SET out 1; INCR n; MOVE out 1; SELECT 0; SET zero 2; SET in 2; MOVE in 3; SWAPDB 0 1")
    importer.finish()
    assert new("KEYS", "*") == [b"unrelated"]
    run(new, "SELECT 3")
    assert sorted(new("KEYS", "*")) == [b"in", b"n"]
    assert cli("compare", source, "--url", new.url) == "no difference\n"


@each_program
def test_a_server_without_psync_is_scanned(sources: Sources, new: Connection, program: str) -> None:
    old = sources.server(*(NO_PSYNC if program == "redis" else ()), program=program)
    fill(old, "")
    if program != "redis":
        run(old, "HSETEX hash EX 9999 FIELDS 1 a 1; ACL SETUSER default -psync")
    assert "add --once" in cli("import", old.url, "--url", new.url, status=1)
    output = cli("import", old.url, "--url", new.url, "--once")
    assert ("`redis-version 8." in output) == old.info("server")["redis_version"].startswith("8.")
    assert_same(old, new)
    assert new("FCALL", "one", 0) == 1
    assert new("PEXPIRETIME", "s") == old("PEXPIRETIME", "s")


def test_a_cluster_without_psync_is_scanned(sources: Sources, new: Connection) -> None:
    masters = sources.cluster(2)
    for master, key in zip(masters, "ba", strict=True):
        run(master, f"SET {key} 1; ACL SETUSER default -replconf")
    assert "2 keys copied" in cli("import", masters[0].url, "--url", new.url, "--once")


def test_existing_keys_are_kept_when_a_cluster_is_imported(sources: Sources, new: Connection) -> None:
    masters = sources.cluster(2)
    for master, key in zip(masters, "ba", strict=True):
        run(master, f"SET {key} source")
    run(new, "SET a own")
    output = cli("import", masters[0].url, "--url", new.url, "--once", "--keep-existing")
    assert (output, new("MGET", "a", "b")) == ("1 key copied, 1 existing key kept\n", [b"own", b"source"])


def test_a_skipped_key_with_an_oversized_name_can_be_compared_and_deleted(sources: Sources, new: Connection) -> None:
    old, name = sources.server(), "k" * 70_000
    run(old, f"SET {name} 1")
    importer = sources.importer(old.url, new.url, "--skip-unsupported").following()
    assert [reason for *_, reason in differences([old], new, lambda *_: None)] == ["only at the source"]
    run(old, f"DEL {name}; SET a 1")
    importer.finish()
    assert_same(old, new)


def test_a_backup_can_include_users(sources: Sources, tmp_path: Path) -> None:
    with embedded_server(requirepass="old") as old, embedded_server() as new:
        old.client().execute_command("ACL SETUSER app on >secret ~app:* &news +@read +backup (~log:* +rpush)")
        old.client().set("a", 1)
        plain, full = tmp_path / "plain.rdb", tmp_path / "full.rdb"
        assert "does not include ACL users" in cli("export", plain, "--url", old.url)
        assert "ACL" not in cli("export", full, "--url", old.url, "--users")
        assert full.stat().st_mode & 0o077 == 0
        assert "has no ACL users" in cli("import", plain, "--url", new.url, "--users", status=1)
        assert "were not restored" in cli("import", full, "--url", new.url)
        assert "2 users restored" in cli("import", full, "--url", new.url, "--users", "--keep-existing")
        url = f"redis://:old@127.0.0.1:{new.port}"
        assert "0 users restored" in cli("import", full, "--url", url, "--users", "--keep-existing")
        assert "2 users restored" in cli("import", full, "--url", url, "--users", "--replace")
        assert new.client(password="old").acl_list() == old.client().acl_list()
    for program in PROGRAMS:  # they ignore the users
        loaded = sources.server("--dir", tmp_path, "--dbfilename", full.name, program=program)
        assert wait_until(lambda each=loaded: each("GET", "a"), "the loaded file", WAIT_S) == b"1"


def test_restoring_users_does_not_remove_the_password_of_the_target(tmp_path: Path) -> None:
    with embedded_server() as old, embedded_server(requirepass="new") as new:
        old.client().execute_command("ACL SETUSER saver on >pw %R~* +backup +info +cluster|nodes +acl|list")
        cli("export", tmp_path / "backup.rdb", "--url", f"redis://saver:pw@127.0.0.1:{old.port}", "--users")
        output = cli("import", tmp_path / "backup.rdb", "--url", new.url, "--users")
        assert "2 users restored" in output
        assert new.client().acl_users() == ["default", "saver"]
        assert "nopass" not in new.client().acl_getuser("default")["flags"]
        anonymous = f"127.0.0.1:{new.port}"
        assert "set RESPKVCLI_AUTH" in cli("import", tmp_path / "backup.rdb", "--url", anonymous, status=1)
        for verb in ("import", "compare"):
            assert "set RESPKVCLI_SOURCE_AUTH" in cli(verb, anonymous, "--url", old.url, status=1)


def test_databases_are_imported_one_by_one_and_compared(sources: Sources) -> None:
    old = sources.server("--databases", "32")
    library = "#!lua name=lib\nredis.register_function('f', function() return %d end)"
    old("FUNCTION", "LOAD", library % 1)
    run(old, "SELECT 3; SET a 1; SELECT 5; SET b 2; SELECT 20; SET c 3")
    source = f"redis://127.0.0.1:{old.port}"
    with embedded_server() as new:
        for database in ("/3", "?db=5"):
            assert "1 key copied" in cli("import", source + database, "--url", new.url, "--once")
        assert new.client().fcall("f", 0) == 1
        output = cli("compare", source, "--url", new.url, status=1)
        assert "c (database 20): only at the source" in output
        assert "1 key differs" in output
        old("FUNCTION", "LOAD", "REPLACE", library % 2)
        assert "already exists" in cli("import", f"{source}/7", "--url", new.url, "--once", status=1)


def test_an_import_fails_if_the_target_evicts_keys(sources: Sources) -> None:
    old = sources.server()
    for number in range(3000):
        old("SET", f"key{number}", os.urandom(5000))
    with embedded_server(max_data_bytes="100kb", maxmemory_policy="allkeys-lru") as new:
        output = cli("import", f"127.0.0.1:{old.port}", "--url", new.url, "--once", status=1)
        assert "the copy is incomplete, because the target has evicted" in output


def test_files_of_redis_in_a_new_data_directory_are_refused(sources: Sources) -> None:
    old = sources.server(*AOF)
    run(old, "SET a 1; SAVE")
    directory = directory_of(old)
    with pytest.raises(ServerError, match=r"holds Redis's data \(appendonlydir, dump.rdb\)"):
        embedded_server(directory)
