"""An export's users are restored as they were, or not exported."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.users import fetch_users, restore_users
from tests.support.cluster import running_redis
from tests.support.running import respkv
from tests.support.wire import Wire

pytestmark = pytest.mark.slow


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")
def test_a_rule_with_a_newline_does_not_become_another_user(tmp_path: Path) -> None:
    with running_redis(tmp_path) as port, Wire(port) as wire:
        if wire([b"ACL", b"SETUSER", b"app", b"+select|3\nuser other on nopass"]) != b"OK":
            pytest.skip("this version of Redis refuses the rule")
        with pytest.raises(ClientError, match="user 'app' contains a newline"):
            fetch_users(Address("127.0.0.1", port))


def test_a_restore_keeps_selectors_and_clears_later_database_rules(tmp_path: Path) -> None:
    with respkv(tmp_path) as port, Wire(port) as wire:
        address = Address("127.0.0.1", port)
        assert wire([b"ACL", b"SETUSER", b"app", b"(~f(x) ~it's +get)"]) == b"OK"
        exported = fetch_users(address)
        assert wire("ACL SETUSER app db=1") == b"OK"
        restore_users(exported, address)
        assert fetch_users(address) == exported
