"""Serves `respkv reset-users`, which restores the configured users without a login.

The command proves that it owns the data directory by creating the empty file `REQUEST_FILE` there. The node makes an
ordinary ACL change and then replaces the file with a `Result` in JSON, which the command reads and deletes.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
import structlog

from respkv.acl.user import User
from respkv.acl.users import Users, UsersError
from respkv.fileio.disk import replace_file
from respkv.replies.reply import OK, Reply, RespError
from respkv.reporting.log import audit_log
from respkv.server.auth.access import Access
from respkv.server.auth.users import SharedUsers
from respkv.system.clock import Clock

log = structlog.get_logger()

REQUEST_FILE: Final = "reset-users"
TIMEOUT_S: Final = 60.0
"""How long the command waits. An older request was left by a command that was killed, and is ignored."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a request: an `error`, or the names of the users. `is_open` means that no login is needed.

    The users in `disabled` are those whose stored rules were unreadable.
    """

    error: str = ""
    reset: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    disabled: tuple[str, ...] = ()
    is_open: bool = False


class ResetRequests:
    """Carries out the requests in the data directory `directory`, one at a time."""

    def __init__(self, directory: Path, access: Access, shared_users: SharedUsers, clock: Clock) -> None:
        self._file = directory / REQUEST_FILE
        self._access = access
        self._clock = clock
        self._shared_users = shared_users
        self._is_busy = False

    def poll(self) -> None:
        if self._is_busy or not self._is_requested():
            return
        try:
            configured = self._access.users_to_reset()
        except UsersError as error:
            self._finish(Result(error=error.reason))
            return
        self._is_busy = True
        disabled: list[bytes] = []

        def transform(users: Users) -> tuple[Users, Reply]:
            blank = (name for name, user in users.items() if user.effect == User(name).effect)
            disabled[:] = [name for name in blank if name not in configured] if self._access.is_unreadable else ()
            return Users({**users, **configured}), OK

        self._shared_users.change(transform, lambda reply: self._on_reply(configured, disabled, reply), salvages=True)

    def _is_requested(self) -> bool:
        try:
            status = self._file.lstat()
            owners = (0, os.geteuid(), self._file.parent.stat().st_uid)  # others may write to a shared directory
        except OSError:
            return False
        is_request = stat.S_ISREG(status.st_mode) and status.st_size == 0
        return is_request and status.st_uid in owners and self._clock.unix_s() - status.st_mtime < TIMEOUT_S

    def _on_reply(self, configured: Users, disabled: list[bytes], reply: Reply) -> None:
        self._is_busy = False
        if isinstance(reply, RespError):
            self._finish(Result(error=reply.text))
            return
        kept = [name for name in self._access.users if name not in configured and name not in disabled]
        self._finish(
            Result(reset=_names(configured), kept=_names(kept), disabled=_names(disabled), is_open=self._access.open)
        )

    def _finish(self, result: Result) -> None:
        if result.error:
            log.error("users_not_reset", reason=result.error)
        else:
            audit_log.warning("users_reset", users=",".join(result.reset))
        try:
            replace_file(self._file, msgspec.json.encode(result))
        except OSError:
            with contextlib.suppress(OSError):  # so that the request is not carried out again
                self._file.unlink()


def _names(names: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(name.decode(errors="replace") for name in names)
