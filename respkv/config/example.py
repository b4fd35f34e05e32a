"""Recognizes the placeholder secret of the example configuration files in `conf/cluster`."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final

from respkv.config.tree import Config

EXAMPLE_SECRET: Final = "change me: openssl rand -hex 32"  # noqa: S105 - it is public
FOUNDING_REFUSED: Final = (
    "cluster.secret: the example secret is public and cannot found a cluster on non-loopback addresses. Set the same"
    " new secret on every node, for example from `openssl rand -hex 32`. If this node replaces a member of an existing"
    " cluster, start it while the other nodes are running."
)


def is_example_secret(secret: str) -> bool:
    """Whether `secret` is the published placeholder, with which anybody can pose as a node of the cluster."""
    return secret == EXAMPLE_SECRET


def may_found(config: Config) -> bool:
    """Whether a new cluster may be founded with `config`: with the example secret, only on loopback addresses."""
    cluster = config.cluster
    if len(cluster.nodes) == 1 or not is_example_secret(cluster.secret):
        return True
    addresses = [address.removeprefix("-") for address in config.bind_addresses]
    return all(map(_is_loopback, (*addresses, *(node.host for node in cluster.nodes))))


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
