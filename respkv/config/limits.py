"""Parses `client-output-buffer-limit`, which limits the unread output of a client by its class, as in Redis.

In `normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60`, each class has a hard limit in bytes, a soft
limit in bytes, and the seconds for which the soft limit may be exceeded; 0 means no limit. Classes that a value omits
keep their limits. Files and flags, but not CONFIG SET, also accept a single size: the hard limit of normal clients.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from respkv.config.values import INT_MAX, ULONG_MAX, memory, parse_strtoll, split

_BYTES: Final = memory(0, ULONG_MAX)
_NAMES: Final = {"normal": "normal", "slave": "slave", "replica": "slave", "pubsub": "pubsub"}


@dataclass(frozen=True)
class Limit:
    """Unread output may never exceed `hard_bytes`, nor exceed `soft_bytes` for longer than `soft_s`."""

    hard_bytes: int = 0
    soft_bytes: int = 0
    soft_s: int = 0

    def __str__(self) -> str:
        return f"{self.hard_bytes} {self.soft_bytes} {self.soft_s}"


@dataclass(frozen=True)
class OutputLimits:
    """The output limit of each client class.

    `pubsub` covers subscribers and monitors. `slave` only appears in CONFIG GET: no client has that class. `given`
    names the classes that the parsed value has set.
    """

    normal: Limit = Limit()
    slave: Limit = Limit(256 << 20, 64 << 20, 60)
    pubsub: Limit = Limit(32 << 20, 8 << 20, 60)
    given: frozenset[str] = field(default=frozenset(), compare=False, repr=False)

    def __str__(self) -> str:
        return f"normal {self.normal} slave {self.slave} pubsub {self.pubsub}"


def output_limits(current: OutputLimits) -> Callable[[object], OutputLimits]:
    """Returns a parser whose result keeps the `current` limits of the classes that the value omits."""

    def parse(value: object) -> OutputLimits:
        if isinstance(value, OutputLimits):
            return value
        words = split(value) if isinstance(value, str) else [""]
        found = {name: getattr(current, name) for name in ("normal", "slave", "pubsub")}
        if len(words) % 4:
            raise ValueError("Wrong number of arguments in buffer limit configuration.")
        for name, hard, soft, soft_s in zip(*[iter(words)] * 4, strict=True):
            if name.lower() not in _NAMES:
                raise ValueError("Invalid client class specified in buffer limit configuration.")
            try:
                found[_NAMES[name.lower()]] = Limit(_BYTES(hard), _BYTES(soft), _seconds(soft_s))
            except ValueError:
                wrong = "Error in hard, soft or soft_seconds setting in buffer limit configuration."
                raise ValueError(wrong) from None
        return OutputLimits(**found, given=frozenset(_NAMES[name.lower()] for name in words[::4]))

    return parse


def _seconds(word: str) -> int:
    seconds = parse_strtoll(word)
    if not 0 <= seconds <= INT_MAX:
        raise ValueError(word)
    return seconds


def output_limits_or_size(value: object) -> OutputLimits:
    """Parses the option from a file or flag, where a single size is also accepted."""
    try:
        return OutputLimits(normal=Limit(_BYTES(value)), given=frozenset({"normal"}))
    except ValueError:
        return output_limits(OutputLimits())(value)
