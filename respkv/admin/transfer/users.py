"""Saves ACL users in an export and restores them.

The users are the lines of ACL LIST, which hold password hashes but no passwords. They are stored in an auxiliary field
of the RDB file, which Redis and Valkey ignore.
"""

from __future__ import annotations

from dataclasses import replace
from mmap import ACCESS_READ, mmap
from typing import IO, Final

from respkv.acl.user import DEFAULT
from respkv.admin.client import Address, ClientError, ignoring_refusal
from respkv.admin.transfer.files import aux_field
from respkv.admin.transfer.pipeline import ReadingPipeline, lacks_password

AUX_FIELD: Final = b"respkv-acl"
_RESET: Final = (b"resetpass", b"resetkeys", b"resetchannels", b"clearselectors", b"-@all")
"""The ACL rules that clear a user before it is restored. Unlike `reset`, they do not add `sanitize-payload`."""


def fetch_users(address: Address) -> bytes:
    """Returns the server's users in the format of an ACL file. Raises ClientError."""
    with ReadingPipeline(address) as server:
        lines = server.call("ACL", "LIST")
    for line in lines:
        if b"\n" in line:  # the rest would be restored as another user
            name = line.split(b" ")[1].decode(errors="replace")
            raise ClientError(f"a rule of user {name!r} contains a newline; remove that rule, or omit --users")
    return b"".join(line + b"\n" for line in lines)


def stored_users(file: IO[bytes]) -> bytes | None:
    """Returns the ACL users stored in an RDB file, in the format of an ACL file, or None if it has none."""
    with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        return aux_field(data, AUX_FIELD)


def restore_users(text: bytes, address: Address, *, keeps_existing: bool = False) -> int:
    """Creates or replaces each user of the ACL file `text` at `address`, and returns their number. Raises ClientError.

    Other users stay unchanged, and with `keeps_existing` all existing users do. The user `default` always exists:
    it is restored if that protects an open server. If it would open a protected one, only its permissions are restored.
    """
    users = {name: rules for _, name, *rules in (line.split(b" ") for line in text.split(b"\n") if line)}
    is_open = {b"on", b"nopass"} <= set(users.get(DEFAULT, ()))
    is_target_open = not lacks_password(replace(address, user="", password=""))
    if keeps_existing:
        with ReadingPipeline(address) as server:
            for name in server.call("ACL", "USERS"):
                if name != DEFAULT or is_open or not is_target_open:
                    users.pop(name, None)
    users = {name: [*_RESET, *rules] for name, rules in users.items()}
    if is_open and DEFAULT in users and not is_target_open:
        users[DEFAULT] = [rule for rule in users[DEFAULT] if rule not in (b"resetpass", b"on", b"nopass")]
    own_name = address.user.encode() or DEFAULT
    with ReadingPipeline(address) as server:
        for name in sorted(users, key=own_name.__eq__):  # the connection's own user may lose the permission
            try:
                server.call("ACL", "SETUSER", name, *_database_reset(server, name), *users[name])
            except ClientError as error:
                problem = f"the keys were copied, but user {name.decode(errors='replace')!r} was not restored: {error}"
                raise ClientError(problem, error.code) from None
    return len(users)


def _database_reset(server: ReadingPipeline, name: bytes) -> tuple[bytes, ...]:
    """Returns the rule `alldbs` if the user has database rules. Redis does not know that rule."""
    with ignoring_refusal():
        if b"databases" in (server.call("ACL", "GETUSER", name) or ()):
            return (b"alldbs",)
    return ()
