"""Tests `respkv import`, `export` and `compare` with a real redis-server. All data must transfer without loss."""

from __future__ import annotations

import os
import random
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

import respkv
from respkv.admin.transfer.target.indexes import declarations_at
from respkv.cli.transfer import target_address
from tests.compat.import_sources import WAIT_S
from tests.support.cluster import ROOT, free_ports, running_redis, wait_until
from tests.support.running import embedded_server

LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    with embedded_server() as server:
        yield server


@pytest.fixture
def ours(server: respkv.Server) -> Iterator[redis.Redis]:
    with server.client() as client:
        client.flushall()
        client.function_flush()
        yield client


@pytest.fixture
def theirs(redis_port: int) -> Iterator[redis.Redis]:
    with redis.Redis(port=redis_port) as client:
        client.flushall()
        client.function_flush()
        yield client
        client.flushall()
        client.function_flush()


def respkv_command(*words: object) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "respkv", *map(str, words)]
    return subprocess.Popen(command, cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None
    output = ""
    while text not in output:
        line = process.stdout.readline()
        assert line, f"the command exited without printing {text!r}:\n{output}"
        output += line


def run(*words: object, status: int = 0) -> str:
    process = respkv_command(*words)
    output, _ = process.communicate(timeout=WAIT_S)
    assert process.returncode == status, output
    return output


def fill(client: redis.Redis) -> None:
    """Writes a small and a large key of each type in two databases."""
    client.set("string", "x" * 1000)
    client.set("number", 12)
    client.set("expires", "1", ex=1000)
    for count in (3, 3000):
        names = [f"member {number}" for number in range(count)]
        client.rpush(f"list {count}", *names)
        client.sadd(f"set {count}", *names)
        client.sadd(f"numbers {count}", *range(count))
        client.hset(f"hash {count}", mapping=dict.fromkeys(names, "value"))
        client.zadd(f"zset {count}", {name: place / 3 for place, name in enumerate(names)})
        pipeline = client.pipeline(transaction=False)
        for number in range(count):
            pipeline.xadd(f"stream {count}", {"number": number}, id=f"{number + 1}-0")
        pipeline.execute()
    client.xgroup_create("stream 3", "group", 0)
    client.xreadgroup("group", "consumer", {"stream 3": ">"}, count=2)
    client.function_load(LIBRARY)
    pipeline = client.pipeline()
    pipeline.select(3)
    pipeline.set("elsewhere", "1")
    pipeline.select(0)
    pipeline.execute()


def test_an_rdb_file_round_trips_through_import_and_export(
    server: respkv.Server, ours: redis.Redis, theirs: redis.Redis, redis_port: int, tmp_path: Path
) -> None:
    fill(theirs)
    theirs.save()
    dump = Path(theirs.config_get("dir")["dir"], theirs.config_get("dbfilename")["dbfilename"])
    assert "16 keys copied" in run("import", dump, "--url", server.url)
    assert ours.fcall("one", 0) == 1
    assert run("compare", f"redis://127.0.0.1:{redis_port}", "--url", server.url) == "no difference\n"
    assert "--replace overwrites" in run("import", dump, "--url", server.url, status=1)
    assert "16 keys copied" in run("import", f"localhost:{redis_port}", "--once", "--replace", "--url", server.url)
    assert "16 keys copied" in run("import", dump, "--url", server.url, "--replace")

    ours.set("string", "changed")
    assert "1 key differs\n" in run("compare", f"127.0.0.1:{redis_port}", "--url", server.url, status=1)
    ours.delete("number")
    ours.set("new", "1")
    assert sorted(run("compare", f"redis://127.0.0.1:{redis_port}", "--url", server.url, status=1).splitlines()) == [
        "3 keys differ",
        "new (database 0): only at the target",
        "number (database 0): only at the source",
        "string (database 0): different value",
    ]

    assert "16 keys written" in run("export", tmp_path / "export.rdb", "--url", server.url)
    with running_redis(tmp_path, "--dbfilename", "export.rdb") as port:
        assert redis.Redis(port=port).fcall("one", 0) == 1
        assert run("compare", f"redis://127.0.0.1:{port}", "--url", server.url) == "no difference\n"


def test_search_indexes_round_trip_in_a_file_that_redis_loads(
    server: respkv.Server, ours: redis.Redis, tmp_path: Path
) -> None:
    file = tmp_path / "export.rdb"
    ours.hset("doc:1", "tag", "a")
    ours.execute_command("FT.CREATE index PREFIX 1 doc: STOPWORDS 0 SCHEMA tag TAG text TEXT WEIGHT 0.5")
    ours.execute_command("FT.ALIASADD alias index")
    declared = declarations_at(target_address(server.url, None))
    run("export", file, "--url", server.url)
    with running_redis(tmp_path, "--dbfilename", file.name) as port:
        assert redis.Redis(port=port).keys() == [b"doc:1"]

    def imported(*words: object, status: int = 0) -> str:
        ours.delete("doc:1")
        return run("import", *words, "--url", server.url, status=status)

    assert "kept" not in imported(file)  # an identical index is no conflict
    ours.flushall()
    ours.execute_command("FT.CREATE index SCHEMA other TAG")
    assert "--replace overwrites existing search indexes" in imported(file, status=1)
    assert "1 existing search index name kept" in imported(file, "--keep-existing")
    imported(file, "--replace")
    assert declarations_at(target_address(server.url, None)) == declared
    with embedded_server() as other:
        run("import", server.url, "--once", "--url", other.url)
        assert declarations_at(target_address(other.url, None)) == declared
    assert [command[1] for command in declared] == [b"index", b"alias"]


def test_import_and_export_work_through_pipes(server: respkv.Server, ours: redis.Redis) -> None:
    fill(ours)
    command = [sys.executable, "-m", "respkv"]
    done = subprocess.run([*command, "export", "--url", server.url], cwd=ROOT, capture_output=True, check=True)
    assert done.stderr.endswith(b"--users includes them\n16 keys written\n")
    with embedded_server() as other:
        for data, status in ((done.stdout[:-100], 1), (done.stdout, 0)):
            copying = subprocess.run([*command, "import", "--url", other.url], cwd=ROOT, input=data, check=False)
            assert copying.returncode == status
            assert other.client().dbsize() == (0 if status else 15)
        assert run("compare", server.url, "--url", other.url) == "no difference\n"


def fill_large(client: redis.Redis, last: str) -> None:
    """Writes values of more than a megabyte whose last item is `last`."""
    names = [f"{number:060}" for number in range(25_000)] + [last]
    client.set("string", "x" * 3_000_000 + last)
    client.rpush("list", *names)
    client.sadd("set", *names)
    client.hset("hash", mapping=dict.fromkeys(names, "value"))
    client.hset("other hash", mapping=dict.fromkeys(names[:-1], "value") | {"field": last})
    client.zadd("zset", {name: place / 3 for place, name in enumerate(names)})
    pipeline = client.pipeline()
    for number, name in enumerate(names):
        pipeline.xadd("stream", {"name": name}, id=f"{number + 1}-0")
    pipeline.xgroup_create("stream", "group", 0).xreadgroup("group", "consumer", {"stream": ">"}, count=2)
    pipeline.execute()


@pytest.mark.campaign
def test_large_values_are_compared_in_chunks(
    server: respkv.Server, ours: redis.Redis, theirs: redis.Redis, redis_port: int
) -> None:
    source = f"redis://127.0.0.1:{redis_port}"
    fill_large(theirs, "last")
    fill_large(ours, "last")
    theirs.config_resetstat()
    assert run("compare", source, "--url", server.url) == "no difference\n"
    assert "cmdstat_dump" not in theirs.info("commandstats")

    ours.xack("stream", "group", "1-0")
    assert run("compare", source, "--url", server.url, status=1).splitlines() == [
        "stream (database 0): different value",
        "1 key differs",
    ]
    ours.flushall()
    fill_large(ours, "LAST")
    differing = run("compare", source, "--url", server.url, status=1).splitlines()
    names = ("string", "list", "set", "hash", "other hash", "zset", "stream")
    assert sorted(differing[:-1]) == sorted(f"{name} (database 0): different value" for name in names)


def test_writes_during_the_import_are_replicated(
    server: respkv.Server, ours: redis.Redis, theirs: redis.Redis, redis_port: int
) -> None:
    fill(theirs)
    is_over = threading.Event()
    written = 0

    def write() -> None:
        nonlocal written
        with redis.Redis(port=redis_port) as client, redis.Redis(port=redis_port, db=2) as other:
            while not is_over.is_set():
                written += 1
                client.pipeline().incr("counter").rpush("log", written).execute()
                other.set(f"key {written % 100}", written, ex=1000)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        process = respkv_command("import", f"redis://127.0.0.1:{redis_port}", "--url", server.url)
        wait_until(lambda: int(ours.get("counter") or 0) > 500, "later writes are replicated")
        theirs.client_kill_filter(_type="replica")  # breaks the link; the import resumes at its offset
        seen = int(ours.get("counter") or 0)
        wait_until(lambda: int(ours.get("counter") or 0) > seen + 500, "writes after the link broke are replicated")
    finally:
        is_over.set()
        writer.join()
    wait_until(lambda: int(ours.get("counter") or 0) == written, "the last write")
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=WAIT_S)
    assert process.returncode == 0, output
    assert "clients can now switch to the new server" in output
    assert ours.llen("log") == written
    assert run("compare", f"redis://127.0.0.1:{redis_port}", "--url", server.url) == "no difference\n"


def test_a_redis_cluster_is_imported(server: respkv.Server, ours: redis.Redis, tmp_path: Path) -> None:
    delay = "--repl-diskless-sync-delay", "2"  # meanwhile the source sends empty lines as keepalives
    with running_redis(tmp_path, "--cluster-enabled", "yes", "--cluster-port", str(free_ports(1)), *delay) as port:
        client = redis.Redis(port=port)
        client.execute_command("CLUSTER ADDSLOTSRANGE 0 16383")
        wait_until(lambda: client.set("a", "1"), "the cluster's slots")
        assert "1 key copied" in run("import", f"redis://127.0.0.1:{port}", "--url", server.url, "--once")
    assert ours.get("a") == b"1"


def test_a_file_that_is_not_rdb_is_rejected(server: respkv.Server, theirs: redis.Redis, tmp_path: Path) -> None:
    theirs.set("a", "x" * 100)
    theirs.save()
    data = Path(theirs.config_get("dir")["dir"], theirs.config_get("dbfilename")["dbfilename"]).read_bytes()
    for content, reason in (
        (b"", "the file is empty"),
        (b"something else", "not an RDB file"),
        (data[:-20], "corrupt or truncated"),
        (data.replace(b"xxx", b"xxy", 1), "corrupt or truncated"),
    ):
        (tmp_path / "file").write_bytes(content)
        if content != data:
            assert reason in run("import", tmp_path / "file", "--url", server.url, status=1)
    assert "No such file" in run("import", tmp_path / "absent", "--url", server.url, status=1)


def test_a_database_that_the_target_lacks_is_an_error(server: respkv.Server, ours: redis.Redis, tmp_path: Path) -> None:
    with running_redis(tmp_path, "--databases", "32") as port:
        redis.Redis(port=port, db=20).set("a", "1")
        assert "out of range" in run("import", f"redis://127.0.0.1:{port}", "--url", server.url, "--once", status=1)
    assert ours.dbsize() == 0


def test_all_masters_of_a_cluster_are_compared(server: respkv.Server, ours: redis.Redis, tmp_path: Path) -> None:
    with ExitStack() as running:
        masters, buses = [], [free_ports(1), free_ports(1)]
        for number, bus in enumerate(buses):
            (directory := tmp_path / str(number)).mkdir()
            options = "--cluster-enabled", "yes", "--cluster-port", str(bus)
            masters.append(redis.Redis(port=running.enter_context(running_redis(directory, *options))))
        ports = [master.connection_pool.connection_kwargs["port"] for master in masters]
        masters[0].execute_command("CLUSTER ADDSLOTSRANGE 0 8191")
        masters[1].execute_command("CLUSTER ADDSLOTSRANGE 8192 16383")
        masters[0].execute_command("CLUSTER MEET", "127.0.0.1", ports[1], buses[1])
        for master in masters:
            wait_until(lambda master=master: master.cluster("INFO")["cluster_state"] == "ok", "a cluster")
        client = redis.RedisCluster(host="127.0.0.1", port=ports[0])
        for number in range(100):
            client.set(f"key {number}", number)
        source = f"redis://127.0.0.1:{ports[0]}"
        process = respkv_command("import", source, "--url", server.url)
        assert process.stdout is not None
        assert process.stdout.readline() == "100 keys copied\n"
        assert run("compare", source, "--url", server.url) == "no difference\n"
        ours.delete(*(f"key {number}" for number in range(10)))
        assert "10 keys differ" in run("compare", source, "--url", server.url, status=1)

        masters[1].flushall()  # flushes only this master's keys
        output, _ = process.communicate(timeout=WAIT_S)
        assert "start again" in output
        assert process.returncode == 1
        assert ours.dbsize() == 90


def test_an_import_reports_that_it_lost_its_source(server: respkv.Server, ours: redis.Redis, tmp_path: Path) -> None:
    with running_redis(tmp_path) as port:
        redis.Redis(port=port).set("a", "1")
        process = respkv_command("import", f"redis://127.0.0.1:{port}", "--url", server.url)
        wait_until(lambda: ours.get("a") == b"1", "the copy")
        read_until(process, "nothing is missing")
    read_until(process, "cannot connect to")
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=WAIT_S)
    assert "cannot connect to" in output
    assert process.returncode == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_ctrl_c_loses_no_write(
    server: respkv.Server, ours: redis.Redis, theirs: redis.Redis, redis_port: int, seed: int
) -> None:
    """The signal may arrive at any point in a stream of writes."""
    process = respkv_command("import", f"redis://127.0.0.1:{redis_port}", "--url", server.url)
    read_until(process, "following")
    pipeline = theirs.pipeline(transaction=False)
    for number in range(20_000):
        pipeline.rpush("log", number)
    pipeline.execute()
    wait_until(lambda: ours.llen("log") > seed * 3000, "some writes")
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=WAIT_S)
    assert process.returncode == 0, output
    assert ours.llen("log") == 20_000


def test_no_space_for_temporary_files_ends_with_an_error(
    server: respkv.Server, ours: redis.Redis, theirs: redis.Redis, redis_port: int, tmp_path: Path
) -> None:
    source = f"redis://127.0.0.1:{redis_port}"
    process = respkv_command("import", source, "--url", server.url)
    read_until(process, "following")
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (100_000, 100_000))
    theirs.set("a", random.Random(0).randbytes(200_000))
    output, _ = process.communicate(timeout=WAIT_S)
    assert f"{tempfile.gettempdir()}: File too large" in output
    assert process.returncode == 1

    ours.set("b", random.Random(0).randbytes(200_000))
    for words in (("import", source, "--once"), ("export", tmp_path / "file")):
        command = ["prlimit", "--fsize=100000", sys.executable, "-m", "respkv", *map(str, words), "--url", server.url]
        found = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, timeout=WAIT_S, check=False)
        assert found.stderr == f"respkv: {tempfile.gettempdir()}: File too large\n"
        assert found.returncode == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sample(1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_export_leaves_no_files(tmp_path: Path, number: signal.Signals) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"127.0.0.1:{silent.getsockname()[1]}"
        process = subprocess.Popen(
            [sys.executable, "-m", "respkv", "export", str(tmp_path / "file"), "--url", url],
            cwd=ROOT, env=os.environ | {"TMPDIR": str(tmp_path)},
        )  # fmt: skip
        silent.settimeout(WAIT_S)
        with silent.accept()[0]:
            assert (tmp_path / "file.part").exists()
            process.send_signal(number)
            assert process.wait(WAIT_S) == 128 + number
    assert list(tmp_path.iterdir()) == []
