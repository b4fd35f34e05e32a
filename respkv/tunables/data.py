"""The tunables of storage, the keyspace, commands and the wire protocol."""

from __future__ import annotations

import msgspec


class DataTunables(msgspec.Struct, frozen=True, kw_only=True):
    pass
