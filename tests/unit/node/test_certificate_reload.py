"""A node and the tools load renewed TLS files, and keep the old ones while the new ones are unusable."""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives import serialization
from structlog.testing import capture_logs

from respkv.admin.client import Address
from respkv.config import ConfigError, Live, load
from respkv.net import tls
from respkv.node import credential_reload
from tests.support.cluster import wait_until

CERT, KEY, CA = FILES = Path("cert"), Path("key"), Path("ca")
RENEWED = ["certificates_renewed"]
ROOT = trustme.CA()


def issued(authority: trustme.CA = ROOT, key_type: trustme.KeyType = trustme.KeyType.ECDSA) -> dict[Path, bytes]:
    """Returns the contents of the files. Both the chain and the bundle have two certificates, and need the second."""
    leaf = authority.create_child_ca().issue_cert("localhost", key_type=key_type)
    return {
        CERT: b"".join(pem.bytes() for pem in leaf.cert_chain_pems),
        KEY: leaf.private_key_pem.bytes(),
        CA: trustme.CA().cert_pem.bytes() + authority.cert_pem.bytes(),
    }


def write(contents: dict[Path, bytes], directory: Path = Path()) -> None:
    for file, content in contents.items():
        (directory / "next").write_bytes(content)
        (directory / "next").rename(directory / file)


class Node:
    """A reloader that polls only when the test asks."""

    def __init__(self, runner: asyncio.Runner) -> None:
        flags = {"tls-port": "7000", "tls-cert-file": "cert", "tls-key-file": "key", "tls-ca-cert-file": "ca"}
        self.live = Live(load(environ={}, flags=flags | {"tls-cluster": "yes"}))
        self.used: list[tls.Contexts] = []
        self.reloader = credential_reload.CertificateReloader(self.live, self.used.append)
        self.runner = runner

    def poll(self, times: int = 4) -> list[str]:
        """Returns the reason, or else the name, of each logged event."""
        with capture_logs() as logs:
            for _ in range(times):
                self.runner.run(self.reloader.poll())
        return [entry.get("reason", entry["event"]) for entry in logs]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.chdir(tmp_path)
    write(issued())
    with asyncio.Runner() as runner, closing((node := Node(runner)).reloader):
        yield node


def test_every_swap_of_a_kubernetes_volume_is_loaded(node: Node) -> None:
    assert node.poll() == []
    for file in FILES:
        file.unlink()
        file.symlink_to("..data" / file)
    for version in map(Path, "abc"):
        version.mkdir()
        write(issued(), version)
        Path("next").symlink_to(version)
        Path("next").rename("..data")
        assert node.poll() == RENEWED


def test_files_are_loaded_only_when_they_have_stopped_changing(node: Node) -> None:
    for file, content in issued().items():
        write({file: content})
        assert node.poll(1) == []
    assert node.poll(1) == RENEWED


def cut(file: Path, offset: int) -> None:
    """Truncates `file` at `offset` bytes into its last PEM block."""
    os.truncate(file, file.read_bytes().rindex(b"-----BEGIN") + offset)


def blocks_of(file: Path) -> list[bytes]:
    return re.findall(rb"-----BEGIN.*?-----END.*?\n", file.read_bytes(), re.S)


def encrypt_key() -> None:
    key, encryption = serialization.load_pem_private_key(KEY.read_bytes(), None), serialization.BestAvailableEncryption
    KEY.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption(b"x")))


def replace_key_with_pipe() -> None:
    KEY.unlink()
    os.mkfifo(KEY)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (KEY.unlink, "key: No such file"),
        (lambda: cut(KEY, 0), "key is empty"),
        (lambda: cut(CERT, 3), "cert is incomplete"),
        (lambda: cut(CERT, 100), "cert is incomplete"),
        (lambda: cut(CA, 11), "ca is incomplete"),
        (lambda: cut(CA, 20), "ca is incomplete"),
        (lambda: os.truncate(CA, CA.stat().st_size - 4), "ca cannot be used"),
        (lambda: write({CERT: issued()[CERT]}), "is not the key of this certificate"),
        (lambda: write({KEY: issued(key_type=trustme.KeyType.RSA)[KEY]}), "is not the key of this certificate"),
        (lambda: CERT.write_bytes(b"".join(reversed(blocks_of(CERT)))), "it starts with a CA; put the certificate"),
        (lambda: CA.write_bytes(ssl.PEM_cert_to_DER_cert(blocks_of(CA)[1].decode())), "it is in DER format"),
        (encrypt_key, "not the key's password"),
        (replace_key_with_pipe, "key is not a regular file"),
    ],
)
def test_unusable_files_are_logged_once_and_the_finished_ones_are_loaded(
    node: Node, damage: Callable[[], None], reason: str
) -> None:
    tool = Address("localhost", 7000).of_node(node.live.config).tls
    assert tool is not None
    old = tool.context()
    damage()
    [logged] = node.poll()
    assert reason in logged
    assert node.reloader.has_failed() == KEY.exists()
    node.live.set({"maxmemory": "1gb"})  # other options remain changeable
    assert not node.used
    with capture_logs() as logs:
        assert tool.context() is tool.context() is old
    assert [entry["event"] for entry in logs] == ["certificates_not_renewed"]

    write(issued())
    assert node.poll() == RENEWED
    assert not node.reloader.has_failed()
    assert tool.context() is tool.context() is not old
    assert (tool.context().check_hostname, tool.context().verify_mode) == (False, ssl.CERT_REQUIRED)


@pytest.mark.parametrize("option", ["tls-cert-file", "tls-key-file", "tls-ca-cert-file"])
def test_setting_an_unchanged_path_reloads_the_files_or_fails(node: Node, option: str) -> None:
    same = {option: node.live.parameters()[option].value}
    write({CERT: issued()[CERT]})
    with pytest.raises(ConfigError, match="not the key of this certificate"):
        node.live.set(same)
    assert not node.used
    write(issued())
    node.live.set(same)
    node.live.set({"maxmemory": "1gb"})
    assert len(node.used) == 1
    assert node.poll() == []


def test_the_tools_accept_blanks_after_a_pem_header(node: Node) -> None:
    for file in FILES:
        file.write_bytes(file.read_bytes().replace(b"-----\n", b"----- \n"))
    assert Address("localhost", 7000).of_node(node.live.config).tls is not None


def test_an_empty_ca_file_is_named_at_the_start(node: Node) -> None:
    CA.write_bytes(b"")
    with pytest.raises(ConfigError, match=r"tls-ca-cert-file.*it is empty"):
        tls.load(node.live.config)


def test_an_intermediate_ca_is_trusted_but_no_other_below_its_root(node: Node) -> None:
    ours, sibling = ROOT.create_child_ca(), ROOT.create_child_ca()
    write(issued(ours) | {CA: ours.cert_pem.bytes()})
    assert node.poll() == RENEWED
    peers, tool = node.reloader.contexts.peers, Address("localhost", 7000).of_node(node.live.config).tls.context()
    assert tls.peer_problem(peers._replace(dials=tool)) == ""
    write(issued(sibling))
    others = tls.load(node.live.config).peers  # they trust the root
    for pair in (peers._replace(dials=others.dials), others._replace(dials=peers.dials), others._replace(dials=tool)):
        assert "other nodes would reject" in tls.peer_problem(pair)


@pytest.mark.parametrize("file", [CERT, CA])
def test_files_that_peers_would_reject_are_loaded_only_by_force(node: Node, file: Path) -> None:
    cut(file, 0)
    [logged] = node.poll()
    assert logged.startswith("other nodes would reject the certificate: unable to get")
    node.reloader.force()
    assert node.poll(1) == RENEWED


def test_a_certificate_that_has_expired_is_replaced_even_by_one_that_peers_would_reject(node: Node) -> None:
    leaf = ROOT.issue_cert("localhost", not_after=datetime.now(UTC) + timedelta(seconds=1.5))
    write({CERT: leaf.cert_chain_pems[0].bytes(), KEY: leaf.private_key_pem.bytes()})
    node.reloader.force()
    assert RENEWED[0] in node.poll(1)
    write(issued(trustme.CA()) | {CA: ROOT.cert_pem.bytes()})
    wait_until(lambda: RENEWED[0] in node.poll(), "the old certificate expires and is replaced")


@pytest.mark.parametrize(("days", "problem"), [(-3, "has expired"), (1, "is not yet valid")])
def test_a_certificate_replaces_a_valid_one_only_within_its_validity_period(
    node: Node, monkeypatch: pytest.MonkeyPatch, days: int, problem: str
) -> None:
    node.live.set({"tls-cluster": "no"})
    start = datetime.now(UTC) + timedelta(days)
    leaf = ROOT.issue_cert("localhost", not_before=start, not_after=start + timedelta(1))
    write({CERT: leaf.cert_chain_pems[0].bytes(), KEY: leaf.private_key_pem.bytes()})
    assert node.poll() == [f"the certificate {problem}; to use it nevertheless, send SIGHUP"]
    with capture_logs() as logs:
        Node(node.runner)  # a starting node has no other certificate
    assert [entry["event"] for entry in logs] == ["certificate_not_valid"]
    monkeypatch.setattr("time.time", start.timestamp)
    assert node.poll() == RENEWED


def test_an_unusable_file_in_the_ca_directory_does_not_prevent_a_renewal(node: Node) -> None:
    Path("trusted").mkdir()
    Path("trusted/0123abcd.0").touch()
    node.live.set({"tls-ca-cert-dir": "trusted"})
    write(issued())
    assert node.poll() == RENEWED


def test_a_new_file_in_the_ca_directory_is_noticed(node: Node) -> None:
    Path("trusted").mkdir()
    node.live.set({"tls-ca-cert-dir": "trusted"})
    assert node.poll() == []
    trustme.CA().cert_pem.write_to_path("trusted/0123abcd.0")
    assert node.poll() == RENEWED


def test_a_hung_read_neither_blocks_the_loop_nor_undoes_a_config_set(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    responds = threading.Event()
    monkeypatch.setattr(tls, "reload", lambda config: responds.wait(60) and tls.load(config))
    monkeypatch.setattr(credential_reload, "HUNG_S", 0)

    async def scenario() -> None:
        node.reloader.force()
        with capture_logs() as logs:
            polling = asyncio.create_task(node.reloader.poll())
            while not logs:  # noqa: ASYNC110 - the log has no event
                await asyncio.sleep(0.001)
        assert logs[0]["reason"] == "the file system does not respond"
        node.live.set({"tls-cluster": "optional"})
        responds.set()
        await polling

    node.runner.run(scenario())
    assert [contexts.peers.mode for contexts in node.used] == ["optional"]
