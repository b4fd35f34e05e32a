"""Helpers for test clusters whose nodes have Sentinel ports."""

from __future__ import annotations

from collections.abc import Iterable

from tests.support.cluster import TLS_PORT_OFFSET, NodeProcess, wait_until
from tests.support.wire import Wire


def sentinel_port(node: NodeProcess) -> int:
    """Returns the node's Sentinel port. `free_ports` checks it as the TLS cluster port, which these tests leave off."""
    return node.cluster_port + TLS_PORT_OFFSET


def enable_sentinel(nodes: Iterable[NodeProcess]) -> None:
    """Gives each node a Sentinel port from its next start."""
    for node in nodes:
        node.options["SENTINEL_PORT"] = str(sentinel_port(node))


def master_port(node: NodeProcess) -> int | None:
    """Returns the port of the master that `node` names, or None if it names none."""
    with Wire(sentinel_port(node)) as wire:
        address = wire("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")
    assert address is None or isinstance(address, list), address
    return None if address is None else int(address[1])


def agreed_master(nodes: Iterable[NodeProcess]) -> NodeProcess:
    """Waits until all of `nodes` name the same one of them as the master, and returns it."""
    by_port = {node.port: node for node in nodes}

    def agreed() -> NodeProcess | None:
        ports = {master_port(node) for node in by_port.values()}
        return by_port.get(ports.pop() or 0) if len(ports) == 1 else None

    master: NodeProcess = wait_until(agreed, "the nodes agree on a master")
    return master
