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
    ],
)
def test_other_subcommands_also_require_permission_for_backup_begin(
    command: bytes, rules: str, is_allowed: bool
) -> None:
    user = Users.from_text(f"user u {rules}\n".encode(), "users.acl", default_user())[b"u"]
    args = command.split()
    assert (user.check(resolve(args), args, 0) is None) == is_allowed
