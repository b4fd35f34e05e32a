"""Runs the pods of the Helm chart as local processes, and follows docs/kubernetes.md while TLS clients write."""

from __future__ import annotations

import itertools
import os
import re
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.admin.backup.opening import open_destination
from respkv.constants.version import __version__
from tests.released.version import LATEST
from tests.support.archiving import restored, wait_restorable
from tests.support.certificates import Authority
from tests.support.chart import HELM, render
from tests.support.cluster import REPLY_S, ROOT, wait_until
from tests.support.deployment import load_yaml
from tests.support.machines import require, run_isolated
from tests.support.pods import NAMESPACE, PROGRAM, Namespace, Pod
from tests.support.runbooks import sections
from tests.support.s3_mock import S3Mock

pytestmark = pytest.mark.campaign

SHORT_LIFETIME = timedelta(seconds=40)  # the archiver must start and make its first backup within this time
LONG_LIFETIME = timedelta(days=90)
REFUSAL = re.compile("authentication|username-password|certificate", re.I)
[RESTORE] = sections("kubernetes.md")["Restore"]
ADD_PASSWORD, REMOVE_PASSWORD, RESTORE_PASSWORD = sections("kubernetes.md")["Change the password"]


class Release(Namespace):
    """The installed chart, with TLS, the Sentinel port and backups.

    Attributes:
        password: the one that the clients use.
    """

    def __init__(self, directory: Path, s3: S3Mock, source: Path = ROOT) -> None:
        self.values = {
            "shards": 2,
            # With `authClients`, the archiver's certificate matters too.
            "tls": {"enabled": True, "authClients": True, "ca": {"configMap": "authorities"}},
            "sentinel": {"enabled": True},
            "backup": {"enabled": True, "destination": s3.url("shop"), "existingSecret": "aws"},
        }
        super().__init__(directory, render(self.values, namespace=NAMESPACE, chart=source / "conf/chart"))
        self.image = source
        self.password = self.sources["Secret", "respkv"]["password"]
        self.patch("Secret", "aws", s3.variables)
        self._authority = Authority(directory)
        self.patch("ConfigMap", "authorities", {"ca.crt": self._authority.file.read_text()})
        self._cert, self._key = self._authority.issue("client", "client")
        # Otherwise redis-py loads the system's CAs for each connection. The scenario has its own process.
        os.environ["SSL_CERT_FILE"] = str(self._authority.file)
        os.environ.update(s3.variables)
        self.destination = open_destination(s3.url("shop"))
        self.issue_certificate(LONG_LIFETIME)
        self.create(*self.pods[: self.spec["replicas"]])
        self.wait_ready()

    def upgrade(self, source: Path = ROOT, **values: Any) -> None:
        """Applies the chart of `source`, whose program each pod runs from its next start on."""
        self.values |= values
        self.apply(render(self.values, namespace=NAMESPACE, chart=source / "conf/chart"))
        self.image = source

    def wait_archived(self) -> dict[bytes, Any]:
        """Returns the archive's data once it covers the present without a gap."""

        def check() -> None:
            assert self.archiver.is_running

        [period] = wait_restorable(self.destination, check)
        return restored(self.destination, period)

    def issue_certificate(self, lifetime: timedelta) -> float:
        """Stores a certificate with a new key and the manual's names. Returns its expiry once all nodes present it."""
        [block] = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/kubernetes.md").read_text(), re.S)
        [fields] = load_yaml(block.replace("NAMESPACE", NAMESPACE))
        expiry = datetime.now(UTC) + lifetime
        issued = self._authority.ca.issue_cert(*fields["dnsNames"], not_after=expiry)
        certificate, key = (each.bytes().decode() for each in (issued.cert_chain_pems[0], issued.private_key_pem))
        self.patch("Secret", fields["secretName"], {"tls.crt": certificate, "tls.key": key})
        listeners = list(itertools.product(self.running(), (6379, 7379, 26379)))
        expected = ssl.PEM_cert_to_DER_cert(certificate)
        wait_until(lambda: all(self._presented(*each) == expected for each in listeners), "the certificate is reloaded")
        return expiry.timestamp()

    def _presented(self, pod: Pod, port: int) -> bytes | None:
        context = ssl.create_default_context(cafile=self._authority.file)
        context.load_cert_chain(self._cert, self._key)
        plain = socket.create_connection((pod.host, port), REPLY_S)
        with context.wrap_socket(plain, server_hostname=self.host_name(pod)) as connection:
            return connection.getpeercert(binary_form=True)

    def _client_options(self) -> dict[str, Any]:
        return {
            "ssl": True,
            "ssl_check_hostname": True,
            "ssl_ca_certs": str(self._authority.file),
            "ssl_certfile": str(self._cert),
            "ssl_keyfile": str(self._key),
            "socket_connect_timeout": 2,  # a deleted pod's address does not answer
            "socket_timeout": REPLY_S,
            "retry": redis.retry.Retry(redis.backoff.NoBackoff(), 0),  # a retry could hide a refused connection
        }

    def pod_client(self, pod: Pod, password: str = "") -> Any:
        return redis.Redis(self.host_name(pod), password=password or self.password, **self._client_options())

    def standalone_client(self) -> Any:
        return redis.Redis("respkv", password=self.password, **self._client_options())

    def cluster_client(self) -> Any:
        return redis.RedisCluster("respkv-peers", 7379, password=self.password, **self._client_options())

    def sentinel_client(self) -> Any:
        sentinel = redis.Sentinel([(f"respkv.{NAMESPACE}.svc", 26379)], sentinel_kwargs=self._client_options())
        return sentinel.master_for("mymaster", password=self.password, **self._client_options())

    def accepting(self, password: str) -> list[Pod]:
        """Returns the pods that accept a login with `password`."""

        def accepts(pod: Pod) -> bool:
            try:
                return bool(self.pod_client(pod, password).ping())
            except redis.AuthenticationError:
                return False

        return list(filter(accepts, self.running()))

    def follow(self, block: str, **variables: str) -> None:
        """Runs a block of the manual."""
        self.run_script("\n".join([*(f"{name}={value}" for name, value in variables.items()), block]))


class Writer(threading.Thread):
    """Writes distinct keys, each through a new client and with its name as its value."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        super().__init__(name=connect.__name__, daemon=True)
        self.acknowledged: list[bytes] = []
        self.errors: Counter[str] = Counter()
        self._connect = connect
        self._stopping = threading.Event()
        self.start()

    def run(self) -> None:
        numbers = itertools.count()
        while not self._stopping.wait(0.1):
            key = f"{self.name}:{next(numbers)}".encode()
            try:
                with self._connect() as client:
                    assert client.set(key, key)
                    self.acknowledged.append(key)
            except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
                self.errors[f"{type(error).__name__}: {error}"] += 1

    def stop(self) -> None:
        self._stopping.set()
        self.join()


def wait_for_writes(writers: list[Writer]) -> None:
    goals = {writer: len(writer.acknowledged) + 5 for writer in writers}
    try:
        wait_until(lambda: all(len(each.acknowledged) >= goals[each] for each in writers), "every client writes")
    finally:
        for writer in writers:
            print(writer.name, len(writer.acknowledged), dict(writer.errors))


def outlive_certificate(release: Release) -> None:
    expiry = release.issue_certificate(SHORT_LIFETIME)
    release.create_archiver()
    release.wait_archived()
    release.issue_certificate(LONG_LIFETIME)
    time.sleep(max(0, expiry + 1 - time.time()))


def change_password(release: Release, new: str, writers: list[Writer], through: str = "respkv-0") -> None:
    old = release.password
    release.follow(ADD_PASSWORD.replace("respkv-0", through), NEW=new)
    release.wait_archived()  # the archiver has had to reconnect to every node
    release.password = new
    wait_for_writes(writers)
    release.follow(REMOVE_PASSWORD, OLD=old)
    wait_until(lambda: not release.accepting(old), "the old password is refused")
    assert release.accepting(new) == release.pods[:3]


def check_maxmemory(release: Release, limit_bytes: int) -> None:
    [defaults] = load_yaml((ROOT / "conf/chart/values.yaml").read_text())
    for pod in release.running():
        assert release.pod_client(pod).info("memory")["maxmemory"] == limit_bytes * defaults["maxmemoryPercent"] // 100


def update(release: Release) -> None:
    release.upgrade(resources={"limits": {"memory": "3Gi"}})
    check_maxmemory(release, 2 << 30)
    release.replace_pods()
    check_maxmemory(release, 3 << 30)


def scale_up(release: Release) -> None:
    release.upgrade(nodes=4)
    release.create(fourth := release.pods[3])
    release.wait_ready()
    wait_until(lambda: fourth.execute(PROGRAM, "status", check=False), "the cluster is healthy")
    fourth.execute(PROGRAM, "shard", "move", "0", "respkv-1", "respkv-3", "--yes")


def undo_flush(release: Release, keys: list[bytes]) -> None:
    release.pods[0].execute(PROGRAM, "shell", "FLUSHALL")
    assert not release.wait_archived()
    release.follow(RESTORE, DEST=release.values["backup"]["destination"], URL="rediss://respkv:6379")
    with release.standalone_client() as client:
        assert client.mget(keys) == keys


def maintenance(directory: Path) -> None:
    with S3Mock() as s3:
        release = Release(directory, s3)
        writers = list(map(Writer, (release.standalone_client, release.cluster_client, release.sentinel_client)))
        wait_for_writes(writers)
        outlive_certificate(release)
        wait_for_writes(writers)
        change_password(release, "second-password", writers)
        for phase in (update, scale_up):
            phase(release)
            wait_for_writes(writers)
        for writer in writers:
            writer.stop()
            # A restart may break a connection, but no login or certificate may be refused.
            assert not [error for error in writer.errors if REFUSAL.search(error)]
        keys = [key for writer in writers for key in writer.acknowledged]
        for pod in release.pods:
            with release.pod_client(pod) as client:
                assert list(map(client.get, keys)) == keys
        assert list(map(release.wait_archived().get, keys)) == keys
        undo_flush(release, keys)
        assert not [pod.name for pod in (*release.pods, release.archiver) if "Traceback" in pod.log()]


def upgrade_and_roll_back(directory: Path) -> None:
    with S3Mock() as s3:
        release = Release(directory, s3, directory / "released")
        release.create_archiver()
        writers = list(map(Writer, (release.standalone_client, release.cluster_client, release.sentinel_client)))
        for source in (ROOT, directory / "released"):
            wait_for_writes(writers)
            release.upgrade(source)
            release.replace_pods()
            release.follow("kubectl rollout restart deployment/respkv-backup")
            for pod in release.running():
                info = release.pod_client(pod).info("everything")
                assert (info["respkv_version"] == __version__, info["peers_tls"]) == (source == ROOT, 2)
        for writer in writers:
            writer.stop()
            assert not [error for error in writer.errors if REFUSAL.search(error)]
        keys = [key for writer in writers for key in writer.acknowledged]
        assert release.standalone_client().mget(keys) == list(map(release.wait_archived().get, keys)) == keys


def secret_changed_first(directory: Path) -> None:
    with S3Mock() as s3:
        release = Release(directory, s3)
        release.create_archiver()
        founders, new = release.pods[:3], "second-password"
        release.wait_archived()
        release.patch("Secret", "respkv", {"password": new})
        release.follow("kubectl delete pod/respkv-0")
        release.wait_ready()
        wait_until(lambda: not release.accepting(release.password), "the start applies the edit to all nodes")
        assert release.accepting(new) == founders
        release.follow(RESTORE_PASSWORD)
        wait_until(lambda: release.accepting(release.password) == founders, "the old password is accepted")
        change_password(release, new, [], through="respkv-2")


def full_memory(directory: Path) -> None:
    values = {"nodes": 1, "founders": 1, "resources": {"limits": {"memory": "1Gi"}}, "maxmemoryPercent": 1}
    namespace = Namespace(directory, render(values, namespace=NAMESPACE))
    namespace.create(namespace.pods[0])
    namespace.wait_ready()
    client = redis.Redis("respkv", password=namespace.sources["Secret", "respkv"]["password"], socket_timeout=REPLY_S)
    batches = ({f"{batch}:{number:01000}": "v" for number in range(500)} for batch in range(100))  # 50 MB of keys
    with pytest.raises(redis.OutOfMemoryError):
        all(map(client.mset, batches))
    assert client.get(f"0:{0:01000}") == b"v"
    namespace.wait_ready()


@pytest.fixture(autouse=True)
def _programs() -> None:
    require(str(HELM), "bash")


def test_clients_lose_nothing_through_an_expiry_a_password_change_an_update_and_a_join(tmp_path: Path) -> None:
    run_isolated(maintenance, tmp_path)


def test_the_released_chart_is_upgraded_and_rolled_back_while_clients_write(tmp_path: Path) -> None:
    LATEST.program(tmp_path / "released")
    run_isolated(upgrade_and_roll_back, tmp_path)


def test_the_remedy_for_a_secret_that_was_changed_first(tmp_path: Path) -> None:
    run_isolated(secret_changed_first, tmp_path)


def test_a_single_node_refuses_writes_at_the_rendered_maxmemory(tmp_path: Path) -> None:
    run_isolated(full_memory, tmp_path)
