"""Tests `redis-cli --rdb` and `--functions-rdb` with the real programs."""

from __future__ import annotations

import random
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from respkv.admin.transfer import files
from respkv.keyspace import rdb
from tests.compat.import_sources import PROGRAMS, WAIT_S, Connection
from tests.support.certificates import Authority
from tests.support.cluster import TLS_PORT_OFFSET, TestCluster, free_ports, running_redis, wait_until
from tests.support.running import embedded_server, stable_cluster

ACCOUNTS = [f"account {number}" for number in range(30)]  # on all shards
LIBRARY = "#!lua name=library\nredis.register_function('answer', function() return 42 end)"
RULES = ["+sync", "+replconf", "+backup", "+info", "+cluster|nodes", "%R~*"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Two nodes, each of which lacks some shards. Their TLS ports require a client certificate."""
    directory = tmp_path_factory.mktemp("rdb")
    authority = Authority(directory)
    authority.issue("client")
    with stable_cluster(directory, nodes=2, shards=3, replicas=1, start=False, **authority.node_options()) as cluster:
        for node in cluster.nodes:
            node.options["TLS_PORT"] = str(node.port + TLS_PORT_OFFSET)
        cluster.start()
        cluster.nodes[0].call("MSET", *(word for account in ACCOUNTS for word in (account, "100")))
        cluster.nodes[0].call("FUNCTION", "LOAD", LIBRARY)
        yield cluster


def cli(*arguments: object, program: str = "redis") -> subprocess.CompletedProcess[bytes]:
    path = PROGRAMS[program].replace("-server", "-cli")
    if not shutil.which(path):
        pytest.skip(f"{program} is not installed; run .ci/redis")
    return subprocess.run([path, *map(str, arguments)], capture_output=True, timeout=WAIT_S, check=False)


def dump(file: Path, *arguments: object, program: str = "redis") -> dict[str, bytes]:
    """Writes a dump of strings to `file`, and returns them."""
    done = cli(*arguments, "--rdb", file, program=program)
    assert (done.returncode, b"error" in done.stderr) == (0, False), done.stderr
    return strings(file.read_bytes())


def strings(data: bytes) -> dict[str, bytes]:
    keys = (item for item in files.read(data) if isinstance(item, files.Key))
    return {key.name.decode(): rdb.load(key.payload, 100).content for key in keys}


@pytest.mark.parametrize("program", PROGRAMS)
def test_redis_loads_the_dump(cluster: TestCluster, tmp_path: Path, program: str) -> None:
    dump(tmp_path / "dump.rdb", "-p", cluster.nodes[1].port, program=program)
    with running_redis(tmp_path) as port, Connection(port) as redis:
        assert wait_until(lambda: redis("DBSIZE")) == len(ACCOUNTS)
        assert redis("FCALL", "answer", 0) == 42


@pytest.mark.parametrize("program", PROGRAMS)
def test_functions_rdb_has_the_functions_and_no_keys(cluster: TestCluster, tmp_path: Path, program: str) -> None:
    done = cli("-p", cluster.nodes[1].port, "--functions-rdb", tmp_path / "dump.rdb", program=program)
    assert done.returncode == 0, done.stderr
    with running_redis(tmp_path) as port, Connection(port) as redis:
        assert wait_until(lambda: redis("FCALL", "answer", 0)) == 42
        assert redis("DBSIZE") == 0


def test_a_dump_splits_no_transaction_across_shards(cluster: TestCluster, tmp_path: Path) -> None:
    stop = threading.Event()

    def move_money(port: int) -> None:
        with Connection(port) as client:
            while not stop.is_set():
                payer, payee = random.sample(ACCOUNTS, 2)
                client.checked([("MULTI",), ("DECR", payer), ("INCR", payee), ("EXEC",)])

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(move_money, port) for port in cluster.ports]
        try:
            ports = cluster.nodes[0].port, cluster.nodes[1].cluster_port
            dumps = [dump(tmp_path / "dump.rdb", "-p", port) for port in ports]
        finally:
            stop.set()
    assert [writer.exception() for writer in writers] == [None, None]
    assert dumps[0] != dumps[1]
    assert [sum(map(int, balances.values())) for balances in dumps] == [100 * len(ACCOUNTS)] * 2


def test_a_dump_to_standard_output_can_be_imported(cluster: TestCluster) -> None:
    done = cli("-p", cluster.port, "--rdb", "-")
    assert done.returncode == 0, done.stderr
    assert len(strings(done.stdout)) == len(ACCOUNTS)


def test_a_user_with_the_permissions_of_an_export_dumps_over_tls_and_others_are_refused(
    cluster: TestCluster, tmp_path: Path
) -> None:
    cluster.nodes[0].call("ACL", "SETUSER", "dumper", "on", ">secret", *RULES)
    cluster.nodes[0].call("ACL", "SETUSER", "restricted", "on", ">secret", *RULES, "resetkeys", "~app:*")
    login = "--pass", "secret", "--user"
    tls = "--tls", "--cacert", cluster.directory / "ca.pem"
    tls += "--cert", cluster.directory / "client.pem", "--key", cluster.directory / "client.key"
    found = dump(tmp_path / "dump.rdb", "-p", cluster.port + TLS_PORT_OFFSET, *tls, *login, "dumper")
    assert len(found) == len(ACCOUNTS)
    refused = cli("-p", cluster.port, *login, "restricted", "--rdb", tmp_path / "refused.rdb")
    assert (refused.returncode, b"NOPERM SYNC needs the permissions" in refused.stderr) == (1, True), refused.stderr
    assert not (tmp_path / "refused.rdb").exists()


def test_redis_cli_as_a_replica_is_refused(cluster: TestCluster) -> None:
    done = cli("-p", cluster.port, "--replica")
    assert (done.returncode, b"SYNC is not supported" in done.stderr) == (1, True), done.stderr


@pytest.mark.sample(1)
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_an_embedded_server_with_a_password_dumps_through_its_unix_socket(tmp_path: Path, engine: str) -> None:
    if engine == "rocksdb":
        pytest.importorskip("rocksdict")
    with embedded_server(engine=engine, requirepass="secret", unixsocket=tmp_path / "socket") as server:
        server.client().set("key", "value")
        assert dump(tmp_path / "dump.rdb", "-s", tmp_path / "socket", "-a", "secret") == {"key": b"value"}


def test_a_node_without_a_ca_trusts_its_own_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.issue("node")
    port = free_ports(1)
    with embedded_server(tls_port=port, tls_cert_file=certificate, tls_key_file=key, tls_auth_clients="no") as server:
        server.client().set("key", "value")
        assert dump(tmp_path / "dump.rdb", "-p", port, "--tls", "--cacert", authority.file) == {"key": b"value"}
