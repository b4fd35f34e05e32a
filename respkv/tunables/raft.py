"""The tunables of Raft and the journal."""

from __future__ import annotations

from respkv.tunables.data import DataTunables


class RaftTunables(DataTunables, frozen=True, kw_only=True):
    pass
