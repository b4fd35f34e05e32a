"""The *baseline*: digests of a node's settings (`respkv.server.auth.configured`), by which its next start finds edits.

It is the file `configured-users`, in the format of `respkv.fileio.checkedfile`. The data directory need not hold any
other trace of a configured password, so credentials are digested with salted PBKDF2. An edit that is not committed yet
has an empty digest, and so is still an edit after a crash, even if it has been reverted meanwhile.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from hashlib import pbkdf2_hmac
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.server.auth.configured import PERMISSIONS

NAME: Final = "configured-users"

_ITERATIONS: Final = 200_000  # shared among the users, so that many of them do not delay a start
_ITERATIONS_MIN: Final = 2_000


class State(NamedTuple):
    """What a baseline is made from. `pending` and `since` are those of `respkv.server.auth.edits.Edits`."""

    settings: Mapping[bytes, bytes]
    pending: frozenset[bytes]
    since: int | None


class _Content(msgspec.Struct, frozen=True):
    salt: bytes
    iterations: int
    since: int | None
    digests: dict[bytes, bytes]


class Baseline:
    """The baseline in the data directory `directory`."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        self.file = directory / NAME
        self._disk = disk
        self._content: _Content | None = None
        self._salt = secrets.token_bytes(16)
        self._digests: dict[tuple[bytes, bytes, int], bytes] = {}

    def compare(self, settings: Mapping[bytes, bytes]) -> State:
        """Reads the file, and finds the edits in `settings`. There are none without an intact file."""
        self._content = content = checkedfile.read(self.file, _Content)
        if content is None:
            return State(settings, frozenset(), None if settings else 0)
        self._salt = content.salt
        digests = {setting: self._digest(setting, value, content.iterations) for setting, value in settings.items()}
        return State(settings, differing(content.digests, digests), content.since)

    def write(self, state: State) -> None:
        """Replaces the file, unless it is up to date. Raises OSError."""
        count = sum(not setting.startswith(PERMISSIONS) for setting in state.settings)
        iterations = max(_ITERATIONS // (count or 1), _ITERATIONS_MIN)
        digests = {setting: self._digest(setting, value, iterations) for setting, value in state.settings.items()}
        content = _Content(self._salt, iterations, state.since, digests | dict.fromkeys(state.pending, b""))
        if content != self._content:
            checkedfile.write(self.file, content, self._disk)
            self._content = content

    def _digest(self, setting: bytes, value: bytes, iterations: int) -> bytes:
        key = setting, value, 1 if setting.startswith(PERMISSIONS) else iterations
        if key not in self._digests:
            self._digests[key] = pbkdf2_hmac("sha256", value, self._salt + setting, key[2])
        return self._digests[key]


def differing(before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> frozenset[bytes]:
    """Returns the settings that were added, changed or removed."""
    return frozenset(setting for setting, _ in before.items() ^ after.items())
