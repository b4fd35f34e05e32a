"""A minimal blocking RESP2 client for the command-line tools: one connection, one command at a time.

Applications should use an ordinary Redis client.
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any, Final, Self
from urllib.parse import SplitResult, unquote, urlsplit

import hiredis

from respkv.admin.client_name import CLIENT_NAME, RESERVE_CLAIM
from respkv.admin.tls import (
    NODE_OPTIONS,
    ClientTls,
    TlsOptionError,
    TlsOptions,
    describe_error,
    explain_handshake,
    explain_rejection,
)
from respkv.config import Config, ConfigError
from respkv.replies import errors
from respkv.text.address import HostPort, connect_host

READ_BYTES: Final = 1 << 16
_CONNECT_S: Final = 5.0
_PLAIN_SCHEMES: Final = ("redis", "valkey")
_TLS_SCHEMES: Final = ("rediss", "valkeys")
_URL_FORM: Final = "must look like redis://[[user]:password@]host:port (or rediss://)"
_ENCODE: Final = "percent-encode characters such as / ? # [ ] in a password"
_ANNOUNCED: Final = (
    "; {} announces this address, and a Redis Cluster is read from each of its masters: run the command where they are"
    " reachable, or set cluster-announce-ip and cluster-announce-port on them"
)


class ClientError(Exception):
    """The server is unreachable, broke the protocol, or sent an error reply.

    `code` is the first word of the error reply, and empty if there was none.
    """

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.code = code


@contextmanager
def ignoring_refusal() -> Iterator[None]:
    """Suppresses an error reply, but not a failure of the connection."""
    try:
        yield
    except ClientError as error:
        if not error.code:
            raise


def error_code(reply: object) -> str:
    """Returns the first word of an error reply or its text, such as `MOVED`."""
    return str(reply).split(" ", 1)[0]


class Outcome(Enum):
    """What an error says about its command. This is the table of "Errors and retries" in docs/clients.md."""

    NOT_APPLIED = auto()
    """The command was not applied, and may succeed after a short pause."""
    NEEDS_OPERATOR = auto()
    """The command was not applied, and fails until a resource is freed or the server accepts writes again."""
    UNKNOWN = auto()
    """The command may have been applied, or may still be."""
    PERMANENT = auto()
    """A retry would fail in the same way."""


_OUTCOMES: Final = {
    **dict.fromkeys(("BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "TRYAGAIN"), Outcome.NOT_APPLIED),
    **dict.fromkeys(("MISCONF", "NOREPLICAS", "OOM", "READONLY"), Outcome.NEEDS_OPERATOR),
    **dict.fromkeys(("", "TIMEOUT"), Outcome.UNKNOWN),
}


def outcome_of(code: str) -> Outcome:
    """Classifies an error code of respkv or Redis. The empty code stands for a failed connection."""
    return _OUTCOMES.get(code, Outcome.PERMANENT)


def is_transient(failure: object) -> bool:
    """Whether `failure`, a ClientError or any reply, is an error that usually ends without an operator."""
    if not isinstance(failure, (ClientError, hiredis.ReplyError)):
        return False
    code = failure.code if isinstance(failure, ClientError) else error_code(failure)
    return outcome_of(code) in (Outcome.NOT_APPLIED, Outcome.UNKNOWN)


def uses_tls(url: str) -> bool:
    return url.partition("://")[0].lower() in _TLS_SCHEMES


def split_url(url: str) -> SplitResult:
    """Splits one server's URL, whose scheme is optional. Raises ValueError, which never quotes the URL."""
    try:
        parts = urlsplit(url if "://" in url else f"redis://{url}")
        _ = parts.port  # validates it
    except ValueError:
        raise ValueError(f"{_URL_FORM}: the host or port is invalid; {_ENCODE}") from None
    if "@" in parts.path + parts.query + parts.fragment:
        raise ValueError(f"{_URL_FORM}: {_ENCODE}")
    if parts.scheme not in (*_PLAIN_SCHEMES, *_TLS_SCHEMES) or not parts.hostname:
        raise ValueError(_URL_FORM)
    return parts


@dataclass(frozen=True)
class Address:
    """A server to connect to, with the credentials to use, and the TLS context with the options that it was made of.

    Attributes:
        relay_to: the node that runs the commands, if the server only relays them (CLUSTER RELAY).
        announced_by: the server that has named this address, for error messages; empty if the user has.
    """

    host: str
    port: int
    password: str = field(default="", repr=False)
    user: str = ""
    tls: ClientTls | None = field(default=None, compare=False, repr=False)
    tls_options: TlsOptions = field(default=TlsOptions(), compare=False, repr=False)
    relay_to: str = ""
    announced_by: str = field(default="", compare=False, repr=False)

    @classmethod
    def parse(cls, url: str) -> Address:
        """Parses `redis[s]://[[user]:password@]host[:port]` or `host:port`. Raises ValueError(reason).

        The reason never quotes the URL, because the password can be anywhere in a malformed one. A `rediss` URL may
        have `TlsOptions` as query parameters. `valkey` and `valkeys` are synonyms of the two schemes.
        """
        parts = split_url(url)
        if parts.path not in ("", "/", "/0"):
            unwanted = "a database number" if parts.path[1:].isdigit() else "a path"
            raise ValueError(f"{_URL_FORM}, without {unwanted}")
        password = unquote(parts.password or "", errors="surrogateescape")
        address = cls(parts.hostname or "", parts.port or 6379, password, unquote(parts.username or ""))
        return address.with_tls(TlsOptions.from_query(parts.query)) if parts.scheme in _TLS_SCHEMES else address

    def with_tls(self, options: TlsOptions) -> Address:
        """Returns this address for a TLS connection with `options`. Raises TlsOptionError."""
        return replace(self, tls=ClientTls(options), tls_options=options)

    def with_node_tls(self, config: Config) -> Address:
        """Returns this address for a TLS connection whose options default to the environment, then to a node's files.

        As between nodes, a certificate from the node's CA is accepted whatever names it lists. Raises ConfigError.
        """
        own = TlsOptions.of_node(config)
        options = self.tls_options.with_defaults(TlsOptions.from_environment()).with_defaults(own)
        try:
            tls = ClientTls(options)
        except TlsOptionError as error:
            is_own = getattr(options, error.option) == getattr(own, error.option)
            raise ConfigError(NODE_OPTIONS[error.option] if is_own else error.describe_option(), str(error)) from None

        def use_node_settings(context: ssl.SSLContext) -> None:
            if config.tls_ciphers:
                with suppress(ssl.SSLError):  # the node itself reports an invalid list
                    context.set_ciphers(config.tls_ciphers)
            if own.cacert and options.cacert == own.cacert:
                context.check_hostname = bool(options.sni)
                if config.tls_ca_cert_dir is not None:
                    context.load_verify_locations(capath=config.tls_ca_cert_dir)

        tls.adjust(use_node_settings)
        tls.is_of_node = not self.tls_options.cert
        return replace(self, tls=tls, tls_options=options)

    def of_node(self, config: Config) -> Address:
        """Returns this address of a local node, with TLS if the port is a TLS port. Raises ConfigError."""
        if self.port not in (config.tls_port, config.tls_cluster_port):
            return self
        address = self.with_node_tls(config)

        def trust_local_node(context: ssl.SSLContext) -> None:
            context.check_hostname = False  # a certificate seldom lists the loopback address
            if not address.tls_options.cacert:
                context.verify_mode = ssl.CERT_NONE

        assert address.tls is not None
        address.tls.adjust(trust_local_node)
        return address

    @classmethod
    def local(cls, bind: str, port: int) -> Address:
        """Returns the address for connecting to a local node that listens on `bind`; a wildcard becomes loopback."""
        return cls(connect_host(bind), port)

    def __str__(self) -> str:
        return str(HostPort(self.host, self.port))


class Client:
    """A connection, opened by the constructor. Any method may raise ClientError.

    After a timeout or a protocol error, every command fails, because a late reply could pass for its own.
    With `is_admin`, it may use one of the connections that a node keeps for administrators beyond `maxclients`.
    """

    _prefix: tuple[str, ...] = ()  # the words before each command

    def __init__(self, address: Address, timeout_s: float = 2.0, *, is_admin: bool = False) -> None:
        self.address = address
        self._reader = hiredis.Reader()
        self._failure = ""
        if address.relay_to:
            self._prefix = ("CLUSTER", "RELAY", address.relay_to)
        # Appended to connection errors until the first reply. Peer and TLS ports close on a plain command.
        self._hint = f"; check that {address} is a client port, not a peer port, and use rediss:// if it needs TLS"
        if address.tls is not None:
            self._hint = f"; {explain_rejection(address.tls_options)}"
        try:
            self._socket = connect(address, timeout_s)
        except OSError as error:
            hint = _ANNOUNCED.format(address.announced_by) if address.announced_by else ""
            raise ClientError(f"cannot connect to {address}: {describe_error(error)}{hint}") from None
        try:
            if is_admin:
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # the claim has no reply
                with suppress(OSError):  # the first command reports it
                    self._socket.sendall(RESERVE_CLAIM)
            if address.password:
                self._call_server("AUTH", *filter(None, (address.user, address.password)))
            elif address.tls is not None and address.tls.is_of_node:
                self._call_server("RESET")
        except ClientError:
            self.close()
            raise

    @property
    def local_host(self) -> str:
        """This end's IP address."""
        return str(self._socket.getsockname()[0])

    def call(self, *args: str | bytes) -> Any:
        """Sends one command and returns its reply: bytes, int, None or a list of these."""
        return self._call_server(*self._prefix, *args)

    def _call_server(self, *args: str | bytes) -> Any:
        """Works like `call`, but the command is never relayed."""
        self.send(hiredis.pack_command(encoded(args)))  # type: ignore[arg-type]  # it takes any length
        reply = self._read_replies(1)[0]
        if isinstance(reply, hiredis.ReplyError):
            raise ClientError(str(reply), error_code(reply))
        return reply

    def identify(self) -> None:
        """Names the connection `CLIENT_NAME` if the server allows it. No ACL rule can deny HELLO, unlike CLIENT."""
        try:
            self._call_server("HELLO", "2", "SETNAME", CLIENT_NAME)
        except ClientError as error:
            if not error.code or str(error).startswith(errors.max_clients().text):  # the connection is closed
                raise

    def send(self, data: bytes) -> None:
        """Sends commands that are already encoded, without waiting."""
        if self._failure:
            raise ClientError(self._failure)
        try:
            self._socket.sendall(data)
        except OSError as error:
            raise self._no_answer(error) from None

    def _read_replies(self, count: int) -> list[Any]:
        """Reads the next `count` replies."""
        found: list[Any] = []
        try:
            while len(found) < count:
                reply = self._reader.gets()
                if reply is not False:
                    found.append(reply)
                elif data := self._socket.recv(READ_BYTES):
                    self._reader.feed(data)
                    self._hint = ""
                else:
                    raise self._fail(f"the server closed the connection{self._hint}")
        except OSError as error:
            raise self._no_answer(error) from None
        except hiredis.ProtocolError as error:
            raise self._fail(f"not a Redis server: {error}") from None
        return found

    def _no_answer(self, error: OSError) -> ClientError:
        hint = self._hint if isinstance(error, (ConnectionError, ssl.SSLError)) else ""
        return self._fail(f"no answer: {describe_error(error)}{hint}")

    def _fail(self, reason: str) -> ClientError:
        self._failure = reason
        return ClientError(reason)

    def text(self, *args: str | bytes) -> str:
        """Sends one command and returns its string reply, decoded."""
        reply = self.call(*args)
        if not isinstance(reply, bytes):
            raise ClientError(f"unexpected reply to {args[0]!r}: {reply!r}")
        return reply.decode(errors="replace")

    def abort(self) -> None:
        """Makes the current and all later calls fail. Another thread may call it."""
        with suppress(OSError):
            socket.socket.shutdown(
                self._socket, socket.SHUT_RDWR
            )  # the method of a TLS socket would drop the encryption

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connect(address: Address, timeout_s: float) -> socket.socket:
    """Opens a connection, with TLS if the address has a context. Raises OSError."""
    found = socket.create_connection((address.host, address.port), min(timeout_s, _CONNECT_S))
    if address.tls is not None:
        try:
            found = address.tls.context().wrap_socket(found, server_hostname=address.tls_options.sni or address.host)
        except OSError as error:
            found.close()
            raise ConnectionError(explain_handshake(error, address.tls_options)) from None
    found.settimeout(timeout_s)
    return found


def encoded(words: tuple[str | bytes, ...]) -> tuple[bytes, ...]:
    return tuple(word if isinstance(word, bytes) else word.encode(errors="surrogateescape") for word in words)


def as_dict(words: list[Any]) -> dict[bytes, Any]:
    """Converts a RESP2 map, which is a flat list of names and values, to a dict."""
    return dict(zip(words[::2], words[1::2], strict=True))


def parse_info(text: str) -> dict[str, str]:
    """Parses the `name:value` lines of INFO. Other servers leave separators such as U+2028 in users' text."""
    pairs = (line.partition(":") for line in re.split(r"\r?\n", text) if ":" in line and not line.startswith("#"))
    return {name: value for name, _, value in pairs}


def parse_shards(info: dict[str, str]) -> dict[int, dict[str, str]]:
    """Parses INFO's `shard0:role=leader,term=3,...` lines into shard -> field -> value."""
    shards = {}
    for name, value in info.items():
        if name.startswith("shard") and name[5:].isdecimal() and "=" in value:
            pairs = (part.partition("=") for part in value.split(","))
            shards[int(name[5:])] = {field: found for field, _, found in pairs}
    return dict(sorted(shards.items()))
