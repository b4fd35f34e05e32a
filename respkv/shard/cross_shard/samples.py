"""Decides when the merged pipelines of a round wait for the participants, so that their time limit covers all shards.

Buffered commands take the coordinator no time, and once sent they cannot be left out. A wait for each would cost a
round trip. So a round first sends a *sample*, a few commands of each name, and then only as many as would fit into
`slow_run_s` at that speed. Cheap commands (`respkv.shard.overload.costs`) need no sample.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from respkv.shard.overload.costs import is_cheap
from respkv.shard.protocol.runs import command_of

SAMPLE_COMMANDS: Final = 4
GROWTH_MAX: Final = 8
"""How many commands one timed command stands for. The next may have larger keys."""
# Redis calls these fast, but here they process a whole string, and no limit on replies bounds that work.
_ON_WHOLE_STRINGS: Final = frozenset((b"DELEX", b"DELIFEQ", b"DIGEST", b"MOVE", b"RENAMENX"))


class Samples:
    """Counts the commands of one round that may be slow, by name.

    Attributes:
        is_due: the buffered commands must be timed before another unit starts.
    """

    def __init__(self, slow_run_s: float) -> None:
        self.is_due = False
        self._slow_run_s = slow_run_s
        self._buffered: Counter[bytes] = Counter()
        self._allowed: dict[bytes, float] = {}

    def add(self, command: list[bytes]) -> None:
        """Counts a command that has been buffered for a participant."""
        args = command_of(command)[1]
        if (name := args[0]) in _ON_WHOLE_STRINGS or not is_cheap(args):
            self._buffered[name] += 1
            self.is_due |= self._buffered[name] >= self._allowed.get(name, SAMPLE_COMMANDS)

    def note_timed(self, took_s: float) -> None:
        """Records that the participants have executed the buffered commands within `took_s`."""
        growth = min(GROWTH_MAX, self._slow_run_s / took_s) if took_s else GROWTH_MAX
        self._allowed |= {name: count * growth for name, count in self._buffered.items()}
        self._buffered.clear()
        self.is_due = False
