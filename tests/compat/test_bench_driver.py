"""Tests the benchmark's load generator against stub servers, and runs the benchmark briefly. Needs a C compiler."""

from __future__ import annotations

import json
import shutil
import socketserver
import struct
import subprocess
import threading
from pathlib import Path
from unittest.mock import patch

import hiredis
import pytest

from tests.bench import background, cold, documents, etcd, failover, heavy_table, peers, redis_benchmark, steps
from tests.bench.applications import ApplicationBench, choose_cpu_rows, choose_rows, choose_workloads
from tests.bench.backup import WORKLOADS, BackupBench
from tests.bench.cli.cost import measure_heavy_work, measure_requests
from tests.bench.cli.data import measure_cold
from tests.bench.cli.operations import compare_failovers, measure_scaling
from tests.bench.cli.throughput import applications, compare_default_tests, compare_replicated
from tests.bench.driver import Driver, DriverError, Load, Sample, find_driver
from tests.bench.processes import PeerError
from tests.bench.runs import Bench
from tests.bench.standby import WORKLOADS as STANDBY_WORKLOADS
from tests.bench.standby import StandbyBench
from tests.support.cluster import ROOT, wait_until
from tests.support.page_cache import eviction_problem

pytestmark = pytest.mark.campaign


class Listener(socketserver.ThreadingTCPServer):
    """A stub server that records every command and replies with `answer`."""

    daemon_threads = True

    def __init__(self, answer: bytes) -> None:
        super().__init__(("127.0.0.1", 0), Conversation)
        self.answer = answer
        self.commands: list[list[str]] = []


class Conversation(socketserver.BaseRequestHandler):
    server: Listener

    def handle(self) -> None:
        reader = hiredis.Reader(encoding="utf-8")
        while data := self.request.recv(1 << 16):
            reader.feed(data)
            while (command := reader.gets()) is not False:
                self.server.commands.append(command)
                self.request.sendall(b":1\r\n" if command[0] == "WAIT" else self.server.answer)


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Driver:
    try:
        found = find_driver(tmp_path_factory.mktemp("driver"))
    except DriverError as error:
        pytest.skip(str(error))
    if found.name != "load.c":
        pytest.skip("needs a C compiler")
    return found


def send(driver: Driver, answer: bytes, load: Load) -> tuple[Sample, list[list[str]]]:
    with Listener(answer) as listener:
        threading.Thread(target=listener.serve_forever, args=[0.01], daemon=True).start()
        try:
            return driver.run(listener.server_address[1], load), listener.commands
        finally:
            listener.shutdown()


def test_unique_values_differ_in_every_command(driver: Driver) -> None:
    _, commands = send(driver, b"+OK\r\n", Load("SET %n %u", pipeline=5, connections=2, requests=20, seconds=0))
    assert {len(value) for _, _, value in commands} == {64}
    assert len({value[at : at + 8] for _, _, value in commands for at in range(0, 64, 8)}) == 20 * 8


def test_placeholders_expand_to_keys_and_values(driver: Driver) -> None:
    load = Load("X {%n}:a %n%v 'two words' 5%", 2, connections=1, first=7, value_bytes=3, seconds=0, requests=2)
    _, commands = send(driver, b"+OK\r\n", load)
    value = commands[0][2][-3:]
    assert commands == [
        ["X", "{key:000000000007}:a", "key:000000000008" + value, "two words", "5%"],
        ["X", "{key:000000000009}:a", "key:000000000010" + value, "two words", "5%"],
    ]
    assert value.isalpha()


def test_random_keys_stay_within_the_keyspace(driver: Driver) -> None:
    _, commands = send(driver, b"$1\r\nx\r\n", Load("GET %k", 10, connections=2, keyspace=3, seconds=0, requests=100))
    assert {key for _, key in commands} == {f"key:{number:012d}" for number in range(3)}


@pytest.mark.parametrize(
    ("answer", "figure"),
    [
        (b"$-1\r\n", "misses"),
        (b":0\r\n", "misses"),
        (b"*2\r\n$1\r\nx\r\n$-1\r\n", "misses"),
        (b"*0\r\n", "misses"),
        (b"-ERR no\r\n", "errors"),
    ],
)
def test_misses_and_errors_are_counted(driver: Driver, answer: bytes, figure: str) -> None:
    load = Load("GET %k", 5, connections=1, seconds=0, requests=20, wait_replicas=1)
    found, commands = send(driver, answer, load)
    assert getattr(found, figure) == found.commands == 20
    assert len(found.problems()) == 1
    assert commands[5] == ["WAIT", "1", "1000"]


def test_each_step_of_an_operation_is_followed_by_its_own_waitaof(driver: Driver) -> None:
    load = Load("A %c %r ; B %c %x41", 1, 2, keyspace=1, seconds=0, requests=2, wait_replicas=1, wait_aof=True)
    found, commands = send(driver, b"+OK\r\n", load)
    assert found.commands == 2
    assert commands.count(["WAITAOF", "1", "1", "5000"]) == 4
    for key in ("key:000000000000", "key:000000000001"):
        assert [command for command in commands if key in command] == [["A", key, "000000000000"], ["B", key, "A"]]


def test_each_connection_sends_the_setup_commands_first_and_an_error_reply_is_fatal(driver: Driver) -> None:
    load = Load("X", 1, connections=2, seconds=0, requests=2, setup=("AUTH a b", "SELECT 1"))
    found, commands = send(driver, b"+OK\r\n", load)
    assert found.commands == 2
    assert commands == 2 * [["AUTH", "a", "b"], ["SELECT", "1"]] + 2 * [["X"]]
    with pytest.raises(DriverError, match="setup command failed: -WRONGPASS"):
        send(driver, b"-WRONGPASS\r\n", load)


def test_an_open_loop_load_keeps_to_its_rate_and_can_be_ended_early(driver: Driver) -> None:
    sample, commands = send(driver, b"+OK\r\n", Load("X", 1, connections=4, seconds=0, requests=50, rate=500))
    assert sample.commands == len(commands) == 50
    assert sample.elapsed_s >= 49 / 500
    with Listener(b"+OK\r\n") as listener:
        threading.Thread(target=listener.serve_forever, args=[0.01], daemon=True).start()
        with driver.running(listener.server_address[1], Load("X", 1, connections=4, seconds=3600, rate=500)) as samples:
            wait_until(lambda: listener.commands, "the load has begun")
        listener.shutdown()
    assert samples[0].commands == len(listener.commands)


# ---- gRPC ----

DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
END_STREAM = ACK = 1
ETCD_HEADER = b"\x0a\x02\x18\x07"


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


class GrpcStub(socketserver.TCPServer):
    """Records HTTP/2 frames, and answers each call with a PING and `response`, or with an error if that is None."""

    def __init__(self, response: bytes | None) -> None:
        super().__init__(("127.0.0.1", 0), GrpcHandler)
        self.response = response
        self.frames: list[tuple[int, int, bytes]] = []


class GrpcHandler(socketserver.StreamRequestHandler):
    server: GrpcStub

    def handle(self) -> None:
        self.rfile.read(len(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
        self.wfile.write(frame(SETTINGS, 0, 0))
        while header := self.rfile.read(9):
            kind, flags, stream = struct.unpack(">BBI", header[3:])
            self.server.frames.append((kind, flags, self.rfile.read(int.from_bytes(header[:3]))))
            if kind == DATA:
                reply = frame(PING, 0, 0, b"12345678")
                if (response := self.server.response) is not None:
                    reply += frame(DATA, 0, stream, struct.pack(">BI", 0, len(response)) + response)
                self.wfile.write(reply + frame(HEADERS, END_STREAM, stream))


@pytest.mark.parametrize(
    ("response", "misses", "errors"), [(ETCD_HEADER + b"\x20\x01", 0, 0), (ETCD_HEADER, 3, 0), (None, 0, 3)]
)
def test_etcd_calls_are_encoded_and_their_misses_and_errors_counted(
    driver: Driver, response: bytes | None, misses: int, errors: int
) -> None:
    load = Load(etcd.calls(64)["get"], 1, connections=1, keyspace=1, seconds=0, requests=3, etcd=True)
    with GrpcStub(response) as stub:
        server = threading.Thread(target=stub.handle_request, daemon=True)
        server.start()
        found = driver.run(stub.server_address[1], load)
        server.join()
    assert (found.commands, found.misses, found.errors) == (3, misses, errors)
    assert stub.frames.count((DATA, END_STREAM, b"\0\0\0\0\x12" + b"\x0a\x10key:000000000000")) == 3
    assert (SETTINGS, ACK, b"") in stub.frames
    assert (PING, ACK, b"12345678") in stub.frames


# ---- the application benchmark ----


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
def test_a_workload_is_measured_and_a_missing_library_is_reported(driver: Driver, tmp_path: Path) -> None:
    load = Load("", 1, keyspace=100, seconds=0, requests=200)
    bench = ApplicationBench(driver, load, tmp_path / "servers", lambda _: None, tools=tmp_path)
    get, rq = bench.compare(choose_workloads("get,rq", load.keyspace), rounds=2)
    if any("libssl-dev" in note for note in get.notes):
        pytest.skip("needs OpenSSL's headers")
    assert get.notes == []
    for peer in ("redis", "floor", "respkv-production", "redis-production"):
        assert len(get.ratios("respkv", peer, get.cells[0])) == 2
    assert rq.notes == [f"rq was not found; install it with: .ci/bench python3 {tmp_path}"]
    assert not rq.samples


@pytest.mark.parametrize("options", [{"directory": Path("/dev/shm")}, {"replica_directories": (Path("/dev/shm"),) * 2}])
def test_the_application_workloads_refuse_a_directory_in_memory(options: dict) -> None:
    with pytest.raises(SystemExit, match=r"^/dev/shm.* is in memory"):
        applications(only="get", keys=10, rounds=1, **options)


@pytest.mark.parametrize("system", ["respkv", "redis", "etcd"])
def test_each_of_three_nodes_can_have_its_own_volume(system: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    first, *others = (tmp_path_factory.mktemp("volume") for _ in range(3))
    (workload,) = choose_workloads("cluster-get", keys=10)
    (row,) = (row for row in choose_rows(workload, ROOT / "build/bench-tools", others) if row.name == system)
    try:
        with row.start(first):
            assert all(list(volume.glob("*/*")) for volume in others)
    except PeerError as error:
        if "install" not in str(error):
            raise
        pytest.skip(str(error))
    assert not any(list(volume.iterdir()) for volume in others)


def test_the_replica_directories_are_used(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    volumes = tuple(tmp_path_factory.mktemp("volume") for _ in range(2))
    created = [volume.stat().st_mtime_ns for volume in volumes]
    applications(replica_directories=volumes, only="cluster-get", keys=1000, rounds=1, json_file=tmp_path / "report")
    assert all(volume.stat().st_mtime_ns not in created for volume in volumes)


def test_cpu_time_is_measured_for_another_version_and_a_client_profile(driver: Driver, tmp_path: Path) -> None:
    load = Load("", 1, keyspace=100, seconds=0, requests=200)
    bench = ApplicationBench(driver, load, tmp_path / "servers", lambda _: None, tools=tmp_path)
    workloads = choose_workloads("hgetall", load.keyspace)
    (results,) = bench.compare(workloads, 1, choose_cpu_rows(workloads, "user-database", against=ROOT))
    assert results.notes == []
    for row in ("baseline", "user-database"):
        (sample,) = results.samples[row][workloads[0]].values()
        assert sample.server_cpu_us > 0
        assert sample.setup_cpu_s > 0


# ---- the backup benchmark ----


def test_the_backup_benchmark_measures_each_of_its_parts(driver: Driver, tmp_path: Path) -> None:
    load = Load("", 1, keyspace=100, seconds=0, requests=200)
    bench = BackupBench(Bench(driver, load, tmp_path / "servers", lambda _: None), nodes=1)
    cost, _, replay = bench.log_tables(rounds=1, workloads=WORKLOADS[-1:])
    assert "| `MSET`, two of three shards |" in cost
    assert "| `MSET`, two of three shards | 400 |" in replay  # the warm-up is archived too
    assert "| `--url` |" in bench.restore_table(keys=100)
    assert "| 10 |" in bench.memory_table(mib=10)
    assert bench.problems == set()


def test_the_standby_benchmark_measures_each_of_its_parts(driver: Driver, tmp_path: Path) -> None:
    load = Load("", 1, keyspace=100, seconds=0.2)
    bench = StandbyBench(Bench(driver, load, tmp_path / "servers", lambda _: None), nodes=1)
    tables = *bench.lag_tables(1, STANDBY_WORKLOADS[-1:]), bench.copy_table(keys=100, entries=5000)
    assert all("| respkv |" in table and "| Redis |" in table for table in tables)
    assert bench.problems == set()


# ---- the benchmarks of cold data and background jobs ----


@pytest.mark.parametrize("system", cold.SYSTEMS)
def test_the_cold_benchmark_fills_every_row(system: str, driver: Driver, tmp_path: Path) -> None:
    if system == "kvrocks" and not shutil.which(system):
        pytest.skip("kvrocks is not in PATH")
    bench = cold.ColdBench(Bench(driver, Load("", 1), tmp_path, lambda _: None), cold.Sizes(250, 150, 60, 20, 60))
    rows = [line for line in bench.table([system], cold.WORKLOADS, rounds=1).splitlines() if line.startswith("| `")]
    assert bench.problems == set()
    assert len(rows) == sum(map(len, cold.WORKLOADS.values()))
    assert all(row.endswith("|  |") == ("verify" in row and system not in cold.ENGINES) for row in rows)


def test_the_cold_report_has_each_round_and_the_commit(tmp_path: Path) -> None:
    path = tmp_path / "report"
    measure_cold(tmp_path, systems="bitcask", only="get", rounds=2, strings=250, hashes=150, lookups=60, json_file=path)
    report = json.loads(path.read_text())
    assert [run["per_s"] > 0 for run in report["samples"]["get"]["bitcask"]] == [True, True]
    assert (report["machine"]["commit"] != "unknown") == (ROOT / ".git").exists()


def test_a_directory_in_memory_cannot_be_evicted() -> None:
    assert "cannot be evicted" in eviction_problem(Path("/dev/shm"))


def test_the_background_benchmark_measures_every_job(driver: Driver, tmp_path: Path) -> None:
    base = Bench(driver, background.steady_writes(100), tmp_path / "servers", lambda _: None)
    bench = background.BackgroundBench(base, keys=200)
    table = bench.table("bitcask", background.JOBS, idle_s=0.5)
    assert bench.problems == set()
    assert all(f"| {title} |" in table for title in ("None", "Mass expiry", "`shard remove`", "Base copy"))


# ---- the benchmark of documents and search ----


@pytest.mark.parametrize(
    ("part", "lines"),
    {"json": 6, "tags": 2, "queries": 11, "small": 8, "vectors": 8, "rebuild": 2, "writes": 4}.items(),
)
def test_each_part_of_the_documents_benchmark_reports_its_figures(part: str, lines: int, tmp_path: Path) -> None:
    report = list(documents.PARTS[part](tmp_path, 0.002))
    assert len(report) == lines
    assert all("recall 1.000" in line for line in report if "KNN" in line)  # so small an index is scanned


# ---- the benchmark of the longest step ----


def test_every_case_of_the_steps_benchmark_succeeds(tmp_path: Path) -> None:
    results = steps.measure(tmp_path / "cluster", steps.choose(""), nodes=3, via=1, scale=0.001)
    errors = {result.name: result.error for result in results}
    assert errors == {name: "" for cases in steps.FAMILIES.values() for name in cases}
    assert [list(cases) for cases in steps.choose("srem")] == [["sadd", "srem"]]


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
@pytest.mark.parametrize("options", [{"profile": "production", "against": ROOT}, {"follower": True}])
def test_requests_are_compared_with_redis(options: dict, capsys: pytest.CaptureFixture[str]) -> None:
    assert measure_requests(only="hset", shards="1", clients=2, keys=2, rounds=2, turns=2, **options) == 0
    rows = [line.split("|")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    assert [row[0].strip() for row in rows[2:]] == ["hset", "hset-expire-1k", "Geometric mean", "Highest"]
    assert [float(cell) > 0 for cell in rows[-1][2:]] == [True] * (1 + ("against" in options))


@pytest.mark.skipif(not peers.REDIS_8.exists(), reason="needs Redis 8")
@pytest.mark.parametrize("name", heavy_table.CASES)
def test_heavy_work_is_compared_with_redis(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with patch.object(heavy_table, "CASES", {name: heavy_table.CASES[name]}):
        assert measure_heavy_work(scale=0.002) == 0
    assert [row[0] for row in printed_rows(capsys)] == [name, "Geometric mean", "Highest"]


# ---- forwarded requests ----


def printed_rows(capsys: pytest.CaptureFixture[str]) -> list[list[str]]:
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
def test_the_leader_and_a_follower_are_compared_with_replicated_redis(capsys: pytest.CaptureFixture[str]) -> None:
    assert compare_replicated(clients="2", profile="production", keys=100, rounds=1, seconds=0.1) == 0
    assert [row[2] for row in printed_rows(capsys)] == ["Redis", "respkv, leader", "respkv, follower"] * 6


@pytest.mark.skipif(not etcd.find_binary(peers.REPOSITORY / "build/bench-tools"), reason="needs etcd")
def test_etcd_runs_only_the_workloads_that_it_has(capsys: pytest.CaptureFixture[str]) -> None:
    assert compare_replicated(only="get,incr", clients="1", keys=100, rounds=1, seconds=0.1) == 0
    systems = ["Redis", "respkv, leader", "respkv, follower"]
    assert [row[2] for row in printed_rows(capsys)] == [*systems, "etcd, leader", "etcd, follower", *systems]


def test_a_write_of_every_system_crosses_the_delayed_links(capsys: pytest.CaptureFixture[str]) -> None:
    """The latencies are lower bounds, which a busy machine cannot break."""
    assert compare_replicated(only="set", clients="1", delay_ms=20, keys=100, rounds=1, seconds=0.5) == 0
    for _, _, system, _, _, latencies, _ in printed_rows(capsys):
        assert float(latencies.split(" / ")[0]) >= (80 if system == "etcd, follower" else 40), system


def test_the_pause_at_a_freeze_includes_the_time_to_suspect_the_leader(capsys: pytest.CaptureFixture[str]) -> None:
    assert compare_failovers(rounds=1) == 0
    _, (_, *pauses) = printed_rows(capsys)
    assert len(pauses) >= 2
    assert all(float(each.split(" / ")[0].replace(",", "")) > failover.SUSPECT_MS / 2 for each in pauses)


def test_nodes_and_processes_are_measured_in_both_views(capsys: pytest.CaptureFixture[str]) -> None:
    assert measure_scaling(layouts="3x2,p2", profile="production", clients=2, keys=100, requests=2400, rounds=1) == 0
    rows = printed_rows(capsys)
    assert [row[0] for row in rows] == ["Standalone"] * 4 + ["Cluster"] * 4
    assert all(len(row) == 4 and row[2].endswith("(1.00)") for row in rows)


# ---- redis-benchmark's default tests ----


@pytest.mark.skipif(shutil.which("redis-benchmark") is None, reason="needs redis-benchmark")
def test_redis_benchmark_gets_the_number_of_keys() -> None:
    with patch.object(redis_benchmark, "run_redis_benchmark", wraps=redis_benchmark.run_redis_benchmark) as run:
        assert compare_default_tests(only="set", pipelines="16", keys=500, rounds=1, requests=1600) == 0
    assert [call.args[3] for call in run.call_args_list] == [["-t", "SET", "-r", "500"]] * 2


@pytest.mark.skipif(not peers.REDIS_8.exists(), reason="needs Redis 8")
def test_the_listed_tests_are_the_defaults_of_redis_benchmark(tmp_path: Path) -> None:
    with peers.start_redis(tmp_path) as target:
        command = [redis_benchmark.find_program(), "-p", str(target.port), "-n", "1", "-c", "1", "--csv"]
        _, *lines = subprocess.check_output(command, text=True, timeout=60).splitlines()
    assert tuple(dict.fromkeys(line.split('"')[1].split()[0] for line in lines)) == redis_benchmark.TESTS


@pytest.mark.skipif(not peers.REDIS_8.exists(), reason="needs Redis 8")
def test_the_default_tests_are_compared_with_redis_in_their_usual_order(capsys: pytest.CaptureFixture[str]) -> None:
    assert compare_default_tests(only="lrange_100,set", rounds=2, requests=1600) == 0
    header, _, *rows = (line.split("|")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("|"))
    assert "-P 16" in header[4]
    assert [row[0].strip() for row in rows] == ["`SET`", "`LRANGE_100`", "**Geometric mean**"]
    assert all(" to " in row[3] and " to " in row[6] for row in rows)
