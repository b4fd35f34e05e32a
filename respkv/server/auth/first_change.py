"""Keeps the first ACL change from discarding the users that other nodes have configured.

That change makes one node's users those of the cluster. Nodes therefore tell each other which users they started with,
and the change is refused unless this node started with the same ones, or the change produces them. A member that is
down is compared by its last report, and blocks the change if this process has none: merging its users when it returns
could bring back a deleted one. Nodes of 0.9.0 are not compared.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from respkv.acl.record import record_line
from respkv.acl.user import DEFAULT, User
from respkv.acl.users import Users
from respkv.net.schema import Message
from respkv.replies import errors

USERS_CONFIGURED: Final = 43


class UsersConfigured(Message, tag=USERS_CONFIGURED):
    """The configured users that the sender started with, in the format of the user record. Sent on each new link."""

    since_protocol = 5

    content: bytes

    @classmethod
    def of(cls, users: Users) -> UsersConfigured:
        return cls(0, b"".join(record_line(user) + b"\n" for user in users.values()))


def check(peers: Mapping[str, UsersConfigured | None], own: Users, changed: Users, *, is_reset: bool) -> None:
    """Raises RespError if a first record of the users `changed` could discard a user of one of the `peers`.

    `own` has the configured users that this node started with. `respkv reset-users` may replace users, but drop none.
    """
    undefined = User(DEFAULT)
    for peer, message in sorted(peers.items()):
        if message is None:
            raise errors.generic(
                f"the first ACL change would give all nodes this node's users, and those of node {peer} are unknown."
                " Start or remove that node. Until then, edit the configured users and restart the nodes"
            )
        discarded = [
            name
            for name, user in Users.from_record(message.content, undefined).without_user(undefined).items()
            if not any(name in users and (is_reset or users[name].effect == user.effect) for users in (own, changed))
        ]
        if discarded:
            raise errors.generic(
                f"the first ACL change would give all nodes this node's users, and discard these of node {peer}: "
                f"{errors.quoted(b', '.join(discarded))}. Configure the same users on all nodes, and restart"
                " those that you edit"
            )
