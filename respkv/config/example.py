"""Recognizes the placeholder secret of the example configuration files in `conf/cluster`."""

from __future__ import annotations

from typing import Final

from respkv.address import is_loopback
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


def may_bootstrap(config: Config) -> bool:
    """Whether `config` may bootstrap a new cluster.

    With the example secret, a cluster of several nodes may use only loopback addresses.
    """
    cluster = config.cluster
    if len(cluster.nodes) == 1 or not is_example_secret(cluster.secret):
        return True
    addresses = [address.removeprefix("-") for address in config.bind_addresses]
    return all(map(is_loopback, (*addresses, *(node.host for node in cluster.nodes))))
