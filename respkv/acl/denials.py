"""The ACL log: denied commands and logins.

Denials with the same reason, context, object and user share one entry if they are at most a minute apart.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from respkv.acl.selector import CHANNEL, COMMAND, DATABASE, KEY
from respkv.replies.reply import Reply

GROUPING_WINDOW_S: Final = 60.0
_ENTRIES_SEARCHED: Final = 10
AUTH: Final = 3
CERTIFICATE: Final = 6
REASONS: Final = {
    COMMAND: b"command",
    KEY: b"key",
    AUTH: b"auth",
    CHANNEL: b"channel",
    DATABASE: b"database",
    CERTIFICATE: b"tls-cert",
}


@dataclass(slots=True, eq=False)
class Entry:
    """One entry of the ACL log.

    `reason` is a key of `REASONS`, `object` is the denied command, key, channel or database, `context` is for example
    `toplevel` or `multi`, and `at` is the Unix time of the last denial, in seconds.
    """

    reason: int
    context: bytes
    object: bytes
    user: bytes
    client: bytes
    at: float
    count: int = 1
    id: int = 0
    created_at: float = 0.0

    def is_similar(self, other: Entry) -> bool:
        mine = (self.reason, self.context, self.object, self.user)
        return (
            mine == (other.reason, other.context, other.object, other.user) and other.at - self.at <= GROUPING_WINDOW_S
        )


class Denials:
    """The most recent log entries, newest first, limited by `acllog-max-len`."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []
        self._ids = itertools.count()

    def add(self, entry: Entry, entries_max: int) -> None:
        for earlier in islice(self._entries, _ENTRIES_SEARCHED):
            if earlier.is_similar(entry):
                self._entries.remove(earlier)
                entry.count = earlier.count + 1
                entry.id, entry.created_at = earlier.id, earlier.created_at
                break
        else:
            entry.id, entry.created_at = next(self._ids), entry.at
        self._entries.insert(0, entry)
        del self._entries[entries_max:]

    def clear(self) -> None:
        self._entries.clear()

    def report(self, count: int, now: float) -> Sequence[dict[bytes, Reply]]:
        """Returns the newest `count` entries in the reply format of ACL LOG."""
        return [
            {
                b"count": entry.count,
                b"reason": REASONS[entry.reason],
                b"context": entry.context,
                b"object": entry.object,
                b"username": entry.user,
                b"age-seconds": round(now - entry.at, 3),
                b"client-info": entry.client,
                b"entry-id": entry.id,
                b"timestamp-created": int(entry.created_at * 1000),
                b"timestamp-last-updated": int(entry.at * 1000),
            }
            for entry in self._entries[: max(0, count)]
        ]
