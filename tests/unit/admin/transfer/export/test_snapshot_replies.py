"""A reply to BACKUP that the tool cannot decode is an error message, and not a traceback."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

from respkv.admin.client import ClientError
from respkv.admin.transfer.export.snapshots import RemoteSnapshot


def test_the_snapshot_of_an_unsupported_release_is_refused() -> None:
    info = {"history": "h", "former_histories": [], "index": 1, "term": 1, "now_ms": 1}
    node = Mock(**{"call.side_effect": [[], msgspec.msgpack.encode(info)]})
    with pytest.raises(ClientError, match=r"ahead_ms.*the tools of the node's release"):
        RemoteSnapshot(0, node, "BEGIN", "0").describe()
