"""Runs the background jobs and the tools under the restrictions of the systemd units (`tests.support.systemd`)."""

from __future__ import annotations

import errno
import json
import random
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.constants.tunables import Tunables
from tests.support.certificates import Authority
from tests.support.cluster import (
    ROOT,
    START_S,
    STOP_S,
    NodeProcess,
    TestCluster,
    environment,
    free_ports,
    wait_until,
)
from tests.support.damage import Damage
from tests.support.machines import require
from tests.support.page_cache import evict, eviction_problem
from tests.support.running import stable_cluster
from tests.support.s3_mock import S3Mock
from tests.support.systemd import ARCHIVER, FOLLOWER, NODE, UNITS, Sandbox, parse_section

ENGINES = ["bitcask", "rocksdb"]
KEYS = 600
VALUE_BYTES = 4000
VECTORS = 1100  # fewer get no graph
TUNABLES = Tunables(
    index_save_bytes_min=0,
    index_save_every_s=0.1,
    data_sync_every_s=0.2,
    members_connected_s=0.2,
    change_query_timeout_s=START_S,
)
OPTIONS = {"SEGMENT_BYTES": "1mb", "JOURNAL_SEGMENT_BYTES": "1mb", "JOURNAL_KEEP_BYTES": "1mb", "READ_CACHE_BYTES": "0"}


@pytest.fixture
def sandbox(tmp_path: Path) -> Sandbox:
    return Sandbox(tmp_path)


def run_python(sandbox: Sandbox, code: str) -> subprocess.CompletedProcess[str]:
    command = [*sandbox.prefix(NODE, sandbox.directory / "state"), sys.executable, "-c", code]
    return subprocess.run(command, capture_output=True, text=True, env=environment({}), timeout=START_S)


# -- the units and the sandbox


@pytest.mark.parametrize("unit", UNITS)
def test_a_forbidden_call_does_not_kill(unit: str) -> None:
    assert parse_section((ROOT / "conf" / unit).read_text())["SystemCallErrorNumber"] == ["ENOSYS"]


def test_the_sandbox_fails_a_forbidden_call(sandbox: Sandbox) -> None:
    code = "import ctypes; ctypes.CDLL(None, use_errno=True).mincore(0, 0, 0); print(ctypes.get_errno())"
    done = run_python(sandbox, code)
    assert done.stdout == f"{errno.ENOSYS}\n", done.stderr


def test_the_sandbox_restricts_sockets_memory_files_and_privileges(sandbox: Sandbox) -> None:
    expected = {
        "socket.socket(socket.AF_INET)": "ok",
        "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)": "EAFNOSUPPORT",
        "mmap.mmap(-1, 1, prot=mmap.PROT_WRITE | mmap.PROT_EXEC)": "EPERM",
        f"open('{sandbox.directory}/state/file', 'w')": "ok",
        f"open('{sandbox.directory}/file', 'w')": "EROFS",
        "tempfile.TemporaryFile(dir='/tmp'), tempfile.TemporaryFile(dir='/var/tmp')": "ok",
        "open('/proc/self/statm'), open('/dev/null', 'w')": "ok",
        "open('/proc/meminfo')": "ENOENT",
        f"os.close(os.open('{sandbox.directory}/state/closed', os.O_CREAT, 0))": "ok",
        f"open('{sandbox.directory}/state/closed')": "EACCES",
    }
    code = f"""
import errno, mmap, os, socket, tempfile
for attempt in {list(expected)}:
    try:
        eval(attempt)
        print("ok")
    except OSError as error:
        print(errno.errorcode[error.errno])
"""
    done = run_python(sandbox, code)
    assert dict(zip(expected, done.stdout.split(), strict=False)) == expected, done.stderr


def test_a_large_vector_graph_is_saved_by_a_child_process(sandbox: Sandbox) -> None:
    code = """
import numpy, usearch.index
from respkv.search.index.vectors import image
image.IN_PROCESS_BYTES_MAX = 0
index = usearch.index.Index(ndim=4)
index.add(numpy.arange(50), numpy.random.rand(50, 4))
assert b"".join(image.write(index, lambda: None)) == index.save()
"""
    done = run_python(sandbox, code)
    assert done.returncode == 0, done.stderr


# -- background jobs and tools


class Site:
    """A cluster, its services and its tools, all in the sandbox. Nodes know each other by host name, and use TLS."""

    def __init__(self, sandbox: Sandbox, cluster: TestCluster, cleanup: ExitStack) -> None:
        self.sandbox = sandbox
        self.cluster = cluster
        self.first = cluster.nodes[0]
        self.state = sandbox.directory / "state"
        self.archive = str(self.state / "archive")
        self.variables: dict[str, str] = {}
        self.cleanup = cleanup
        for node in cluster.nodes:
            self.restrict(node)

    def restrict(self, node: NodeProcess) -> NodeProcess:
        node.prefix = self.sandbox.prefix(NODE, node.directory)
        node.arguments += ["--log-format", "json"]
        return node

    def start(self, unit: str, *words: str | Path, state: Path | None = None) -> tuple[subprocess.Popen[bytes], Path]:
        """Starts `respkv WORDS` under `unit`. Returns the process and the file that has its output."""
        command = [*self.sandbox.prefix(unit, state or self.state), sys.executable, "-m", "respkv", *words]
        output = self.sandbox.directory / f"{unit}.log"
        with output.open("wb") as file:
            variables = environment({}, TUNABLES) | self.variables
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=variables)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process, output

    def run(self, *words: str | Path, state: Path | None = None) -> str:
        """Runs a tool that must succeed, and returns its output."""
        process, output = self.start(NODE, *words, state=state)
        assert process.wait(START_S) == 0, output.read_text()
        return output.read_text()

    @contextmanager
    def service(self, unit: str, *words: str, until: str) -> Iterator[None]:
        """Runs a service, waits until it logs the event `until`, and stops it gracefully at the end."""
        process, output = self.start(unit, *words, "--log-format", "json")
        self.wait(lambda: until in output.read_text() or process.poll() is not None, f"{unit} logs {until}")
        assert process.poll() is None, output.read_text()
        yield
        process.terminate()
        assert process.wait(START_S) == 0, output.read_text()

    def wait(self, condition: Callable[[], Any], what: str) -> None:
        wait_until(condition, what)

    def wait_for_event(self, node: NodeProcess, event: str) -> None:
        self.wait(lambda: f'"{event}"' in node.log(), f"{node.name} logs {event}")


@contextmanager
def running_site(sandbox: Sandbox, nodes: int, engine: str, **options: str) -> Iterator[Site]:
    options |= Authority(sandbox.directory).node_options() | {"TLS_CLUSTER": "yes", "ENGINE": engine}
    with (
        stable_cluster(sandbox.directory / "cluster", nodes, 1, start=False, tunables=TUNABLES, **options) as cluster,
        ExitStack() as cleanup,
    ):
        yield Site(sandbox, cluster, cleanup)
        for node in cluster.nodes:
            assert "Traceback" not in node.log(), node.log()


def url(node: NodeProcess) -> str:
    return f"--url=redis://localhost:{node.port}"  # the resolver wants a netlink socket, which the units deny


def value(number: int) -> bytes:
    return random.Random(number).randbytes(VALUE_BYTES)


def fill(node: NodeProcess, step: int = 1) -> None:
    with node.client() as client:
        for first in range(0, KEYS, 100):
            client.mset({f"key:{number}": value(number) for number in range(first, first + 100, step)})


def assert_filled(node: NodeProcess) -> None:
    with node.client() as client:
        assert client.mget(f"key:{number}" for number in range(KEYS)) == list(map(value, range(KEYS)))


def data_files(node: NodeProcess) -> set[Path]:
    files = node.directory.glob("shard-0/**/*")
    return {file for file in files if file.suffix in (".data", ".sst", ".blob") and file.is_file()}


def merge(site: Site, node: NodeProcess, *, is_under_load: bool = False) -> None:
    """Waits until a merge has replaced files. Under load, one merge may follow another without a pause."""
    before = wait_until(lambda: data_files(node), "there are data files")
    node.call("BGREWRITEAOF")
    site.wait(lambda: before - data_files(node), "files are merged")
    site.wait(lambda: is_under_load or node.info()["aof_rewrite_in_progress"] == "0", "the merge has ended")


def use_storage(site: Site) -> None:
    node = site.first
    for _ in range(2):
        fill(node)
        node.call("SAVE")
        site.wait(lambda: data_files(node), "there are data files")
    fill(node, step=2)
    merge(site, node)
    node.call("BGSAVE")
    if not eviction_problem(site.sandbox.directory):

        def reads_cold() -> bool:
            evict(node.directory, sync=True)
            assert_filled(node)
            return node.info()["cold_reads"] != "0"

        site.wait(reads_cold, "reads are cold")


def use_scripts_and_documents(site: Site) -> None:
    call = site.first.call
    assert call("EVAL", "return cjson.encode({redis.call('STRLEN', KEYS[1])})", "1", "key:0") == b"[%d]" % VALUE_BYTES
    call("FUNCTION", "LOAD", "#!lua name=library\nredis.register_function('one', function() return 1 end)")
    assert call("FCALL", "one", "0") == 1
    call("JSON.SET", "document", "$", '[{"name": "tea"}, {"name": "milk"}]')
    assert call("JSON.GET", "document", '$[?(@.name =~ "^t.+a")].name') == b'["tea"]'


def use_search(site: Site) -> None:
    node, rng = site.first, random.Random(0)
    with node.client() as client, client.pipeline(transaction=False) as pipeline:
        for number in range(VECTORS):
            pipeline.hset(f"item:{number}", mapping={"text": "running", "vector": bytes(rng.choices(range(64), k=16))})
        pipeline.execute()
    schema = "text TEXT vector VECTOR HNSW 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2"
    node.call(*f"FT.CREATE items PREFIX 1 item: SCHEMA {schema}".split(), timeout_s=START_S)
    site.wait_for_event(node, "index_saved")
    query = ("run=>[KNN 3 @vector $v]", "PARAMS", "2", "v", bytes(16), "DIALECT", "2")
    assert node.call("FT.SEARCH", "items", *query)[0] == 3
    assert node.call("FT.AGGREGATE", "items", "*", "GROUPBY", "0", "REDUCE", "COUNT", "0")[1][1] == b"%d" % VECTORS
    node.call("FT.DROPINDEX", "items", "DD")  # or each further node would spend seconds on importing the libraries


def use_monitoring(site: Site) -> None:
    node = site.first
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for path, expected in (("metrics", b"respkv_"), ("readyz", b""), ("overview", b'"n1"')):
        with opener.open(f"http://127.0.0.1:{node.options['METRICS_PORT']}/{path}", timeout=START_S) as response:
            assert expected in response.read()
    node.signal(signal.SIGHUP)
    site.wait_for_event(node, "certificates_renewed")


def export_with_sync(site: Site) -> None:
    file = site.sandbox.directory / "sync.rdb"
    command = ["redis-cli", "-h", site.first.host, "-p", str(site.first.port), "--rdb", file]
    subprocess.run(command, capture_output=True, timeout=START_S, check=True)
    assert file.stat().st_size > KEYS * VALUE_BYTES


def add_replica(site: Site) -> NodeProcess:
    site.wait(lambda: site.first.is_log_trimmed(0), "a new replica needs a snapshot")
    node = site.restrict(site.cluster.add_node("n2", JOIN=f"localhost:{site.first.port}"))
    node.start()
    site.wait(lambda: node.answers() and site.first.is_connected_to(node.name), "the node has joined")
    site.cluster.restart_with_join()
    copy_under_writes(site, node)
    return node


def copy_under_writes(site: Site, node: NodeProcess) -> None:
    """Makes `node` a replica, which gets a snapshot and then entries from the log spool."""
    site.first.call("CONFIG", "SET", "snapshot-bytes-per-second", "1")
    site.run("shard", "replicas", "2", "--yes", "--no-wait", url(site.first))
    site.wait_for_event(site.first, "snapshot_sending")

    def has_spooled() -> bool:
        fill(site.first, step=2)
        return site.first.shards()[0]["log_spool_bytes"] != "0"

    site.wait(has_spooled, "the entries after the snapshot are spooled")
    site.first.call("CONFIG", "SET", "snapshot-bytes-per-second", "0")
    site.wait_for_event(node, "snapshot_installed")
    site.wait(lambda: not json.loads(site.first.call("CLUSTER", "CHANGE", "STATUS"))["change"], "the change has ended")
    assert node.log().count('"snapshot_installed"') == 1


def verify_and_repair(site: Site, node: NodeProcess) -> None:
    site.run("verify", url(site.first))
    site.wait_for_event(node, "journal_verified")
    assert node.stop() == 0  # RocksDB's block cache would hide the damage
    for file in data_files(node):
        if (at := file.read_bytes().rfind(value(1)[:16])) >= 0:
            Damage.BIT.apply(file, at)
    site.cluster.start()
    site.cluster.wait_settled()
    site.first.call("CLUSTER", "VERIFY", "START")
    site.wait(lambda: "replica_repaired" in node.log().partition("replica_damaged")[2], "the replica is repaired")


def add_and_remove_shard(site: Site) -> None:
    site.run("shard", "add", "--yes", url(site.first))
    site.run("shard", "remove", "1", "--yes", url(site.first))


def start_standby(site: Site, engine: str) -> NodeProcess:
    port = free_ports(1)
    node = NodeProcess(site.sandbox.directory / "standby", "n1", port, OPTIONS | {"PORT": str(port), "ENGINE": engine})
    node.arguments, node.tunables = ["--dir", str(node.directory)], Tunables(wait_for_members_s=0)
    site.restrict(node).start()
    site.cleanup.callback(node.kill)
    site.wait(lambda: node.call("DBSIZE") == 0, "the standby serves")
    return node


def back_up_and_follow(site: Site, standby: NodeProcess) -> None:
    archive = ("backup", "run", site.archive, url(site.first), "--interval=100ms")
    follow = ("restore", site.archive, "--follow", url(standby), f"--metrics-port={free_ports(1)}")
    with site.service(ARCHIVER, *archive, until="backup_base_stored"):
        for step in (2, 3):  # two thirds of the base copy are then dead, so the mirror is merged
            fill(site.first, step)
        is_bitcask = standby.options["ENGINE"] == "bitcask"
        with site.service(FOLLOWER, *follow, until='"merged"' if is_bitcask else "standby_copying"):
            site.wait(
                lambda: b'"is_consistent":true' in (standby.call("GET", "respkv:standby") or b""), "it has a copy"
            )
            site.first.call("SET", "later", "write")
            site.wait(lambda: standby.call("GET", "later"), "the standby follows")
    assert_filled(standby)


def read_backups(site: Site) -> None:
    site.run("backup", "verify", site.archive)
    site.run("export", site.state / "export.rdb.gz", url(site.first))


def use_client_tools(site: Site, target: NodeProcess) -> None:
    assert "n2" in site.run("status", url(site.first))
    target.call("SET", "respkv:standby", "promoted")
    target.call("FLUSHALL")
    site.run("import", site.state / "export.rdb.gz", "--replace", url(target))
    site.run("compare", url(site.first).removeprefix("--url="), url(target))


def use_offline_tools(site: Site, other_engine: str) -> None:
    directory = site.first.directory
    for words in (("check",), ("recover", "--yes"), ("convert", "--to", other_engine)):
        site.run(*words, directory, state=directory)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("engine", "other_engine"), [ENGINES, ENGINES[::-1]], ids=ENGINES)
def test_every_job_and_tool_works_under_the_units(sandbox: Sandbox, engine: str, other_engine: str) -> None:
    """Each step builds on the previous ones, because starting processes takes most of the time."""
    require("redis-cli")
    with running_site(sandbox, 1, engine, **OPTIONS) as site:
        if engine == "rocksdb":  # a destination does not depend on the engine, so each is tested once
            store = site.cleanup.enter_context(S3Mock())
            site.archive, site.variables = store.url("archive"), store.variables
        site.first.options["METRICS_PORT"] = str(free_ports(1))
        site.cluster.start()
        use_storage(site)
        use_scripts_and_documents(site)
        use_search(site)
        use_monitoring(site)
        export_with_sync(site)
        verify_and_repair(site, add_replica(site))
        add_and_remove_shard(site)
        standby = start_standby(site, engine)
        back_up_and_follow(site, standby)
        read_backups(site)
        if engine == "bitcask":  # they do not depend on the engine either
            use_client_tools(site, standby)
        assert standby.stop() == 0
        site.cluster.stop()
        use_offline_tools(site, other_engine)


def test_several_processes_share_a_port_under_the_unit(sandbox: Sandbox) -> None:
    port, state = free_ports(3), sandbox.directory / "state"
    flags = f"--processes 2 --port {port} --shared-port {port + 2}".split()
    command = [*sandbox.prefix(NODE, state), sys.executable, "-m", "respkv", "cluster", state, *flags]
    with subprocess.Popen(command, env=environment(OPTIONS)) as supervisor:
        try:
            with redis.Redis("127.0.0.1", port + 2) as client:
                wait_until(lambda: supervisor.poll() is not None or client.mset({"a": 1, "b": 2}), "the port serves")
        finally:
            supervisor.terminate()
    assert supervisor.returncode == 0


# -- under load


def write_until_stopped(node: NodeProcess, acknowledged: list[int], is_stopped: Callable[[], bool]) -> None:
    with node.client() as client:
        while not is_stopped():
            number = len(acknowledged)
            try:
                client.set(f"acknowledged:{number}", value(number))
            except redis.RedisError:  # the outcome is unknown, so it is repeated
                continue
            acknowledged.append(number)


@pytest.mark.campaign
@pytest.mark.parametrize("engine", ENGINES)
def test_three_nodes_serve_redis_benchmark_through_jobs_and_a_kill_and_lose_nothing(
    sandbox: Sandbox, engine: str
) -> None:
    require("redis-benchmark")
    acknowledged: list[int] = []
    with running_site(sandbox, 3, engine, SEGMENT_BYTES="4mb") as site, ThreadPoolExecutor(1) as pool:
        cluster = site.cluster
        cluster.start()
        cluster.wait_preferred_leaders()
        leader, entry = cluster["n1"], cluster["n2"]  # the clients' node survives

        def serves() -> None:
            calls, count = int(entry.info()["total_commands_processed"]), len(acknowledged)
            site.wait(lambda: len(acknowledged) > count + 20, "writes are acknowledged")
            site.wait(lambda: int(entry.info()["total_commands_processed"]) > calls + 10_000, "the benchmark runs")
            assert benchmark.poll() is None, benchmark.communicate()

        flags = f"-h {entry.host} -p {entry.port} -t set,get -d 1000 -r 5000 -n 5000 -c 10 -P 4 -l -q"
        command = ["timeout", "600", "redis-benchmark", *flags.split()]
        benchmark = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        writer = pool.submit(write_until_stopped, entry, acknowledged, lambda: benchmark.poll() is not None)
        with ExitStack() as stack:
            try:
                serves()
                stack.enter_context(
                    site.service(ARCHIVER, "backup", "run", site.archive, url(entry), until="backup_base_stored")
                )
                for node in cluster.nodes:
                    merge(site, node, is_under_load=True)
                    serves()
                site.run("verify", url(entry))
                cluster.transfer_leadership(leader)
                leader.kill()
                serves()
                cluster.start()
                serves()
            finally:
                benchmark.terminate()
                benchmark.communicate(timeout=STOP_S)
            writer.result(START_S)
        cluster.assert_replicas_equal()
        standby = start_standby(site, engine)
        site.run("restore", site.archive, url(standby))
        for node in (*cluster.nodes, standby):
            with node.client() as client:
                lost = [number for number in acknowledged if client.get(f"acknowledged:{number}") != value(number)]
            assert not lost, node.name
        print(f"{len(acknowledged)} writes were checked, of {entry.info()['total_commands_processed']} commands")
        cluster.stop()
