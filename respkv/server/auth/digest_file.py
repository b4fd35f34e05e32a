"""The *digest file*: a digest of each part (`respkv.server.auth.configured`), by which the next start finds edits.

Its name is `configured-users`, and it has the format of `respkv.fileio.checkedfile`. The data directory need not hold
any other trace of a configured password, so credentials are digested with salted PBKDF2. An edit that is not committed
yet has an empty digest, and so is still an edit after a crash, even if it has been reverted meanwhile.

The file also names the option that gave a file of users. A start that lacks it is more likely a mistake than an edit.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from hashlib import pbkdf2_hmac
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from respkv.config import ConfigError
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.server.auth.configured import PERMISSIONS, REQUIREPASS

NAME: Final = "configured-users"

_ITERATIONS: Final = 200_000  # shared among the users, so that many of them do not delay a start
_ITERATIONS_MIN: Final = 2_000


class State(NamedTuple):
    """What a digest file is made from. `pending` and `since` are those of `respkv.server.auth.edits.Edits`."""

    parts: Mapping[bytes, bytes]
    pending: frozenset[bytes]
    since: int | None


class _Content(msgspec.Struct, frozen=True):
    salt: bytes
    iterations: int
    since: int | None
    digests: dict[bytes, bytes]
    file_option: str = ""


class DigestFile:
    """The digest file in the data directory `directory`. `file_option` is that of `ConfiguredUsers`."""

    def __init__(self, directory: Path, disk: Disk, file_option: str) -> None:
        self.file = directory / NAME
        self._file_option = file_option
        self._disk = disk
        self._content: _Content | None = None
        self._salt = secrets.token_bytes(16)
        self._digests: dict[tuple[bytes, bytes, int], bytes] = {}

    def compare(self, parts: Mapping[bytes, bytes]) -> State:
        """Reads the file, and finds the edits in `parts`. There are none without an intact file.

        Raises ConfigError if users are missing together with the option that named their file.
        """
        self._content = content = checkedfile.read(self.file, _Content)
        if content is None:
            return State(parts, frozenset(), None if parts else 0)
        if content.file_option not in {"", self._file_option} and content.digests.keys() - {REQUIREPASS, *parts}:
            raise ConfigError(
                content.file_option,
                "the previous start had this option, and a start without it would delete its users on all nodes. Set it"
                f" again. To do without it, delete {self.file}: the users that ACL changes have stored then remain,"
                " until ACL DELUSER deletes them",
            )
        self._salt = content.salt
        digests = {part: self._digest(part, value, content.iterations) for part, value in parts.items()}
        return State(parts, differing(content.digests, digests), content.since)

    def write(self, state: State) -> None:
        """Replaces the file, unless it is up to date. Raises OSError."""
        count = sum(not part.startswith(PERMISSIONS) for part in state.parts)
        iterations = max(_ITERATIONS // (count or 1), _ITERATIONS_MIN)
        digests = {part: self._digest(part, value, iterations) for part, value in state.parts.items()}
        digests |= dict.fromkeys(state.pending, b"")
        content = _Content(self._salt, iterations, state.since, digests, self._file_option)
        if content != self._content:
            checkedfile.write(self.file, content, self._disk)
            self._content = content

    def _digest(self, part: bytes, value: bytes, iterations: int) -> bytes:
        key = part, value, 1 if part.startswith(PERMISSIONS) else iterations
        if key not in self._digests:
            self._digests[key] = pbkdf2_hmac("sha256", value, self._salt + part, key[2])
        return self._digests[key]


def differing(before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> frozenset[bytes]:
    """Returns the parts that were added, changed or removed."""
    return frozenset(part for part, _ in before.items() ^ after.items())
