"""The users that a node enforces, and where they come from.

Users come from the configuration (`requirepass`, `user`, `aclfile`) until the cluster stores them in the user record
(`respkv.server.auth.users`), which each node adopts as soon as it receives it. Later edits of the configuration are
applied to the record (`respkv.server.auth.edits`).

`default` is stored once a command changes it, or all members have started with the same password. Waiting for the last
member lets a rolling restart introduce a password.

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
_DELETED_REMEDY: Final = (
    "this removes no password: unless you have run `ACL SETUSER default nopass`, set requirepass again and restart"
)
_UNREADABLE_REMEDY: Final = (
    "if other nodes run a later release, upgrade this one; otherwise run `respkv reset-users DIR`"
)


class UsersInForce:
    """The users of this node. The constructor raises UsersError if the configured users are invalid.

    Attributes:
        users: those in force. While the record is unreadable, that is only a disabled `default`.
        is_default_agreed: whether all members have started with this node's `default`, and it needs a login.
    """

    def __init__(self, config: Live) -> None:
        self.known = True
        self.is_unreadable = self.is_default_agreed = self._has_lost_password = False
        self.record: SystemRecord = NONE
        self._live = config
        self.configured = ConfiguredUsers(config)
        self._edits = Edits(self.configured)
        self._implied_default = default_user(self.configured.password)  # the only user that a record may omit
        self._stored = Users({DEFAULT: self._implied_default, **self.configured.users})  # without the edits
        self._initial_default = self._stored[DEFAULT]
        self._overridden: dict[str, list[bytes]] = {}
        self.users = self._stored

    # -- users from the configuration

    def read_file(self, path: Path) -> Users:
        """Reads the ACL file again, and returns its users. Raises UsersError if it is unreadable or invalid."""
        before = self.configured.parts
        self.configured.read_file(path)
        self._edits.add(differing(before, self.configured.parts))
        self._enforce()
        return self.configured.users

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
    def is_default_stored(self) -> bool:
        return self._stored[DEFAULT] is not self._initial_default

    @property
    def requirepass(self) -> str:
        """The value of `requirepass` if it is a password of `default`, otherwise ""."""
        return self.configured.password if self.users[DEFAULT].has_password(self.configured.password) else ""

    def users_to_reset(self) -> Users:
        """Returns the users that `respkv reset-users` installs. Raises UsersError."""
        config = self._live.config
        users = self.configured.users if config.aclfile is None else self.read_file(config.aclfile)
        if not (config.requirepass or users or is_local(config)):
            raise UsersError(
                "this node's configuration defines no users, and `default` would have no password: set requirepass or "
                "user, restart this node, and try again"
            )
        return Users({DEFAULT: default_user(config.requirepass), **users}) if config.requirepass or not users else users

    def overridden(self) -> dict[str, list[bytes]]:
        """Returns the options that this node's first start found overridden and that still are, with their users."""
        return self._overridden

    # -- edits of the configuration

    @property
    def edit_state(self) -> State:
        """What the next start compares its configuration with.

        It counts as a first start if an option is overridden, so that it reports that again. It also does if CONFIG SET
        has cleared `requirepass`, so that the configured password returns as in Redis.
        """
        parts = self.configured.parts
        is_cleared = REQUIREPASS in parts and not self.configured.password
        return State(parts, self._edits.pending, None if self._overridden or is_cleared else self._edits.since)

    def begin_edits(self, state: State) -> None:
        """Enforces the edits that this start has found."""
        self._edits.pending, self._edits.since = state.pending, state.since
        self._has_lost_password = REQUIREPASS in state.pending and self._initial_default.open
        if self._has_lost_password:  # the other members may have a password that the cluster has yet to store
            log.warning("requirepass_deleted", remedy=_DELETED_REMEDY)
            self._implied_default = self._initial_default = self._initial_default.changed([b"resetpass"])
            self._stored = self._stored.with_user(self._initial_default)
        self._enforce()

    @property
    def has_edits(self) -> bool:
        """Whether this node has something to commit, or has yet to compare its first configuration."""
        if self._has_lost_password and not self.is_default_stored:
            return False  # the edit stays pending, so that the next start finds it again
        return bool(self._edits.pending) or self._edits.since is None or self._is_record_incomplete

    @property
    def _is_record_incomplete(self) -> bool:
        return bool(self._stored.repaired) or (self.is_default_agreed and not self.is_default_stored)

    @property
    def differs_from_record(self) -> bool:
        """Whether a new record is needed even if no command changes the users in force."""
        if self._is_record_incomplete or self.users is not self._stored:
            return True
        return self.record.version > 0 and bool(self._edits.unrecorded(self.record, has_default=self.is_default_stored))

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
        self.record, known = record, self._stored.without_user(self._initial_default).values()
        try:
            self._stored = Users.from_record(record.content, self._initial_default, known)
        except UsersError as error:
            self.admit_nobody(error.reason)
            return True
        log.info("users_changed", version=record.version, users=len(self._stored))
        if self._stored.repaired:
            log.warning("users_repaired", version=record.version, users=_joined(self._stored.repaired))
        self.is_unreadable = False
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
        """Serializes `users` for the user record.

        `saved` comes from `note_saved`. Raises RespError unless the users read back unchanged.
        """
        if not self.is_default_agreed:
            users = users.without_user(self._implied_default)
        comments = self._edits.comments(self.record, saved, has_default=DEFAULT in users)
        return comments + users.to_record(self._stored if self.record.version else None)

    def mark_known(self) -> None:
        """Starts to authenticate clients, now that the user record has arrived or is known not to exist."""
        if not self.known:
            self.known = True
            self._enforce()

    def _with_edits(self, users: Users) -> Users:
        return self._edits.applied(users, self.record, self._implied_default)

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
