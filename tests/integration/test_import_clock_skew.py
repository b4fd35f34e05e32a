"""A live import into a cluster whose nodes' clocks differ."""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import Mock

import pytest
import redis

from respkv.admin.client import Address
from respkv.admin.transfer.live import following
from respkv.admin.transfer.live.replication import Write
from respkv.admin.transfer.source import KeyState
from respkv.admin.transfer.target.connection import Target
from tests.support.packed import payload, plain
from tests.support.running import respkv
from tests.support.wire import HOST

pytestmark = pytest.mark.slow


def test_a_renewed_key_is_copied_again_if_the_leader_has_expired_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The importer and the node that answers TIME are almost a second slow, and the leader is as much too fast."""
    expire_ms = int(time.time() * 1000) - 1
    slow_ms = expire_ms - 1900
    monkeypatch.setattr(following, "SYSTEM_CLOCK", Mock(unix_ms=lambda: slow_ms))
    monkeypatch.setattr(Target, "now_ms", lambda _self: slow_ms)
    renewed = KeyState(b"id", 2, False, {0: (0, payload(0, plain(b"v"), 9))})
    monkeypatch.setattr(following, "read_keys", lambda *_: [renewed])
    writes = [[Write(0, [b"SET", b"k", b"v", b"PXAT", b"%d" % expire_ms], 1)], [Write(0, [b"PERSIST", b"k"], 2)]]
    with respkv(tmp_path) as port, redis.Redis(HOST, port) as target:
        with following.Following([Address(HOST, port)], master_count=1) as follower:
            follower.add_master(Mock(id=b"id", consumed_offset=0, transactions=lambda: writes, rewind=list))
            follower.advance()
            assert follower.stale_count == 0
        assert target.get("k") == b"v"
