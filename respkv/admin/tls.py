"""The TLS options of the tools: the client certificate that they present, and how they verify a server.

| option     | variable           | in a `rediss://` URL | purpose                                                  |
| ---------- | ------------------ | -------------------- | -------------------------------------------------------- |
| `--cert`   | RESPKVCLI_CERT     | `ssl_certfile`       | the client certificate                                   |
| `--key`    | RESPKVCLI_KEY      | `ssl_keyfile`        | its private key, unless it is in the certificate's file  |
|            | RESPKVCLI_KEY_PASS | `ssl_password`       | the passphrase of that key                               |
| `--cacert` | RESPKVCLI_CACERT   | `ssl_ca_certs`       | the CAs to trust (a file or directory), not the system's |
| `--sni`    | RESPKVCLI_SNI      | `sni`                | the name to expect in certificates, instead of the host  |

The flags are those of redis-cli, and the `ssl_` parameters those of redis-py. The command line adds the options to the
URL, which then describes a connection completely. RESPKVCLI_KEY_PASS_FILE names a file with the passphrase.
"""

from __future__ import annotations

import os
import ssl
import threading
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlencode

from respkv.config import Config
from respkv.config.secret_file import password_from_environment
from respkv.config.textfile import is_pipe
from respkv.net.tls_files import Stamp, pem_problem, reload_problem, stamp_of
from respkv.net.validity import order_problem

VARIABLE_PREFIX: Final = "RESPKVCLI_"
FLAGS: Final = ("cert", "key", "cacert", "sni")
_PARAMETERS: Final = {
    "cert": "ssl_certfile", "key": "ssl_keyfile", "key_pass": "ssl_password", "cacert": "ssl_ca_certs", "sni": "sni"
}  # fmt: skip
NODE_OPTIONS: Final = {
    "cert": "tls-cert-file", "key": "tls-key-file", "key_pass": "tls-key-file-pass", "cacert": "tls-ca-cert-file"
}  # fmt: skip
_UNKNOWN_ISSUER: Final = frozenset((2, 7, 18, 19, 20, 21))  # OpenSSL's X509_V_ERR_* codes
_WRONG_NAME: Final = frozenset((62, 64))


class TlsOptionError(ValueError):
    """The field `option` of `TlsOptions` has an unusable value."""

    def __init__(self, option: str, reason: str) -> None:
        super().__init__(reason)
        self.option = option

    def describe_option(self, flag_prefix: str = "--", variable_prefix: str = VARIABLE_PREFIX) -> str:
        """Names the flag and the variable that set the option."""
        variable = variable_prefix + self.option.upper()
        return f"{flag_prefix}{self.option} ({variable})" if self.option in FLAGS else variable


@dataclass(frozen=True)
class TlsOptions:
    """The options in the module's table. An option that is not set is empty."""

    cert: str = ""
    key: str = ""
    key_pass: str = field(default="", repr=False)
    cacert: str = ""
    sni: str = ""

    @classmethod
    def from_environment(cls, prefix: str = VARIABLE_PREFIX) -> TlsOptions:
        """Returns the options in the variables that start with `prefix`. Raises ConfigError."""
        given = {name: os.environ.get(prefix + name.upper(), "") for name in FLAGS}
        return cls(**given, key_pass=password_from_environment(f"{prefix}KEY_PASS"))

    @classmethod
    def of_node(cls, config: Config) -> TlsOptions:
        """Returns the options that present a node's own certificate, and trust its CAs."""
        authorities = config.tls_ca_cert_file or config.tls_ca_cert_dir
        cert, key, cacert = (str(path or "") for path in (config.tls_cert_file, config.tls_key_file, authorities))
        return cls(cert, key, config.tls_key_file_pass, cacert)

    @classmethod
    def from_query(cls, query: str) -> TlsOptions:
        given = dict(parse_qsl(query, errors="surrogateescape"))
        return cls(**{name: given.get(parameter, "") for name, parameter in _PARAMETERS.items()})

    def as_query(self) -> str:
        given = {_PARAMETERS[name]: value for name, value in asdict(self).items() if value}
        return urlencode(given, errors="surrogateescape")

    def with_defaults(self, defaults: TlsOptions) -> TlsOptions:
        """Fills the unset options from `defaults`. A certificate is never combined with the key of another one."""
        if self.cert and defaults.cert:
            defaults = replace(defaults, key="")
        return replace(defaults, **{name: value for name, value in asdict(self).items() if value})

    def context(self) -> ssl.SSLContext:
        """Returns a context that verifies certificates and host names. Raises TlsOptionError.

        It omits the strict RFC 5280 checks, which CA certificates made with `openssl req -x509` fail. As a node does,
        it trusts an intermediate CA without its root.
        """
        context = self._trusting_context()
        context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        if self.cert:
            self._load_certificate(context)
        elif self.key:
            raise TlsOptionError("cert", f"the key {self.key} needs its certificate")
        try:
            context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname=self.sni or "localhost")
        except (ValueError, TypeError, ssl.SSLError):
            raise TlsOptionError("sni", f"{self.sni} is not a host name") from None
        return context

    def _trusting_context(self) -> ssl.SSLContext:
        if not self.cacert:
            return ssl.create_default_context()
        if os.path.isdir(self.cacert):  # noqa: PTH112 - unlike Path.is_dir, it never raises
            return ssl.create_default_context(capath=self.cacert)
        _read_pem("cacert", self.cacert, "CERTIFICATE")
        try:
            return ssl.create_default_context(cafile=self.cacert)
        except ssl.SSLError:
            raise TlsOptionError("cacert", f"{self.cacert} has a corrupt certificate") from None

    def _load_certificate(self, context: ssl.SSLContext) -> None:
        key = self.key or self.cert
        chain = _read_pem("cert", self.cert, "CERTIFICATE")
        is_encrypted = b"ENCRYPTED" in _read_pem("key", key, "PRIVATE KEY")
        try:
            context.load_cert_chain(self.cert, key, os.fsencode(self.key_pass))
        except ssl.SSLError as error:
            if problem := order_problem(chain):
                raise TlsOptionError("cert", f"{self.cert} {problem}") from None
            if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise TlsOptionError("key", f"{key} is not the key of the certificate {self.cert}") from None
            if is_encrypted:
                raise TlsOptionError("key_pass", f"{key} is encrypted; its passphrase is missing or wrong") from None
            raise TlsOptionError("cert", f"{self.cert} or its key is unusable: {error.reason or 'corrupt'}") from None


class ClientTls:
    """A thread-safe source of the context for `options`, which it rebuilds when their files have changed.

    The constructor raises TlsOptionError.

    Attributes:
        is_of_node: a node uses it on behalf of others, who must not get the user that its certificate may name.
    """

    def __init__(self, options: TlsOptions) -> None:
        self.is_of_node = False
        self._options = options
        self._paths = [Path(name) for name in (options.cert, options.key, options.cacert) if name]
        self._adjustments: list[Callable[[ssl.SSLContext], None]] = []
        self._lock = threading.Lock()
        self._stamp = stamp_of(self._paths)
        self._rejected: Stamp | None = None
        self._context = options.context()

    def adjust(self, adjustment: Callable[[ssl.SSLContext], None]) -> None:
        """Applies `adjustment` to the current context and to all later ones."""
        adjustment(self._context)
        self._adjustments.append(adjustment)

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection. While the files are unusable, that is the previous one."""
        with self._lock:
            if (stamp := stamp_of(self._paths)) != self._stamp:
                try:
                    self._context, self._stamp = self._rebuild(), stamp
                except (OSError, ValueError) as error:
                    if stamp != self._rejected:
                        _log_not_renewed(str(error))
                    self._rejected = stamp
            return self._context

    def _rebuild(self) -> ssl.SSLContext:
        for path in self._paths:
            if problem := reload_problem(path):
                raise ValueError(problem)
        context = self._options.context()
        for adjustment in self._adjustments:
            adjustment(context)
        return context


def _log_not_renewed(reason: str) -> None:
    import structlog  # slow to import, and most tools have no log

    if structlog.is_configured():  # otherwise it would print to standard output, which may carry an export
        structlog.get_logger().warning("certificates_not_renewed", reason=reason)


def _read_pem(option: str, file: str, kind: str) -> bytes:
    """Returns the contents of `file`, which must have a PEM block of this kind. OpenSSL's errors name no file."""
    if is_pipe(Path(file)):  # OpenSSL reads it again
        raise TlsOptionError(option, f"{file} is not a regular file")
    try:
        data = Path(file).read_bytes()
    except OSError as error:
        raise TlsOptionError(option, f"{file}: {error.strerror}") from None
    if problem := pem_problem(data, kind):
        raise TlsOptionError(option, f"{file} {problem}")
    return data


def move_to_environment(flags: Mapping[str, str]) -> dict[str, str]:
    """Sets the variables of the TLS options among `flags`, and returns the other flags.

    A node reads the variables when it joins a cluster, and the nodes of `respkv cluster` inherit them.
    """
    os.environ.update({VARIABLE_PREFIX + name.upper(): flags[name] for name in FLAGS if name in flags})
    return {name: value for name, value in flags.items() if name not in FLAGS}


def explain_handshake(error: OSError, options: TlsOptions) -> str:
    """Describes a failed TLS handshake, with the remedy."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"certificate verify failed: {error.verify_message.rstrip('.')}"
        if error.verify_code in _WRONG_NAME:
            return f"{reason}; connect to a name that the certificate lists, or give that name with --sni"
        if error.verify_code in _UNKNOWN_ISSUER and options.cacert:
            return f"{reason}; the server's certificate is not signed by a CA in {options.cacert}"
        if error.verify_code in _UNKNOWN_ISSUER:
            return f"{reason}; give the CA of the server's certificate with --cacert"
        return reason
    if isinstance(error, TimeoutError) or getattr(error, "reason", "") == "WRONG_VERSION_NUMBER":
        return "no answer to the TLS handshake; check that this is a TLS port, or use redis://"
    return f"the TLS handshake failed ({describe_error(error)}); {explain_rejection(options)}"


def explain_rejection(options: TlsOptions) -> str:
    """Returns the remedy for a TLS connection that the server ends before its first reply.

    With TLS 1.3 a server verifies the client after the client's handshake is complete, and may not say why it closes.
    """
    if options.cert:
        return f"check that the server trusts the client certificate {options.cert}, and that this is a client port"
    return "the server probably requires a client certificate: give one with --cert and --key"


def describe_error(error: OSError) -> str:
    """Describes a socket error, without OpenSSL's source locations."""
    if isinstance(error, ssl.SSLError):
        return (getattr(error, "reason", None) or "connection closed").lower().replace("_", " ")
    return str(error.strerror or error)
