"""The tunables of peer links, the cluster map and the command line."""

from __future__ import annotations

from respkv.tunables.server import ServerTunables


class ToolTunables(ServerTunables, frozen=True, kw_only=True):
    # Peer links
    link_lookup_s: float = 2.0  # for a host name that has never resolved; the peer may have another address to try
    link_handshake_s: float = 5.0  # for each of the TCP, TLS and authentication handshakes
    link_ping_interval_s: float = 1.0
    link_dead_after_s: float = 4.0  # a link is closed if the peer sends or reads nothing for this long
    link_leave_s: float = 0.5  # how long a node that shuts down waits for its peers' remaining messages
    dial_head_start_s: float = 0.25  # how long the node with the higher id waits for the other to dial
    dial_first_version_head_start_s: float = 2.0  # the same at cluster version 1
    peer_port_retry_s: float = 5.0  # between attempts to open the peer listener of a running node

    # The cluster
    clock_jump_accepted_after_s: float = 30.0  # how long a jump of the wall clock must persist
    migration_slots_max: int = 1024  # for planning; a cluster map with more is invalid (`MIGRATION_SLOTS_MAX`)

    # The command line, `respkv.Server` and the pytest fixtures
    change_query_timeout_s: float = 5.0  # for the status and the plan of a membership change
    change_blocked_s: float = 15.0  # how long to wait for a blocked change; longer than an election or a node's restart
    supervisor_stop_s: float = 10.0  # `respkv cluster` kills the nodes that have not stopped by then
    import_batch_commands: int = 1000
    import_retry_s: float = 1.0  # long enough for commands that a failed node forwarded to finish
    import_atomic_string_bytes_max: int = 32 << 20  # a SET with options blocks its shard; a plain one is chunked
    embedded_start_timeout_s: float = 600.0  # opening a large directory takes minutes
    embedded_stop_timeout_s: float = 30.0
    fixture_cleanup_timeout_s: float = 30.0  # `respkv_client` restarts a server that takes longer to reset
