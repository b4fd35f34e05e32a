"""Keeps a client's password for a moment after its login, so that the export for SYNC can log in as the same user."""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from respkv.commands.core.table import resolve
from respkv.server.session.session import Session
from respkv.system.clock import Clock

KEPT_S: Final = 10.0
_NEEDED: Final = ([b"sync"], [b"backup", b"cut"])


class RecentPasswords:
    """The passwords of the open connections that have just logged in as a user who may run SYNC and BACKUP."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kept: dict[int, tuple[bytes, bytes, float]] = {}  # by client ID: the user, the password and its expiry

    def keep(self, session: Session, password: bytes) -> None:
        """Records a successful login."""
        self.forget(session)
        user = session.user
        if user.everything or not any(user.check(resolve(args), args, 0) for args in _NEEDED):
            self._kept[session.id] = user.name, password, self._clock.now() + KEPT_S

    def of(self, session: Session) -> bytes | None:
        """Returns the password of the session's current user, or None if it is not kept."""
        name, password, _ = self._kept.get(session.id, (None, None, 0))
        return password if name == session.user.name else None

    def forget(self, session: Session) -> None:
        self._kept.pop(session.id, None)

    def expire(self) -> None:
        """Forgets the passwords that are older than `KEPT_S`."""
        now = self._clock.now()
        for client in list(takewhile(lambda each: self._kept[each][2] <= now, self._kept)):  # oldest first
            del self._kept[client]
