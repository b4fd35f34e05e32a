"""Finds the addresses at which a tool reaches the other members of a cluster, with or without TLS."""

from __future__ import annotations

from dataclasses import replace

from respkv.admin.client import Address
from respkv.control.status import ClusterStatus


def standalone_addresses(status: ClusterStatus, first: Address, first_host: str) -> dict[str, Address]:
    """Returns the address of each member's standalone view, with the credentials and the TLS settings of `first`.

    `first_host` is the host that `status` lists for the node at `first`. Members on that host get the name that the
    user gave for it. Only a running member reports its `tls-port`; that of any other is assumed to lie as far from its
    `port` as on the node that sent `status`.
    """
    offset = next(
        (each.tls_port - each.port for each in status.nodes if each.id == status.node and each.tls_port), None
    )
    found = {}
    for node in status.nodes:
        assumed = 0 if offset is None else node.port + offset
        port = node.port if first.tls is None else node.tls_port or assumed
        if 0 < port < 1 << 16:
            found[node.id] = replace(first, host=first.host if node.host == first_host else node.host, port=port)
    return found
