"""An unusable certificate or key gives an error that names the option, the file and the cause."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from respkv.config import ConfigError, load
from respkv.net import tls


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Changes to a temporary directory that contains `cert` and `key`."""
    monkeypatch.chdir(tmp_path)
    issued = trustme.CA().issue_cert("localhost")
    Path("cert").write_bytes(issued.cert_chain_pems[0].bytes())
    Path("key").write_bytes(issued.private_key_pem.bytes())
    return tmp_path


def tls_error(**others: str) -> str:
    """Returns the error for a TLS configuration with these options, or "" if it is valid."""
    flags = {"tls-port": "7000", "tls-auth-clients": "no", "tls-cert-file": "cert", "tls-key-file": "key"}
    try:
        tls.load(load(environ={}, flags=flags | {name.replace("_", "-"): value for name, value in others.items()}))
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "saved", [lambda pem: pem, lambda pem: b"\xef\xbb\xbf" + pem, lambda pem: pem.replace(b"\n", b"\r\n")]
)
def test_byte_order_marks_and_crlf_are_accepted(files: Path, saved: Callable[[bytes], bytes]) -> None:
    for name in ("cert", "key"):
        (files / name).write_bytes(saved((files / name).read_bytes()))
    assert tls_error() == ""


def test_the_error_names_the_file_that_lacks_a_key_or_certificate(files: Path) -> None:
    (files / "wide").write_bytes((files / "key").read_bytes().decode().encode("utf-16"))
    assert tls_error(tls_key_file="wide").startswith(
        "tls-key-file: wide cannot be used: it contains no PEM private key"
    )
    assert tls_error(tls_key_file="").startswith("tls-key-file: cert cannot be used: it contains no PEM private key")
    assert tls_error(tls_cert_file="key").startswith(
        "tls-cert-file: key cannot be used: it contains no PEM certificate"
    )


def test_a_wrong_key_passphrase_is_reported(files: Path) -> None:
    key = load_pem_private_key((files / "key").read_bytes(), None)
    shape = PrivateFormat.PKCS8
    (files / "key").write_bytes(key.private_bytes(Encoding.PEM, shape, BestAvailableEncryption(b"right")))
    assert tls_error(tls_key_file_pass="right") == ""
    assert "tls-key-file-pass is not the key's password" in tls_error(tls_key_file_pass="wrong")
