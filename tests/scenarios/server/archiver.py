"""Commands that stand in for an archiver in scenarios of a node's side of a continuous backup."""

from __future__ import annotations

from typing import Any

import msgspec

from respkv.shard.protocol.backup import LogPage
from tests.sim.cluster import Sim


def report(**fields: Any) -> list[bytes]:
    """Returns a BACKUP REPORT command with these fields of `ArchiverReport`."""
    return [b"BACKUP", b"REPORT", msgspec.msgpack.encode({"archive": "archive", "run": "run"} | fields)]


def decode(reply: Any) -> LogPage:
    assert isinstance(reply, bytes), reply
    return msgspec.msgpack.decode(reply, type=LogPage)


def page(sim: Sim, node: str, index: int, shard: int = 0) -> LogPage:
    return decode(sim.call(node, f"BACKUP LOG {shard} {index}"))
