"""ACL rules that deny BACKUP BEGIN also deny the other ways to back up the data."""

from __future__ import annotations

import pytest

import respkv.server.server  # noqa: F401 - completes the command table
from respkv.acl.user import default_user
from respkv.acl.users import Users
from respkv.commands.core.table import resolve


@pytest.mark.parametrize(
    "command",
    [
        b"BACKUP CUT",
        b"BACKUP CLAIM 0 1",
        b"BACKUP INFO",
        b"BACKUP LOG 0 1",
        b"BACKUP REPORT x",
        b"BACKUP FORGET",
        b"BACKUP VERIFY",
    ],
)
@pytest.mark.parametrize(
    ("rules", "is_allowed"),
    [
        ("~* +@all -backup|begin", False),
        ("~* +@admin -backup|begin", False),
        ("~* +backup -backup|begin", False),
        ("~* +backup -backup|begin (~public:* +backup|begin)", False),
        ("~* +backup|begin", False),
        ("~* +@all -get", True),
        ("%R~* +backup", True),
        ("~* +@all -sync -psync", False),
        ("+get (~* +@admin -psync)", False),
        ("~* +@all -psync +backup", True),
        ("~* +@all -sync", True),
    ],
)
def test_other_subcommands_also_require_permission_for_backup_begin(
    command: bytes, rules: str, is_allowed: bool
) -> None:
    user = Users.from_text(f"user u {rules}\n".encode(), "users.acl", default_user())[b"u"]
    args = command.split()
    assert (user.check(resolve(args), args, 0) is None) == is_allowed


@pytest.mark.parametrize(
    ("rules", "described"),
    [
        ("+@all -psync", "+@all -backup -psync"),
        ("+@all -psync +backup", "+@all -psync +backup"),
        ("+@all -psync +backup -backup|log", "+@all -backup|log -psync +backup -backup|log"),
    ],
)
def test_a_stored_user_without_psync_keeps_its_right_to_back_up(rules: str, described: str) -> None:
    users = Users.from_text(f"user u {rules}\n".encode(), "users.acl", default_user())
    assert users[b"u"].describe().endswith(described.encode())
    assert Users.from_record(users.to_record(), default_user())[b"u"].effect == users[b"u"].effect
