"""Classifies and formats host addresses, without resolving names."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

IPV6_LOOPBACK: Final = "::1"
_LOOPBACK_OF_WILDCARD: Final = {"0.0.0.0": "127.0.0.1", "::": IPV6_LOOPBACK}  # noqa: S104 - nothing is bound here


class HostPort(NamedTuple):
    """A TCP endpoint. Its string form is `host:port`, with brackets around an IPv6 address."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_loopback(host: str) -> bool:
    """Whether `host` is `localhost` or a loopback address, including an IPv4-mapped one."""
    try:
        address = ip_address(host)
    except ValueError:
        return host == "localhost"
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return (mapped or address).is_loopback


def connect_host(bind_address: str) -> str:
    """Returns the host that a local client uses for one address of the `bind` option: loopback for a wildcard.

    A leading `-`, which marks the address as optional, is removed.
    """
    host = bind_address.removeprefix("-")
    return _LOOPBACK_OF_WILDCARD.get(host, host)
