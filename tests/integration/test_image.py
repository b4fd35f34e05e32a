"""Tests the container image's configuration (conf/Dockerfile) and its health check, without building the image."""

from __future__ import annotations

import re
import shlex
import socketserver
import threading
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from respkv import health
from respkv.config import Config, load
from respkv.config.environment import CONFIG_VARIABLE
from respkv.replies import errors
from respkv.server.auth.access import Access
from tests.support.clock import stopped_clock
from tests.support.cluster import free_ports

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "conf" / "Dockerfile").read_text()
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def image_config(**variables: str) -> Config:
    """Returns the configuration that a node in the image loads, given `variables` as `docker run -e` options."""
    environ = dict(pair.split("=", 1) for pair in shlex.split(re.findall(r"^ENV (.*)$", DOCKERFILE, re.M)[0]))
    copied = dict(line.split()[:0:-1] for line in re.findall(r"^COPY conf/.*$", DOCKERFILE, re.M))
    return load(ROOT / copied[environ[CONFIG_VARIABLE]], environ | variables)


@pytest.mark.parametrize(
    ("variables", "is_protected"),
    [
        ({}, True),
        ({"RESPKV_REQUIREPASS": "", "RESPKV_PROTECTED_MODE": ""}, True),  # as Compose passes what is not set
        ({"RESPKV_REQUIREPASS": "secret"}, False),
        ({"RESPKV_PROTECTED_MODE": "no"}, False),
    ],
)
def test_the_image_admits_remote_clients_only_with_a_password_or_when_told_to(
    variables: dict[str, str], is_protected: bool
) -> None:
    config = image_config(**variables)
    assert config.bind_addresses == ("0.0.0.0", "-::")
    assert access_of(config).is_protected == is_protected


def test_the_image_has_the_extras_for_rocksdb_s3_and_vector_search() -> None:
    [extras] = re.findall(r"pip install .* '\.\[(.*)\]'", DOCKERFILE)
    declared = PROJECT["optional-dependencies"]
    assert {"rocksdb", "s3", "search"} <= set(extras.split(",")) <= declared.keys()  # pip ignores an unknown extra


def test_the_image_installs_the_versions_of_the_lock_file() -> None:
    [(lock, extras)] = re.findall(r"pip install .* -c (\S+) '\.\[(.*)\]'", DOCKERFILE)
    assert f"\nCOPY {lock} ./{Path(lock).parent}/\n" in DOCKERFILE
    assert f"!{lock}" in (ROOT / "conf/Dockerfile.dockerignore").read_text().splitlines()
    pinned = re.findall(r"^([\w-]+)==", (ROOT / lock).read_text(), re.M)
    optional = [each for extra in extras.split(",") for each in PROJECT["optional-dependencies"][extra]]
    assert {re.split(r"[^\w-]", each)[0] for each in PROJECT["dependencies"] + optional} <= set(pinned)


def test_the_workflow_tests_the_lowest_python_version_and_that_of_the_image() -> None:
    [shipped] = set(re.findall(r"^FROM python:([\d.]+)", DOCKERFILE, re.M))
    tested = re.findall(r'python-version: "(.*?)"', (ROOT / ".github/workflows/ci.yml").read_text())
    assert tested == [PROJECT["requires-python"].removeprefix(">="), shipped]
    assert {f"Programming Language :: Python :: {version}" for version in tested} <= set(PROJECT["classifiers"])


def test_a_node_warns_when_protected_mode_will_reject_remote_clients() -> None:
    assert warning(load(environ={})) is None
    assert warning(load(environ={}, flags={"bind": "127.0.0.1 -::1"})) is None
    assert "only local clients" in str(warning(load(environ={}, flags={"bind": "127.0.0.1 10.0.0.1"})))
    assert "anyone who can reach" in str(warning(image_config(RESPKV_PROTECTED_MODE="no")))


def access_of(config: Config) -> Access:
    access = Access.without_clients(config, stopped_clock())
    access.known = True
    return access


def warning(config: Config) -> str | None:
    return access_of(config).warning()


@contextmanager
def answering(reply: bytes) -> Iterator[int]:
    """Runs a stub server that sends `reply` to every request, and yields its port."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            if self.request.recv(100):
                self.request.sendall(reply)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


@pytest.mark.parametrize(
    ("reply", "problem"),
    [
        ("HTTP/1.1 200 OK\r\n\r\nok", None),
        ("HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\nstopping", "not ready: stopping"),
        (f"-{errors.protected_mode()}", "DENIED"),
        (f"-{errors.max_clients()}", "ERR max number of clients reached"),
        ("", "the server closed"),
    ],
)
def test_the_health_check_passes_only_if_the_node_serves_clients(reply: str, problem: str | None) -> None:
    with answering(reply.encode() + b"\r\n" if reply else b"") as port:
        found = health.problem(Config(port=port), "127.0.0.1")
    assert found == problem if problem is None else str(found).startswith(problem)


def test_an_unreachable_node_is_unhealthy() -> None:
    assert "cannot connect" in str(health.problem(Config(port=free_ports(1)), "127.0.0.1"))


def test_the_health_check_uses_the_configured_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = ["/sbin/docker-init", "--", "/opt/respkv/bin/python", "/opt/respkv/bin/respkv", "server"]
    file = tmp_path / "own.toml"
    file.write_text("port = 7002")
    monkeypatch.delenv(CONFIG_VARIABLE, raising=False)
    assert health.configuration(node).port == 6379
    assert health.configuration([*node, "--cluster-nodes", "n1=one.test:7000", "--maxclients=9"]).port == 7000
    assert health.configuration([*node, "--config", str(file)]).port == 7002
    monkeypatch.setenv(CONFIG_VARIABLE, str(file))
    assert health.configuration(node).port == 7002
    monkeypatch.setenv("RESPKV_PORT", "7003")
    assert health.configuration(node).port == 7003
