"""Configured users: when they are reported as overridden, and how `respkv reset-users` restores them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from respkv.commands.core.table import Growth
from respkv.config import Config
from respkv.keyspace.system import SystemRecord
from respkv.node.reset_users import REQUEST_FILE, ResetRequests, Result
from respkv.replies.reply import RespError
from respkv.server.auth.access import Access
from respkv.shard.pipeline.batching.admission import Restriction
from tests.support import virtual_time
from tests.support.clock import stopped_clock
from tests.support.system_record import Shard
from tests.unit.server.user_fakes import Node, run_loop

LOCKED_OUT = SystemRecord(1, b"user app on >a\nuser default off\n")


@pytest.mark.parametrize(
    ("options", "stored", "overridden"),
    [
        ({"requirepass": "new"}, "bob on", {}),
        ({"requirepass": "new"}, "default on >new -flushall", {}),
        ({"requirepass": "new"}, "default on >old", {"requirepass": [b"default"]}),
        ({"requirepass": "new"}, "default on >old >new", {"requirepass": [b"default"]}),
        ({"requirepass": "new"}, "default off >new", {"requirepass": [b"default"]}),
        ({"requirepass": "new", "user": ("default on >other",)}, None, {"requirepass": [b"default"]}),
        ({"requirepass": "new", "user": ("default on nopass",)}, None, {}),
        ({"user": ("bob on >a >b +get",)}, "bob reset on >b >a +get\nuser other on", {}),
        ({"user": ("bob on >new",)}, "bob on >old", {"user": [b"bob"]}),
        ({"user": ("bob on +get",)}, "bob on +@all", {"user": [b"bob"]}),
        ({"user": ("bob on",)}, "other on", {"user": [b"bob"]}),
    ],
)
def test_overridden_options(options: dict[str, Any], stored: str | None, overridden: dict[str, list[bytes]]) -> None:
    access = Access.without_clients(Config(**options), stopped_clock())
    if stored is not None:
        access.take(SystemRecord(1, f"user {stored}\n".encode()))
    assert access.configured.overridden(access.users) == overridden


def polled(directory: Path, shard: Shard, **options: Any) -> Access:
    """Polls for requests several times on a node that has missed the lockout."""

    async def scenario() -> Access:
        shard.record = LOCKED_OUT
        node = Node(directory, shard, **options)
        node.access.mark_known()
        requests = ResetRequests(directory, node.access, node.shared_users, stopped_clock())
        for _ in range(2):
            requests.poll()
            requests.poll()
            await run_loop()
        return node.access

    return virtual_time.run(scenario())


def reset(directory: Path, shard: Shard, **options: Any) -> tuple[Result, Access]:
    (directory / REQUEST_FILE).touch()
    access = polled(directory, shard, **options)
    return msgspec.json.decode((directory / REQUEST_FILE).read_bytes(), type=Result), access


def test_a_reset_is_made_once_and_keeps_the_users_that_are_not_configured(tmp_path: Path) -> None:
    result, access = reset(tmp_path, shard := Shard(), user=("admin on >rescue",))
    assert result == Result(reset=("admin",), kept=("app", "default"))
    assert access.users[b"admin"].accepts(b"rescue")
    assert not access.users[b"default"].enabled
    assert shard.record.version == 2


def test_a_reset_without_credentials_opens_only_a_loopback_node(tmp_path: Path) -> None:
    result, _ = reset(tmp_path, shard := Shard(), bind="*")
    assert "set requirepass" in result.error
    assert shard.record == LOCKED_OUT
    (tmp_path / REQUEST_FILE).unlink()
    assert reset(tmp_path, Shard())[0] == Result(reset=("default",), kept=("app",), is_open=True)


def test_a_failed_reset_is_reported(tmp_path: Path) -> None:
    shard = Shard()
    shard.admission.restriction = Restriction(RespError("MISCONF no room"), Growth.FEW_BYTES)
    assert reset(tmp_path, shard, requirepass="x")[0] == Result(error="MISCONF no room")


@pytest.mark.parametrize("kind", ["old", "link"])
def test_an_abandoned_request_or_a_link_resets_nothing(tmp_path: Path, kind: str) -> None:
    (tmp_path / "file").touch()
    if kind == "old":
        os.utime((tmp_path / "file").rename(tmp_path / REQUEST_FILE), (1, 1))
    else:
        (tmp_path / REQUEST_FILE).symlink_to("file")
    polled(tmp_path, shard := Shard(), requirepass="x")
    assert shard.record == LOCKED_OUT
