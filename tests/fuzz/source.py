"""Generates fuzzed values from a `random.Random`, independently of the fuzzing engine.

A target takes only a `Random`. Hypothesis supplies one that it can shrink. The long run supplies one per seed, so that
a failing seed replays exactly. Atheris supplies one that consumes its coverage-guided input bytes.
"""

from __future__ import annotations

from itertools import pairwise
from random import Random
from typing import Any

NUMBERS = (0, 1, 2, 3, 127, 128, 255, 256, 16383, 16384, 65535, 65536, 2**31 - 1, 2**31, 2**32, 2**53, 2**61)
HUGE = (2**62 - 1, 2**62, 2**63 - 1, 2**63, 2**64 - 1, -1, -2, -(2**31), -(2**63))  # limits of MessagePack integers
FLOATS = (0.0, -0.0, 1.5, -1.0, 1e11, 1e13, 1e308, float("inf"), float("-inf"), float("nan"))


class ByteRandom(Random):
    """A `Random` that draws from the given bytes, and then from zeros."""

    def __init__(self, data: bytes) -> None:
        super().__init__(0)
        self._bits = int.from_bytes(data, "little")

    def getrandbits(self, k: int) -> int:
        value = self._bits & ((1 << k) - 1)
        self._bits >>= k
        return value

    def random(self) -> float:
        return self.getrandbits(53) / (1 << 53)


def some_bytes(rng: Random, count_max: int = 40) -> bytes:
    return rng.randbytes(rng.randrange(count_max + 1))


def any_value(rng: Random, depth: int = 3) -> Any:
    """Generates an arbitrary MessagePack value. Callers that need replies generate those themselves."""
    kind = rng.randrange(9 if depth else 6)
    if kind == 0:
        return rng.choice(NUMBERS + HUGE)
    if kind == 1:
        return some_bytes(rng)
    if kind == 2:
        return rng.choice((None, True, False))
    if kind == 3:
        return rng.choice(FLOATS)
    if kind == 4:
        return rng.choice(("", "n1", "n2", "x" * 50, "\u00e9", "../../x"))
    if kind == 5:
        return rng.randrange(-5, 300)
    if kind == 6:
        return {rng.randrange(5): any_value(rng, depth - 1) for _ in range(rng.randrange(3))}
    return [any_value(rng, depth - 1) for _ in range(rng.randrange(4))]


def mutate_value(rng: Random, value: Any) -> Any:
    """Returns `value` (nested lists, numbers and bytes) with one random element changed."""
    if isinstance(value, list | tuple) and value and rng.randrange(8):
        items = list(value)
        place = rng.randrange(len(items))
        what = rng.randrange(12)
        if what == 0:
            del items[place]
        elif what == 1:
            items.insert(place, any_value(rng))
        elif what == 2:
            items.append(items[place])
        else:
            items[place] = mutate_value(rng, items[place])
        return items
    if isinstance(value, bytes) and value and rng.randrange(3):
        return mutate(rng, value)
    if isinstance(value, int) and rng.randrange(3):
        near = (value + 1, value - 1, value * 2, -value)
        return rng.choice(tuple(n for n in near if -(2**63) <= n < 2**64) + NUMBERS + HUGE)
    return any_value(rng)


def mutate(rng: Random, data: bytes, words: tuple[bytes, ...] = ()) -> bytes:
    """Returns `data` with one to four small mutations."""
    changed = bytearray(data)
    for _ in range(rng.randrange(1, 5)):
        size = len(changed)
        start = rng.randrange(size + 1)
        end = min(size, start + rng.choice((1, 2, 4, 8, 30, 300)))
        what = rng.randrange(8)
        if what == 0 and size:
            changed[rng.randrange(size)] ^= 1 << rng.randrange(8)
        elif what == 1:
            del changed[start:end]
        elif what == 2:
            changed[start:start] = changed[start:end]
        elif what == 3:
            changed[start:start] = some_bytes(rng, 12)
        elif what == 4:
            changed[start:end] = bytes(end - start)
        elif what == 5 and words:
            changed[start:end] = rng.choice(words)
        elif what == 6:
            number = rng.choice(NUMBERS + HUGE) & (2**64 - 1)
            changed[start : start + 8] = number.to_bytes(8, "little")[: rng.choice((1, 2, 4, 8))]
        else:
            del changed[start:]
    return bytes(changed)


def cut(rng: Random, data: bytes) -> list[bytes]:
    """Splits `data` into random chunks."""
    if rng.randrange(6) == 0:
        return [data[at : at + 1] for at in range(len(data))]
    places = sorted({0, len(data), *(rng.randrange(len(data) + 1) for _ in range(rng.randrange(6)))})
    return [data[start:end] for start, end in pairwise(places)] or [data]
