"""Finds out which members of a cluster are still running, so that `respkv recover` does not fence off good data.

The check needs no credentials and errs on the safe side. A member *answers* if its client port or its peer port accepts
a TCP connection, even if it is frozen or refuses the TLS handshake or the login. It then counts as a voter of all its
shards, unless its INFO can be read and shows otherwise.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from respkv.admin.client import Address, error_code
from respkv.admin.overview import NodeStatus, query_node
from respkv.cluster.topology import Node

CONNECT_S: Final = 3.0
_PROBES_IN_FLIGHT: Final = 64


@dataclass(frozen=True)
class Answer:
    """A member that answers. `status` has an `error` if the member's INFO could not be read."""

    node: str
    address: str
    status: NodeStatus

    def belongs_to(self, cluster: str) -> bool:
        """Whether this may be a node of the cluster with the id `cluster`, which is "" if it has none."""
        own = self.status.info.get("history_id")
        return not own or not cluster or own == cluster

    @property
    def lacks_users(self) -> bool:
        """Whether it refuses all commands because neither it nor any of its peers has an intact replica of shard 0."""
        return error_code(self.status.error) == "LOADING"

    def may_vote_in(self, shard: int) -> bool:
        if self.status.error:
            return True
        return self.status.shards.get(shard, {}).get("role") in {"leader", "follower"}

    @property
    def serves(self) -> bool:
        """Whether it reports a leader, which proves a majority even among nodes that the caller does not know."""
        leads = any(values.get("role") == "leader" for values in self.status.shards.values())
        return leads or self.status.info.get("ready") == "1"


def find_running(members: Sequence[Node], access: Address) -> list[Answer]:
    """Returns the `members` that answer. A member may be listed with several addresses.

    `access` has the password and the TLS context for the members that need them; its host and port are ignored.
    """
    with ThreadPoolExecutor(_PROBES_IN_FLIGHT) as pool:
        answers = pool.map(partial(_probe, access=access), members)
        return list({answer.node: answer for answer in answers if answer is not None}.values())


def _probe(member: Node, access: Address) -> Answer | None:
    if not any(_accepts(member.host, port) for port in (member.peer_port, member.port)):
        return None
    address = Address(member.host, member.port)
    status = query_node(address)
    if status.error and not status.refuses and access.tls is not None:
        address = replace(access, host=member.host, port=member.port, password="")
        status = query_node(address)
    if status.refuses and access.password:  # sent only now, so that it never goes to a TLS port in plain text
        status = query_node(replace(address, password=access.password))
    return Answer(member.id, member.address, status)


def _accepts(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), CONNECT_S).close()
    except OSError:
        return False
    return True
