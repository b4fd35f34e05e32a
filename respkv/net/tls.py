"""Builds and validates the TLS contexts for clients and for links between nodes.

| option                                | purpose                                                         |
| ------------------------------------- | --------------------------------------------------------------- |
| `tls-cert-file`, `tls-key-file`       | this node's certificate, presented to clients and other nodes   |
| `tls-ca-cert-file`, `tls-ca-cert-dir` | the CAs that sign the certificates of clients and other nodes   |
| `tls-auth-clients`                    | whether clients need a certificate: `yes`, `no` or `optional`   |
| `tls-protocols`, `tls-ciphers`        | the allowed protocol versions and ciphers                       |

With `tls-cluster`, links between nodes use mutual TLS with a common CA. Host names are not verified, because a node
proves its membership with the shared cluster secret. A certificate that serves as both client and server certificate
needs both extended key usages, or none.

| `tls-cluster` | accepts           | dials                                  |
| ------------- | ----------------- | -------------------------------------- |
| `no`          | plaintext         | plaintext                              |
| `optional`    | TLS and plaintext | TLS, and plaintext if the peer refuses |
| `yes`         | TLS               | TLS                                    |
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from respkv.config import Config, ConfigError
from respkv.config.textfile import is_pipe
from respkv.net.tls_files import Stamp, files_at, pem_problem, reload_problem, stamp_of
from respkv.net.validity import Validity, order_problem, validity_by_role

_VERSIONS: Final = {
    "tlsv1.2": ssl.TLSVersion.TLSv1_2,
    "tlsv1.3": ssl.TLSVersion.TLSv1_3,
}


def is_used(config: Config) -> bool:
    return bool(config.tls_port or config.tls_cluster_port or config.tls_cluster != "no")


def options_of(config: Config) -> tuple[object, ...]:
    """Returns the values of all options that a TLS context depends on."""
    return tuple(getattr(config, name) for name in vars(config) if name.startswith("tls_"))


def for_clients(config: Config) -> ssl.SSLContext:
    """Returns the server context for client listeners. Raises ConfigError."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, config)
    if config.tls_auth_clients != "no":
        context.verify_mode = ssl.CERT_REQUIRED if config.tls_auth_clients == "yes" else ssl.CERT_OPTIONAL
        _trust(context, config)
    return context


def for_peers(config: Config, *, dials: bool) -> ssl.SSLContext:
    """Returns the context for outgoing (`dials`) or incoming peer links. Raises ConfigError."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT if dials else ssl.PROTOCOL_TLS_SERVER, config)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    _trust(context, config)
    return context


class PeerTls(NamedTuple):
    """The value of `tls-cluster`, and unless that is `no`, the contexts for outgoing and incoming peer links."""

    mode: str = "no"
    dials: ssl.SSLContext | None = None
    listens: ssl.SSLContext | None = None

    @property
    def allows_plaintext(self) -> bool:
        return self.mode != "yes"


def peer_contexts(config: Config) -> PeerTls:
    """Returns the TLS settings for peer links. Raises ConfigError."""
    if config.tls_cluster == "no":
        return PeerTls()
    if config.is_tls_cluster_implied and not (config.tls_ca_cert_file or config.tls_ca_cert_dir):
        raise ConfigError(
            "tls-ca-cert-file",
            'is required, because a TLS port implies TLS between nodes. For plaintext, add the line tls-cluster = "no"',
        )
    return PeerTls(config.tls_cluster, for_peers(config, dials=True), for_peers(config, dials=False))


class Contexts(NamedTuple):
    """All TLS contexts of a node.

    Attributes:
        options, stamp: identify the options and files that they were built from.
        validity: that of the loaded certificates, by role.
    """

    options: tuple[object, ...]
    stamp: Stamp
    clients: ssl.SSLContext | None
    peers: PeerTls
    validity: dict[str, Validity]


def load(config: Config) -> Contexts:
    """Builds the contexts that `config` requires. Raises ConfigError."""
    before = stamp(config)  # taken first, so that a change during the load causes another one
    clients = for_clients(config) if config.tls_port or config.tls_cluster_port else None
    peers = peer_contexts(config)
    return Contexts(options_of(config), before, clients, peers, _validity(config))


def reload(config: Config) -> Contexts:
    """Works like `load`, but also rejects files that are being written."""
    before = stamp(config)
    for option, path in _paths(config).items():
        if problem := reload_problem(path):
            raise ConfigError(option, problem)
    contexts = load(config)
    if stamp(config) != before:
        raise ConfigError("tls-cert-file", "the TLS files changed while they were read")
    return contexts


def stamp(config: Config) -> Stamp:
    return stamp_of(_paths(config).values())


def _paths(config: Config) -> dict[str, Path]:
    """Returns the files and directories in use, by option."""
    paths = {"tls-cert-file": config.tls_cert_file, "tls-key-file": config.tls_key_file}
    if config.tls_auth_clients != "no" or config.tls_cluster != "no":
        paths |= {"tls-ca-cert-file": config.tls_ca_cert_file, "tls-ca-cert-dir": config.tls_ca_cert_dir}
    return {option: path for option, path in paths.items() if path is not None} if is_used(config) else {}


def _validity(config: Config) -> dict[str, Validity]:
    paths = _paths(config)

    def read(option: str) -> bytes:
        try:
            return b"".join(file.read_bytes() for file in files_at(paths[option])) if option in paths else b""
        except OSError:  # monitoring must not reject what OpenSSL has accepted
            return b""

    return validity_by_role(read("tls-cert-file"), read("tls-ca-cert-file") + read("tls-ca-cert-dir"))


def validity_problem(contexts: Contexts) -> str:
    """Returns why the node's certificate is outside its validity period, or ""."""
    validity, now = contexts.validity.get("node"), time.time()
    if validity is None or validity.start <= now <= validity.expiry:
        return ""
    return "the certificate is not yet valid" if now < validity.start else "the certificate has expired"


def peer_problem(peers: PeerTls) -> str:
    """Returns why a peer with the same CAs would reject the certificate now, or "".

    It runs a handshake in memory, which also reveals a chain or bundle that lacks a certificate.
    """
    if peers.dials is None or peers.listens is None:
        return ""
    sent, received = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [peers.dials.wrap_bio(received, sent), peers.listens.wrap_bio(sent, received, server_side=True)]
    try:
        for end in ends * 2:  # both ends have verified after two round trips
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError as error:
        return f"other nodes would reject the certificate: {getattr(error, 'verify_message', error.reason)}"
    return ""


def _context(protocol: int, config: Config) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    versions = sorted(_VERSIONS[word.lower()] for word in config.tls_protocols.split())
    context.minimum_version, context.maximum_version = versions[0], versions[-1]
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    if config.tls_ciphers:
        _load("tls-ciphers", config.tls_ciphers, lambda: context.set_ciphers(config.tls_ciphers))
    certificate, key = config.tls_cert_file, config.tls_key_file
    if certificate is None:
        raise ConfigError("tls-cert-file", "is required for TLS")
    _check_readable("tls-cert-file", certificate)
    _check_readable("tls-key-file", key)
    _load("tls-cert-file", certificate, lambda: _load_chain(context, certificate, key, config.tls_key_file_pass))
    return context


def _load_chain(context: ssl.SSLContext, certificate: Path, key: Path | None, password: str) -> None:
    try:
        context.load_cert_chain(certificate, key, password)
    except ssl.SSLError:  # OpenSSL does not report which file is at fault
        _check_pem("tls-cert-file", certificate, "CERTIFICATE")
        _check_pem("tls-key-file", key or certificate, "PRIVATE KEY")
        if problem := order_problem(certificate.read_bytes()):
            raise ConfigError("tls-cert-file", f"{certificate} cannot be used: it {problem}") from None
        raise


def _trust(context: ssl.SSLContext, config: Config) -> None:
    file, directory = config.tls_ca_cert_file, config.tls_ca_cert_dir
    if file is None and directory is None:
        raise ConfigError("tls-ca-cert-file", "is required to verify certificates (tls-auth-clients, tls-cluster)")
    _check_readable("tls-ca-cert-file", file)
    if directory is not None and not directory.is_dir():
        raise ConfigError("tls-ca-cert-dir", f"{directory}: no such directory")
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is trusted without its root

    def load_authorities() -> None:
        try:
            context.load_verify_locations(file, directory)
        except ssl.SSLError:
            if file is not None:
                _check_pem("tls-ca-cert-file", file, "CERTIFICATE")
            raise

    _load("tls-ca-cert-file", file or directory, load_authorities)


def _check_readable(option: str, file: Path | None) -> None:
    if file is not None and is_pipe(file):  # OpenSSL reads it once for each context
        raise ConfigError(option, f"{file} is not a regular file")
    try:
        if file is not None:
            file.open("rb").close()
    except OSError as error:
        raise ConfigError(option, f"{file}: {error.strerror}") from None


def _check_pem(option: str, file: Path, kind: str) -> None:
    if problem := pem_problem(file.read_bytes(), kind):
        raise ConfigError(option, f"{file} cannot be used: it {problem}")


def _load(option: str, value: object, load: Callable[[], object]) -> None:
    try:
        load()
    except (ssl.SSLError, OSError) as error:
        reason = getattr(error, "reason", None) or error.strerror or error.args[0]
        if "PEM lib" in reason:  # OpenSSL gives no details
            reason = "a certificate or key is corrupt, or tls-key-file-pass is not the key's password"
        elif reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            reason = "tls-key-file is not the key of this certificate"
        raise ConfigError(option, f"{value} cannot be used: {reason}") from None
