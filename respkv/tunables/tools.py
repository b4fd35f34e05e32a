"""The tunables of peer links, the cluster map and the command line."""

from __future__ import annotations

from respkv.tunables.server import ServerTunables


class ToolTunables(ServerTunables, frozen=True, kw_only=True):
    pass
