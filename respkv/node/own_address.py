"""Keeps a node reachable if its own host name resolves to a loopback address on its machine.

Debian and cloud-init map a machine's name to 127.0.1.1 in `/etc/hosts`, while other machines resolve that name to its
network address. A node without `bind` would then listen where no peer can reach it. It therefore also listens on its
*routed addresses*: the local addresses from which this machine reaches the members on other machines.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

import structlog

from respkv.cluster import map_store
from respkv.config import Config
from respkv.config.guessable import is_example_secret
from respkv.net import resolver
from respkv.text.address import is_loopback

log = structlog.get_logger()

_ANY_PORT: Final = 9
_REMEDY: Final = (
    "set bind to this machine's network address, or make the name resolve to that address in /etc/hosts, and restart"
    " the node"
)


async def with_routed_addresses(config: Config, lookup_s: float) -> Config:
    """Returns `config` with the routed addresses that the node needs, or logs why other machines cannot reach it.

    It adds none if `bind` is set, or if the cluster secret is unset or public. Each lookup may take `lookup_s`.
    """
    if not config.cluster.secret:
        return config
    hosts = [address.removeprefix("-") for address in config.bind_addresses]
    own = await _resolve(hosts, lookup_s)
    if not all(own) or not all(_is_local(address) for addresses in own for address in addresses):
        return config
    members = await _resolve(_other_hosts(config), lookup_s)
    remote = [address for addresses in members for address in addresses if not _is_on_this_machine(address)]
    name = next((host for host in hosts if not _names_loopback(host)), None)
    if name is None:
        if remote and not _names_loopback(config.self_node.host):
            reason = f"the node listens only on {config.bind}, which the member at {remote[0]} cannot reach"
            log.warning("listening_on_loopback", reason=reason, remedy="add this machine's network address to bind")
        return config
    cause = f"{name} resolves to the loopback address {own[hosts.index(name)][0]} on this machine"
    routed = tuple(dict.fromkeys(filter(None, map(_source_for, remote))))
    if routed and not config.has_bind and not is_example_secret(config.cluster.secret):
        log.info("listening_on_routed_addresses", addresses=" ".join(routed), reason=cause)
        return replace(config, routed_addresses=routed)
    if remote or not members or not all(members):
        log.warning("listening_on_loopback", reason=f"{cause}, so other machines cannot reach the node", remedy=_REMEDY)
    return config


def _other_hosts(config: Config) -> set[str]:
    """Returns the hosts of the other members in the stored cluster map, in `cluster.nodes` and in `join`."""
    hosts = {node.host for node in config.cluster.nodes if node.id != config.node}
    if (stored := map_store.read(config.dir)) is not None:
        hosts |= {node.host for node in stored.map.topology.nodes if node.id != config.node}
    for member in filter(None, config.join.split(",")):
        with suppress(ValueError):  # joining reports it
            hosts.add(urlsplit(member.strip() if "://" in member else f"//{member.strip()}").hostname or "")
    return hosts - {""}


async def _resolve(hosts: Iterable[str], lookup_s: float) -> list[tuple[str, ...]]:
    """Returns the IP addresses of each host; none if its lookup fails."""

    async def addresses_of(host: str) -> tuple[str, ...]:
        with suppress(resolver.LookupFailed):
            return await resolver.to_dial(host, lookup_s)
        return ()

    return await asyncio.gather(*map(addresses_of, hosts))


def _names_loopback(host: str) -> bool:
    """Whether `host` means loopback on every machine."""
    return is_loopback(host) or "localhost" in host or host == "ip6-loopback"


def _is_local(address: str) -> bool:
    """Whether an address is of no use to other machines. Some resolvers add link-local ones to the machine's name."""
    return is_loopback(address) or (":" in address and ip_address(address).is_link_local)


def _is_on_this_machine(address: str) -> bool:
    return _is_local(address) or _source_for(address) == address


def _source_for(address: str) -> str | None:
    """Returns the local address of connections to `address`, or None without a route. It sends no packet."""
    with suppress(OSError), socket.socket(resolver.family_of(address), socket.SOCK_DGRAM) as sock:
        sock.connect(resolver.socket_address(address, _ANY_PORT))
        return str(sock.getsockname()[0])
    return None
