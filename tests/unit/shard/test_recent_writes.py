"""The write history is exact as far as it reaches, and its size is bounded."""

from __future__ import annotations

import random

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.shard.state.recent_writes import RecentWrites
from respkv.storage.batch import Columns


def test_the_history_is_exact_within_its_limit_and_hides_no_write_beyond_it() -> None:
    rng, history = random.Random(1), RecentWrites(0, 2000)
    keys = [b"", *(b"%d" % number for number in range(400))]
    entries: dict[int, list[bytes]] = {}
    for last in range(2, 1200, 2):  # not every log index is noted
        entries[last] = rng.sample(keys, rng.choices((0, 1, 10, 200, 300), (10, 50, 50, 1, 1))[0])
        history.note(last, Columns([], entries[last], [], b""))
        indexes = [max(0, last - rng.randrange(rng.choice((6, 120)))) for _ in range(2)]
        asked = {index: rng.sample(keys, rng.choice((1, 10))) for index in indexes}
        later = {at: written for at, written in entries.items() if at > min(asked)}
        size_bytes = sum(16 + 8 * len(written) for written in later.values())
        is_written = any(at > index and set(own) & set(later[at]) for index, own in asked.items() for at in later)
        if is_written or size_bytes > 2000:
            assert not history.are_unwritten(asked)
        elif size_bytes < 1500:
            assert history.are_unwritten(asked)


def test_the_default_history_covers_long_pipelines() -> None:
    history = RecentWrites(0, DEFAULT_TUNABLES.write_history_bytes_max)
    for index in range(1, 39):
        history.note(index, Columns([], [b"other"] * 10_000, [], b""))
    assert history.are_unwritten({0: [b"k"]})
