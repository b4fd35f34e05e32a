"""The users that a node's configuration defines.

A *part* of that definition is edited as a whole: `requirepass`, the credentials of a user, or its permissions.
An option (`requirepass`, `user` or `aclfile`) is *overridden* if its users are not those in force.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from respkv.acl.user import DEFAULT, User, default_user
from respkv.acl.users import Users, UsersError, permissions_as_written
from respkv.config.live import Live
from respkv.config.textfile import read_configured, to_utf8

REQUIREPASS: Final = b"requirepass"
CREDENTIALS: Final = b"credentials:"  # followed by the user's name, as is the next
PERMISSIONS: Final = b"permissions:"


class ConfiguredUsers:
    """The constructor raises UsersError if the configured users are invalid.

    Attributes:
        users: those in `user` or `aclfile`. It has `default` only if they define that user.
        parts: the value of each part. It is replaced, and never modified.
        file_option: the option that names a file of users, or "".
    """

    def __init__(self, live: Live) -> None:
        self._live = live
        self.parts: dict[bytes, bytes] = {}
        self.note_requirepass()
        config = live.config
        self.file_option = "aclfile" if config.aclfile else "user-file" if config.user_file else ""
        if config.aclfile is None:
            text = "".join(f"user {line}\n" for line in config.user)
            self.parse(text.encode("utf-8", "surrogateescape"), "line")
        elif config.user:
            raise UsersError("users may be defined in the configuration or in an ACL file, but not both")
        else:
            self.read_file(config.aclfile)

    @property
    def every_channel(self) -> bool:
        """Whether new users may use all channels until a rule says otherwise."""
        return self._live.config.acl_pubsub_default == "allchannels"

    @property
    def password(self) -> str:
        return self._live.config.requirepass

    def note_requirepass(self) -> None:
        """Takes the current `requirepass` as the configured one. After CONFIG SET alone, it is not."""
        self.parts = {part: value for part, value in self.parts.items() if part != REQUIREPASS}
        if self.password:
            self.parts[REQUIREPASS] = self.password.encode("utf-8", "surrogateescape")

    def read_file(self, path: Path) -> None:
        """Reads the users from the ACL file. Raises UsersError if it is unreadable or invalid."""
        try:
            text = to_utf8(read_configured(path))
        except OSError as error:
            raise UsersError(f"Error loading ACLs, opening file '{path}': {error.strerror}") from None
        except ValueError as error:
            raise UsersError(f"{path}: {error}") from None
        self.parse(text, str(path))

    def parse(self, text: bytes, source: str) -> None:
        """Takes the users from the content of an ACL file. Raises UsersError."""
        undefined = User(DEFAULT)
        users = Users.from_text(text, source, undefined, every_channel=self.every_channel).without_user(undefined)
        self.parts = {part: value for part, value in self.parts.items() if part == REQUIREPASS}
        # Not `describe_permissions`, whose text changes with the commands of a release and would look like an edit.
        for name, permissions in permissions_as_written(text).items():
            self.parts[CREDENTIALS + name] = users[name].describe_credentials()
            self.parts[PERMISSIONS + name] = permissions
        if self.password and DEFAULT in users and users[DEFAULT].open:  # as ACL SAVE writes it before a password is set
            users = users.with_user(users[DEFAULT].with_password(self.password))
        self.users = users

    def overridden(self, in_force: Users) -> dict[str, list[bytes]]:
        """Returns the overridden options, each with the names of the users that differ.

        An ACL file lists all users, whereas `user` may leave some to ACL SETUSER.
        """
        config, default, found = self._live.config, in_force[DEFAULT], {}
        if config.requirepass and not (
            default.enabled and default.passwords == default_user(config.requirepass).passwords
        ):
            found["requirepass"] = [DEFAULT]
        names = [
            name for name, user in self.users.items() if name not in in_force or user.effect != in_force[name].effect
        ]
        if config.aclfile is not None:
            names += [name for name in in_force if name not in self.users and name != DEFAULT]
        if names:
            found["user" if config.aclfile is None else "aclfile"] = names
        return found
