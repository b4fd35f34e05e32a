"""The tunables of peer links, the cluster map and the command line."""

from __future__ import annotations

from respkv.tunables.server import ServerTunables


class ToolTunables(ServerTunables, frozen=True, kw_only=True):
    # Peer links
    link_handshake_s: float = 5.0  # for each of the TCP, TLS and authentication handshakes
    link_dead_after_s: float = 4.0  # a link is closed if the peer sends or reads nothing for this long
    link_leave_s: float = 0.5  # how long a node that shuts down waits for its peers' remaining messages

    # The cluster
    clock_jump_accepted_after_s: float = 30.0  # how long a jump of the wall clock must persist
    migration_slots_max: int = 1024  # the most slots that one migration moves
