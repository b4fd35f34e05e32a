"""Applies the edits of a node's configuration to the cluster's users.

An *edit* is a part (`respkv.server.auth.configured`) that differs from the node's digest file
(`respkv.server.auth.digest_file`). So an outdated configuration changes nothing, nor does a node without that file.
The node enforces its edits from its start, on top of every record that it adopts, until it has committed them.

The same edit is usually made on all nodes, which may restart weeks apart, and a later one must not undo the ACL
commands of that time. Nor must a node undo them because another one has run ACL SAVE on a file that they share. The
record therefore starts with a comment for the last edit of each part, and for each part of the last ACL SAVE:

    # edit|saved <version of the record> <part> <SHA-256 of the value>

A node skips an edit that matches an `edit` comment newer than its digest file, or any `saved` comment; the next edit of
its part removes that. A comment reveals no more than the password hashes that were committed or saved with it.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

from respkv.acl.user import DEFAULT, User, default_user
from respkv.acl.users import Users
from respkv.keyspace.system import SystemRecord
from respkv.server.auth.configured import CREDENTIALS, PERMISSIONS, REQUIREPASS, ConfiguredUsers

_EDIT: Final = b"edit"
_SAVED: Final = b"saved"
_COMMENT: Final = re.compile(rb"^# (edit|saved) (\d{1,20}) (\S+) ([0-9a-f]{64})$", re.MULTILINE)


class Edits:
    """The edits that this node has yet to commit.

    Attributes:
        pending: the edited parts.
        since: the record's version when the digests were last renewed, or None until a first start has seen the record.
    """

    def __init__(self, configured: ConfiguredUsers) -> None:
        self._configured = configured
        self.pending: frozenset[bytes] = frozenset()
        self.since: int | None = 0
        self._has_reread = False

    def add(self, parts: frozenset[bytes]) -> None:
        """Adds the edits that the running node has found by reading its ACL file again."""
        self.pending, self._has_reread = self.pending | parts, True

    def applied(self, stored: Users, record: SystemRecord, implied_default: User) -> Users:
        """Returns `stored`, the users of `record`, with the edits; the same object if they change nothing.

        `implied_default` is the `default` of a node that has no line for it. It has this node's `requirepass` already.
        """
        users, edits, password = dict(stored), self._not_skipped(record), self._configured.password
        names = {part.partition(b":")[2] for part in edits - {REQUIREPASS}}
        # Without a record, the users are those that the start has read, which have its edits already.
        for name in names if record.version or self._has_reread else ():
            if name in self._configured.users:
                self._update(users, name, edits)
            elif name != DEFAULT:
                users.pop(name, None)
            elif (default := users[DEFAULT]) is not implied_default and (password or default.passwords):
                # A missing line revokes the passwords, but must not open the cluster.
                users[DEFAULT] = default_user(password) if password else default.changed([b"resetpass"])
        if password and (default := users[DEFAULT]) is not implied_default:
            is_edited = REQUIREPASS in edits and CREDENTIALS + DEFAULT not in edits
            # A password that is already valid was added for a rotation, during which the old one must stay valid.
            if (is_edited and not default.has_password(password)) or (self.since is None and default.open):
                users[DEFAULT] = default.with_password(password)
        return stored if users == dict(stored) else Users(users)

    def _update(self, users: dict[bytes, User], name: bytes, edits: frozenset[bytes]) -> None:
        """Changes only the edited half of a user, so that new permissions do not bring back a revoked password."""
        configured, user = self._configured.users[name], users.get(name)
        if CREDENTIALS + name in edits:
            keeps_permissions = user is not None and PERMISSIONS + name not in edits
            users[name] = configured.with_permissions_of(user) if user and keeps_permissions else configured
        elif user is not None:
            users[name] = user.with_permissions_of(configured)

    def comments(self, record: SystemRecord, saved: frozenset[bytes], *, has_default: bool) -> bytes:
        """Returns the comments for the successor of `record`. `has_default` says whether that defines `default`.

        `saved` has the parts that ACL SAVE has just written or removed, if any.
        """
        comments = {key: value for key, value in _comments_in(record).items() if not saved or key[0] != _SAVED}
        for part in self.unrecorded(record, has_default=has_default):
            comments[_EDIT, part] = record.version + 1, self._digest(part)
            comments.pop((_SAVED, part), None)
        comments |= {(_SAVED, part): (record.version + 1, self._digest(part)) for part in sorted(saved)}
        return b"".join(
            b"# %b %d %b %b\n" % (kind, version, part, digest) for (kind, part), (version, digest) in comments.items()
        )

    def unrecorded(self, record: SystemRecord, *, has_default: bool) -> list[bytes]:
        """Returns the edits that `record` lacks. `requirepass` stays out of a record that omits `default`."""
        return sorted(part for part in self._not_skipped(record) if has_default or part != REQUIREPASS)

    def _not_skipped(self, record: SystemRecord) -> frozenset[bytes]:
        return self.pending and self.pending - {
            part
            for (kind, part), (version, digest) in _comments_in(record).items()
            if (kind == _SAVED or version > (self.since or 0)) and digest == self._digest(part)
        }

    def _digest(self, part: bytes) -> bytes:
        return sha256(b"%b %b" % (part, self._configured.parts.get(part, b""))).hexdigest().encode()


def _comments_in(record: SystemRecord) -> dict[tuple[bytes, bytes], tuple[int, bytes]]:
    found = _COMMENT.findall(record.content)
    return {(kind, part): (int(version), digest) for kind, version, part, digest in found}
