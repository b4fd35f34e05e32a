"""How the tools tell Sentinels from data servers, which password each gets, and how they watch the master."""

from __future__ import annotations

from dataclasses import dataclass, field
from queue import SimpleQueue

import hiredis
import pytest

from respkv.admin import client
from respkv.admin.client import Address, ClientError
from respkv.admin.master import Master
from respkv.admin.sentinels import SentinelOptions
from respkv.constants.tunables import Tunables

HOST, DATA_PORT, SENTINEL_PORT = "127.0.0.1", 6379, 26379
OWN_LOGIN = SentinelOptions(password="own-secret")
DATA_REPLIES = {b"ECHO": b"$0\r\n\r\n", b"QUIT": b"+OK\r\n", b"INFO": b"$11\r\nrole:master\r\n"}
SENTINEL_REPLIES = {
    b"SENTINEL MASTERS": b"*1\r\n" + hiredis.pack_command(("name", "app")),
    b"SENTINEL GET-MASTER-ADDR-BY-NAME": hiredis.pack_command((HOST, DATA_PORT)),
    b"SENTINEL SENTINELS": b"*0\r\n",
}


@dataclass
class Server:
    """A mock. With `hides_commands` it answers NOAUTH to an unknown command, as Valkey 9 does."""

    replies: dict[bytes, bytes]
    password: bytes
    hides_commands: bool
    open_commands: tuple[bytes, ...] = (b"QUIT",)
    offered: set[bytes] = field(default_factory=set)


class Socket:
    def __init__(self, server: Server) -> None:
        self._server, self._is_logged_in, self._reply = server, False, b""

    def sendall(self, data: bytes) -> None:
        reader = hiredis.Reader()
        reader.feed(data)
        self._reply = self._execute(reader.gets())

    def _execute(self, words: list[bytes]) -> bytes:
        server = self._server
        if words[0] == b"AUTH":
            server.offered.add(words[-1])
            self._is_logged_in = words[-1] == server.password
            return b"+OK\r\n" if self._is_logged_in else b"-WRONGPASS invalid username-password pair\r\n"
        reply = server.replies.get(words[0]) or server.replies.get(b" ".join(words[:2]))
        needs_login = words[0] not in server.open_commands if reply else server.hides_commands
        if needs_login and not self._is_logged_in:
            return b"-NOAUTH Authentication required.\r\n"
        return reply or b"-ERR unknown command '%s'\r\n" % words[0]

    def recv(self, _size: int) -> bytes:
        return self._reply

    def close(self) -> None: ...


@pytest.fixture(params=["redis", "valkey"])
def servers(request, monkeypatch) -> tuple[Server, Server]:
    """A master and its Sentinel."""
    data = Server(DATA_REPLIES, b"data-secret", request.param == "valkey")
    sentinel = Server(SENTINEL_REPLIES, b"own-secret", request.param == "valkey")
    by_port = {DATA_PORT: data, SENTINEL_PORT: sentinel}
    monkeypatch.setattr(client, "connect", lambda address, _timeout_s: Socket(by_port[address.port]))
    return data, sentinel


def master_of(*ports: int, password: str = "data-secret", options: SentinelOptions = OWN_LOGIN) -> Master:
    master = Master([Address(HOST, port, password) for port in ports], options, tunables=Tunables(import_retry_s=0.001))
    assert master.locate().port == DATA_PORT
    return master


@pytest.mark.parametrize("password", ["data-secret", "wrong", ""])
@pytest.mark.parametrize("ports", [[DATA_PORT], [SENTINEL_PORT], [DATA_PORT, SENTINEL_PORT]], ids=str)
def test_no_server_gets_the_password_of_the_other_kind(servers, ports, password):
    data, sentinel = servers
    assert master_of(*ports, password=password).can_move == (SENTINEL_PORT in ports)
    assert data.offered <= {password.encode()}
    assert sentinel.offered <= {b"own-secret"}


def test_a_sentinel_that_refuses_its_password_does_not_get_that_of_the_master(servers):
    with pytest.raises(ClientError, match="RESPKVCLI_SENTINEL_AUTH"):
        master_of(SENTINEL_PORT, options=SentinelOptions(password="wrong"))
    assert servers[1].offered == {b"wrong"}


def test_a_sentinel_without_a_login_of_its_own_gets_that_of_the_master(servers):
    servers[1].password = b"data-secret"
    assert master_of(SENTINEL_PORT, options=SentinelOptions()).can_move


def test_a_data_server_that_refuses_even_quit_is_recognized_after_the_login(servers):
    servers[0].open_commands = ()
    assert not master_of(DATA_PORT, options=SentinelOptions()).can_move


def test_a_watcher_learns_the_last_known_master_although_its_own_searches_fail(servers):
    """Otherwise an import would stay at a deposed master, and wait forever for the writes of the new one."""
    master, found = master_of(SENTINEL_PORT), SimpleQueue()
    servers[1].password = b"changed"
    with master.watching(found.put):
        assert found.get(timeout=10) == master.address
    assert "refuses the login" in master.problem
