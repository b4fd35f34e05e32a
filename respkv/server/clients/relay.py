"""Carries a tool's commands over a link to a node whose client ports the tool cannot reach (CLUSTER RELAY).

The *origin* is the node that the client is connected to. For each of its clients, the *destination* opens a *relayed
connection*: an ordinary client connection without a socket, which has the client's user and address. ACL rules,
`protected-mode` and `maxclients` with its reserve therefore apply there too, and it can hold a snapshot of BACKUP. If
either connection or the link closes, so do both connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

import hiredis
import msgspec

from respkv.acl.user import User
from respkv.admin.client_name import CLIENT_NAME
from respkv.config.live import Live
from respkv.net.schema import BadMessage, Count, Message
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.replies.reply import Encoded, RespError
from respkv.resp.encoder import encode
from respkv.server.clients.connection import Connection
from respkv.shard.pipeline.callers import OnReply

_LOOPBACK: Final = "127.0.0.1"
_OUTPUT_BYTES_MAX: Final = 1 << 20  # decoding a larger message would stall the origin


class RelayRequest(Message, tag=71):
    """One command of the origin's client `client`, which is connected from `host` and `port`.

    `has_password` says whether the origin requires one of `user`. Nodes differ in that while a password is introduced.
    """

    client: Count
    host: str
    port: Count
    user: bytes
    has_password: bool
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    args: Annotated[list[bytes], msgspec.Meta(min_length=1)]


class RelayEnd(Message, tag=72):
    """The origin's client has disconnected."""

    client: Count


class RelayOutput(Message, tag=73):
    """The next part of an encoded reply."""

    client: Count
    data: bytes


class RelayClosed(Message, tag=74):
    """The destination has closed the relayed connection."""

    client: Count


class _Transport(asyncio.Transport):
    """The transport of a relayed connection. It needs no flow control, because a client has one request in flight."""

    def __init__(
        self, protocol: asyncio.Protocol, addresses: dict[str, Any], send: Callable[[bytes], object],
        on_close: Callable[[], None],
    ) -> None:  # fmt: skip
        super().__init__(addresses)
        self._protocol: Any = protocol
        self._send = send
        self._on_close = on_close
        self._is_closed = False

    def feed(self, data: bytes) -> None:
        if not self._is_closed:
            self._protocol.data_received(data)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        for start in range(0, 0 if self._is_closed else len(data), _OUTPUT_BYTES_MAX):
            self._send(bytes(data[start : start + _OUTPUT_BYTES_MAX]))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
            self._on_close()

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._is_closed

    def can_write_eof(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


@dataclass
class _Route:
    """A client's use of one destination. `answer` is set while a reply is awaited, of which `parts` have arrived."""

    connection: Connection
    answer: OnReply | None = None
    parts: list[bytes] = field(default_factory=list)
    reader: hiredis.Reader = field(default_factory=hiredis.Reader)


class Relay(Service):
    """This node's part in relaying, as an origin and as a destination.

    Args:
        clients: this node's connections by client ID.
        connect: returns a new connection to the standalone view.
        user_named: returns the ACL user with a name, if there is one.
    """

    messages = (RelayRequest, RelayEnd, RelayOutput, RelayClosed)

    def __init__(
        self,
        config: Live,
        messenger: Messenger,
        *,
        clients: Mapping[int, Connection],
        connect: Callable[[], Connection],
        user_named: Callable[[bytes], User | None],
    ) -> None:
        self._config = config
        self._messenger = messenger
        self._clients = clients
        self._connect = connect
        self._user_named = user_named
        self._routes: dict[tuple[str, int], _Route] = {}  # by destination and client
        self._relayed: dict[tuple[str, int], _Transport] = {}  # by origin and client

    def receive(self, peer: str, message: RelayRequest | RelayEnd | RelayOutput | RelayClosed) -> None:
        key = peer, message.client
        if isinstance(message, RelayRequest):
            self._execute(peer, message)
        elif isinstance(message, RelayOutput):
            self._collect(key, message.data)
        elif isinstance(message, RelayClosed):
            self._disconnect(key)
        elif key in self._relayed:
            self._relayed[key].close()

    def link_down(self, peer: str) -> None:
        for key in [key for key in self._routes if key[0] == peer]:
            self._disconnect(key)
        for key in [key for key in self._relayed if key[0] == peer]:
            self._relayed[key].close()

    # -- as the origin

    def check_reachable(self, node: str) -> None:
        """Raises RespError unless commands can be relayed to the member `node`."""
        if node != self._messenger.node and node not in self._messenger.peers:
            raise RespError(f"TRYAGAIN this node is not connected to {node}")

    def forward(self, node: str, connection: Connection, args: list[bytes], answer: OnReply) -> None:
        """Runs a command on `node`, and calls `answer` with its reply. Send the client's next command after that."""
        session = connection.session
        host, _, port = (f"{_LOOPBACK}:0" if session.is_unix else session.address).rpartition(":")
        self._routes.setdefault((node, session.id), _Route(connection)).answer = answer
        login = session.user.name, not session.user.open
        request = RelayRequest(0, session.id, host.strip("[]"), int(port), *login, session.protocol, args)
        if not self._messenger.send(node, request):  # it is shutting down
            asyncio.get_running_loop().call_soon(self._disconnect, (node, session.id))

    def _collect(self, key: tuple[str, int], data: bytes) -> None:
        route = self._routes.get(key)
        if route is None or route.answer is None:
            return
        route.reader.feed(data)
        try:
            is_complete = route.reader.gets() is not False
        except hiredis.ProtocolError as error:
            raise BadMessage(f"RelayOutput: {error}") from None
        route.parts.append(data)
        if is_complete:
            answer, reply = route.answer, Encoded(b"".join(route.parts))
            route.answer, route.parts = None, []
            asyncio.get_running_loop().call_soon(answer, reply)  # this node may be writing its clients' replies

    def _disconnect(self, key: tuple[str, int]) -> None:
        """Closes the client's connection, because it has lost the state of the relayed one."""
        if (route := self._routes.pop(key, None)) is not None:
            loop = asyncio.get_running_loop()
            if route.answer is not None:
                loop.call_soon(route.answer, RespError(f"TIMEOUT the connection to {key[0]} was closed"))
            loop.call_soon(route.connection.close_when_drained)

    def tick(self) -> None:
        for node, client in [key for key in self._routes if key[1] not in self._clients]:
            answer = self._routes.pop((node, client)).answer
            self._messenger.send(node, RelayEnd(0, client))
            if answer is not None:
                answer(None)

    # -- as the destination

    def _execute(self, origin: str, request: RelayRequest) -> None:
        transport = self._relayed.get((origin, request.client)) or self._open(origin, request)
        if transport is not None:
            asyncio.get_running_loop().call_soon(transport.feed, encode(list(request.args), 2))

    def _open(self, origin: str, request: RelayRequest) -> _Transport | None:
        client, send, user = request.client, self._messenger.send, self._user_named(request.user)
        if user is None:  # it was deleted, or has not been replicated to this node yet
            send(origin, RelayClosed(0, client))
            return None

        def on_close() -> None:
            del self._relayed[origin, client]
            send(origin, RelayClosed(0, client))

        connection = self._connect()
        connection.session.claims_reserve = True
        addresses = {"sockname": (_LOOPBACK, self._config.config.port), "peername": (request.host, request.port)}
        transport = _Transport(connection, addresses, lambda data: send(origin, RelayOutput(0, client, data)), on_close)
        self._relayed[origin, client] = transport
        connection.connection_made(transport)
        if request.has_password or user.open:  # otherwise its commands get NOAUTH
            connection.authenticated(user)
        connection.session.protocol, connection.session.name = request.protocol, CLIENT_NAME.encode()
        return transport
