"""Tests TLS in the CLI's client with typical self-made certificates."""

from __future__ import annotations

import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.admin.client import Address, Client, ClientError

CONFIG = """
[req]
distinguished_name = name
[name]
[authority]
basicConstraints = critical, CA:true
[server]
subjectAltName = DNS:localhost
"""


def openssl(directory: Path, *arguments: str) -> None:
    subprocess.run(["openssl", *arguments], cwd=directory, check=True, capture_output=True)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Creates a CA without key usages, as `openssl req -x509` does, and a server certificate signed by it."""
    directory = tmp_path_factory.mktemp("tls")
    (directory / "openssl.cnf").write_text(CONFIG)
    request = ("req", "-config", "openssl.cnf", "-newkey", "rsa:2048", "-nodes")
    openssl(directory, *request, "-x509", "-extensions", "authority", "-subj", "/CN=ours", "-keyout", "ca.key",
            "-out", "ca.crt")  # fmt: skip
    openssl(directory, *request, "-subj", "/CN=server", "-keyout", "server.key", "-out", "server.csr")
    openssl(directory, "x509", "-req", "-in", "server.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial",
            "-extfile", "openssl.cnf", "-extensions", "server", "-out", "server.crt")  # fmt: skip
    return directory


@pytest.fixture
def port(certificates: Path) -> Iterator[int]:
    """Runs a TLS server that replies PONG on every connection, and yields its port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "server.crt", certificates / "server.key")

    def serve(listener: socket.socket) -> None:
        while True:
            try:
                plain, _ = listener.accept()
            except OSError:
                return  # the listener was closed
            try:
                with context.wrap_socket(plain, server_side=True) as guest:
                    guest.recv(100)
                    guest.sendall(b"+PONG\r\n")
            except OSError:
                plain.close()  # the client rejected the certificate

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, args=(listener,))
        thread.start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.fixture
def strict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Enables strict X.509 verification, the default since Python 3.13."""
    make = ssl.create_default_context

    def make_strict() -> ssl.SSLContext:
        context = make()
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", make_strict)


@pytest.mark.usefixtures("strict")
def test_a_ca_without_key_usages_is_accepted(certificates: Path, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.crt"))
    with Client(Address.parse(f"rediss://localhost:{port}")) as client:
        assert client.call("PING") == b"PONG"


@pytest.mark.usefixtures("strict")
@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_an_unknown_ca_or_wrong_host_name_is_rejected(
    host: str, certificates: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if host != "localhost":
        monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.crt"))
    with pytest.raises(ClientError, match=r"(?i)certificate.verify.failed"):
        Client(Address.parse(f"rediss://{host}:{port}"))
