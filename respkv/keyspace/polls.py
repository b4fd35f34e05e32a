"""Remembers when stream consumers last polled, so that `XINFO` can report it without a write for each poll.

A *poll* is a consumer's attempt to read or claim entries. Only one that succeeds stores its time. The others are known
only to the leader that executed them, so a new leader reports the stored time until the consumer's next poll.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

CONSUMERS_MAX: Final = 100_000


class Polls:
    """The Unix time of the last poll of the `CONSUMERS_MAX` consumers of one shard that have polled most recently.

    A consumer is identified by its stream's stored key, its group and its name. Only their hash is kept, which bounds
    the memory. A deleted consumer needs no cleanup, because a new one with its name has a later stored time.
    """

    def __init__(self) -> None:
        self._polled_ms: OrderedDict[int, int] = OrderedDict()

    def note(self, key: bytes, group: bytes, consumer: bytes, now_ms: int) -> None:
        polled_ms, identity = self._polled_ms, hash((key, group, consumer))
        polled_ms[identity] = now_ms
        polled_ms.move_to_end(identity)
        if len(polled_ms) > CONSUMERS_MAX:
            polled_ms.popitem(last=False)

    def last_ms(self, key: bytes, group: bytes, consumer: bytes) -> int:
        """Returns the time of the consumer's last poll, or 0 if none is known."""
        return self._polled_ms.get(hash((key, group, consumer)), 0)
