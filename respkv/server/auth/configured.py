"""The users that a node's configuration defines, and how they differ from those in force.

An option (`requirepass`, `user` or `aclfile`) is *overridden* if its users are not those in force, normally because the
replicated users take precedence over the configuration.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from respkv.acl.user import DEFAULT, User, default_user
from respkv.acl.users import Users, UsersError
from respkv.config.live import Live


class ConfiguredUsers:
    """The constructor raises UsersError if the configured users are invalid.

    Attributes:
        users: those in `user` or `aclfile`. It has `default` only if they define that user.
    """

    def __init__(self, live: Live) -> None:
        self._live = live
        self._file_state: tuple[int, ...] = ()
        self._compared: tuple[Users, Users, list[bytes]] | None = None  # configured, in force, and the differences
        config = live.config
        if config.aclfile is None:
            text = "".join(f"user {line}\n" for line in config.user)
            self.users = self._parse(text.encode("utf-8", "surrogateescape"), "line")
        elif config.user:
            raise UsersError("users may be defined in the configuration or in an ACL file, but not both")
        else:
            self.read_file(config.aclfile)

    @property
    def every_channel(self) -> bool:
        """Whether new users may use all channels until a rule says otherwise."""
        return self._live.config.acl_pubsub_default == "allchannels"

    def read_file(self, path: Path) -> Users:
        """Reads `users` from the ACL file and returns them. Raises UsersError if it is unreadable or invalid."""
        try:
            self._file_state = _state_of(path)
            text = path.read_bytes()
        except OSError as error:
            raise UsersError(f"Error loading ACLs, opening file '{path}': {error.strerror}") from None
        self.users = self._parse(text, str(path))
        return self.users

    def refresh(self) -> None:
        """Reads the ACL file again if it has changed. An unusable file, which ACL LOAD reports, changes nothing."""
        path = self._live.config.aclfile
        with contextlib.suppress(OSError, UsersError):
            if path is not None and path.is_file() and _state_of(path) != self._file_state:
                self.read_file(path)

    def _parse(self, text: bytes, source: str) -> Users:
        undefined = User(DEFAULT)
        return Users.from_text(text, source, undefined, every_channel=self.every_channel).without_user(undefined)

    def overridden(self, in_force: Users) -> dict[str, list[bytes]]:
        """Returns the overridden options, each with the names of the users that differ.

        An ACL file lists all users, whereas `user` may leave some to ACL SETUSER.
        """
        config, default, found = self._live.config, in_force[DEFAULT], {}
        if config.requirepass and not (
            default.enabled and default.passwords == default_user(config.requirepass).passwords
        ):
            found["requirepass"] = [DEFAULT]
        if self._compared is None or self._compared[0] is not self.users or self._compared[1] is not in_force:
            self._compared = self.users, in_force, self._differing(in_force)
        if names := self._compared[2]:
            found["user" if config.aclfile is None else "aclfile"] = names
        return found

    def _differing(self, in_force: Users) -> list[bytes]:
        names = [name for name, user in self.users.items() if not _are_equivalent(user, in_force.get(name))]
        return names if self._live.config.aclfile is None else names + self.undefined(in_force)

    def undefined(self, in_force: Users) -> list[bytes]:
        """Returns the names of the users in force, other than `default`, that the configuration does not define."""
        return [name for name in in_force if name not in self.users and name != DEFAULT]


def _state_of(path: Path) -> tuple[int, ...]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _are_equivalent(user: User, other: User | None) -> bool:
    return user is other or (other is not None and _effect(user) == _effect(other))


def _effect(user: User) -> object:
    return user.enabled, user.open, set(user.passwords), user.describe_permissions()
