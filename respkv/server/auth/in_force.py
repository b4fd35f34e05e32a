"""The users that a node enforces, and where they come from.

Users come from the configuration (`requirepass`, `user`, `aclfile`) until an ACL command changes one. From then on they
come from the user record (`respkv.server.auth.users`), which each node adopts as soon as it receives it. The record
includes `default` only after an ACL command has changed that user; until then each node's own configuration defines it.
Later edits of the configuration are applied to the record (`respkv.server.auth.edits`).

A node authenticates no clients while it does not know whether a record exists (`known`), or cannot read it.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import structlog

from respkv.acl.user import DEFAULT, User, default_user
from respkv.acl.users import Users, UsersError
from respkv.config import Config
from respkv.config.advice import overridden_warning
from respkv.config.live import Live
from respkv.keyspace.system import NONE, SystemRecord
from respkv.reporting.log import audit_log
from respkv.server.auth.configured import REQUIREPASS, ConfiguredUsers
from respkv.server.auth.digest_file import State, differing
from respkv.server.auth.edits import Edits
from respkv.text.address import is_loopback

log = structlog.get_logger()

_NOBODY: Final = Users({DEFAULT: User(DEFAULT)})
_UNREADABLE_REMEDY: Final = (
    "if other nodes run a later release, upgrade this one; otherwise run `respkv reset-users DIR`"
)


class UsersInForce:
    """The users of this node. The constructor raises UsersError if the configured users are invalid.

    Attributes:
        users: those in force. While the record is unreadable, that is only a disabled `default`.
    """

    def __init__(self, config: Live) -> None:
        self.known = True
        self.is_unreadable = False
        self.record: SystemRecord = NONE
        self._live = config
        self._password = config.config.requirepass
        self._local_default = default_user(self._password)
        self.configured = ConfiguredUsers(config)
        self._edits = Edits(self.configured)
        self._stored = Users({DEFAULT: self._local_default, **self.configured.users})  # without the edits
        self._is_repaired = False  # whether `_stored` differs from the record because that needed a repair
        self._overridden: dict[str, list[bytes]] = {}
        self.users = self._stored
        config.watch(self._configure)

    # -- users from the configuration

    def read_file(self, path: Path) -> Users:
        """Returns the users that ACL LOAD installs. Raises UsersError if the file is unreadable or invalid."""
        before = self.configured.parts
        self.configured.read_file(path)
        self._edits.add(differing(before, self.configured.parts))
        self._enforce()
        return Users({DEFAULT: self._local_default, **self.configured.users})

    def note_saved(self, text: bytes) -> frozenset[bytes]:
        """Notes that ACL SAVE has written `text`, which is no edit. Returns the parts that the file had or has."""
        before = self.configured.parts
        self.configured.parse(text, "aclfile")
        self._advance_since()
        return frozenset(before | self.configured.parts) - {REQUIREPASS}

    def note_rewritten(self) -> None:
        """Notes that CONFIG REWRITE has saved `requirepass`, which the next start must not take for an edit."""
        self.configured.note_requirepass()
        self._advance_since()

    def _advance_since(self) -> None:
        """Makes the `edit` comments in the record so far too old to hide the next edit."""
        if self._edits.since is not None:
            self._edits.since = self.record.version

    @property
    def is_default_replicated(self) -> bool:
        """Whether only a change of the user record can change `default`."""
        default = self.users[DEFAULT]
        return default is not self._local_default and (self.record.version > 0 or default is not self._stored[DEFAULT])

    @property
    def requirepass(self) -> str:
        """The value of `requirepass` if it is a password of `default`, otherwise ""."""
        return self._password if set(self._local_default.passwords) <= set(self.users[DEFAULT].passwords) else ""

    def users_to_reset(self) -> Users:
        """Returns the users that `respkv reset-users` installs. Raises UsersError.

        A password from `requirepass` is replicated, because other nodes may have an older one or none.
        """
        config = self._live.config
        if config.aclfile is not None:
            self.read_file(config.aclfile)
        users = self.configured.users
        if self._password:
            return Users({DEFAULT: default_user(self._password), **users})
        if users:
            return users
        if not is_local(config):
            raise UsersError(
                "this node's configuration defines no users, and `default` would have no password: set requirepass or "
                "user, restart this node, and try again"
            )
        return Users({DEFAULT: self._local_default})

    def overridden(self) -> dict[str, list[bytes]]:
        """Returns the options that this node's first start found overridden and that still are, with their users."""
        return self._overridden

    def _configure(self, config: Config) -> None:
        """Applies a changed `requirepass` to the `default` user, if nothing else defines that user."""
        if config.requirepass == self._password:
            return
        is_own = self._stored[DEFAULT] is self._local_default
        self._password, self._local_default = config.requirepass, default_user(config.requirepass)
        if is_own:
            self._stored = self._stored.with_user(self._local_default)
            self._enforce()

    def set_local_password(self, password: str) -> None:
        """Sets the password of a `default` user that comes from `user` or `aclfile`, and is not replicated."""
        if (default := self._stored[DEFAULT]) is not self._local_default:
            self._stored = self._stored.with_user(default.with_password(password))
            self._enforce()

    def _fallback_default(self) -> User:
        """Returns the `default` user for a record that omits it.

        Without `requirepass`, a configured `default` that restricts clients is preferred to an open one.
        """
        user = self.configured.users.get(DEFAULT)
        if user is None or self._password or (user.enabled and user.open and user.everything):
            return self._local_default
        return user

    # -- edits of the configuration

    @property
    def edit_state(self) -> State:
        """While an option is overridden, the next start counts as a first one, and so reports that again."""
        return State(self.configured.parts, self._edits.pending, None if self._overridden else self._edits.since)

    def begin_edits(self, state: State) -> None:
        """Enforces the edits that this start has found."""
        self._edits.pending, self._edits.since = state.pending, state.since
        self._enforce()

    @property
    def has_edits(self) -> bool:
        """Whether this node has edits or a repair to commit, or has yet to compare its first configuration."""
        return bool(self._edits.pending) or self._edits.since is None or self._is_repaired

    @property
    def differs_from_record(self) -> bool:
        """Whether a new record is needed even if no command changes the users in force."""
        if self._is_repaired or self.users is not self._stored:
            return True
        return self.record.version > 0 and bool(
            self._edits.unrecorded(self.record, has_default=self.is_default_replicated)
        )

    def end_edits(self, committed: frozenset[bytes]) -> None:
        """Notes that the record has the edits `committed`, or does not need them."""
        if self._edits.pending is not committed:  # the ACL file was read again meanwhile
            return
        if committed:
            audit_log.info("configured_users_applied", parts=_joined(sorted(committed)))
        if self._edits.since is None:  # nothing tells whether the configuration or the record is the newer one
            self._overridden = self.configured.overridden(self.users)
            for option, names in self._overridden.items():
                reason = overridden_warning(option, [self._live.config.node])
                log.warning("credentials_overridden", option=option, users=_joined(names), reason=reason)
        self._edits.pending, self._edits.since = frozenset(), self.record.version
        self._enforce()

    # -- the replicated user record

    def take(self, record: SystemRecord) -> bool:
        """Adopts a user record if it is newer than the current one, and returns whether it was.

        Two records can have the same version if a crash lost the first one's write; their contents then break the tie,
        so that all nodes choose the same one.
        """
        if record <= self.record:
            return False
        self.record, known = record, self._stored.without_user(self._local_default).values()
        try:
            self._stored = Users.from_record(record.content, self._fallback_default(), known)
        except UsersError as error:
            self.admit_nobody(error.reason)
            return True
        log.info("users_changed", version=record.version, users=len(self._stored))
        if names := self._stored.repaired:
            log.warning("users_repaired", version=record.version, users=_joined(names))
        self.is_unreadable, self._is_repaired = False, bool(names)
        self._enforce()
        return True

    def admit_nobody(self, reason: str) -> None:
        """Closes the node until it adopts a readable record. Any earlier user may have been revoked."""
        log.error("users_not_understood", version=self.record.version, reason=reason, remedy=_UNREADABLE_REMEDY)
        self.is_unreadable = True
        self._enforce()

    def salvaged_users(self) -> Users:
        """Returns the users that `respkv reset-users` starts from if the record is unreadable."""
        return self._with_edits(Users.salvaged(self.record.content))

    def record_of(self, users: Users, saved: frozenset[bytes] = frozenset()) -> bytes:
        """Serializes `users` for the replicated record, omitting `default` if no ACL command has changed it.

        `saved` comes from `note_saved`. Raises RespError unless the users read back unchanged.
        """
        users = users.without_user(self._local_default)
        comments = self._edits.comments(self.record, saved, has_default=DEFAULT in users)
        return comments + users.to_record(self._stored if self.record.version else None)

    def mark_known(self) -> None:
        """Starts to authenticate clients, now that the user record has arrived or is known not to exist."""
        if not self.known:
            self.known = True
            self._enforce()

    def _with_edits(self, users: Users) -> Users:
        return self._edits.applied(users, self.record, self._local_default, self._password)

    def _enforce(self) -> None:
        """Derives the users in force."""
        users = _NOBODY if self.is_unreadable else self._with_edits(self._stored)
        for name, user in users.items():
            user.commands = self.users[name].commands if name in self.users else 0
        self.users = users
        if self._overridden and not self.is_unreadable:
            overridden = self.configured.overridden(users)
            self._overridden = {option: names for option, names in overridden.items() if option in self._overridden}
        self._on_users_changed()

    def _on_users_changed(self) -> None:
        """Called when `users` or `known` may have changed."""


def _joined(names: Iterable[bytes]) -> str:
    return b",".join(names).decode(errors="replace")


def is_local(config: Config) -> bool:
    """Whether the node listens only on loopback addresses."""
    return all(is_loopback(address.removeprefix("-")) for address in config.bind_addresses)
