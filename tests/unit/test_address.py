"""Classification and formatting of host addresses."""

from __future__ import annotations

import pytest

from respkv.config import Config
from respkv.server.auth.access import Access
from respkv.server.clients.sockets import address_of, is_loopback_client
from respkv.text.address import HostPort, connect_host, is_loopback
from tests.support.clock import stopped_clock

LOOPBACK = ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1", "localhost"]
REMOTE = ["192.0.2.1", "::", "::1234", "::ffff:192.0.2.1", "127.example.com", "localhost.example.com"]


@pytest.mark.parametrize("host", LOOPBACK + REMOTE)
def test_every_check_agrees_on_what_is_loopback(host: str) -> None:
    expected = host in LOOPBACK
    assert is_loopback(host) is expected
    assert is_loopback_client(address_of((host, 6379))) is expected
    assert (Access.without_clients(Config(bind=f"-{host}"), stopped_clock()).warning() is None) is expected


def test_an_ipv6_host_is_formatted_in_brackets() -> None:
    assert [str(HostPort(host, 1)) for host in ("::1", "127.0.0.1", "db")] == ["[::1]:1", "127.0.0.1:1", "db:1"]


def test_a_wildcard_listener_is_reached_over_loopback() -> None:
    assert list(map(connect_host, ("0.0.0.0", "-::", "-192.0.2.1"))) == ["127.0.0.1", "::1", "192.0.2.1"]
