"""A small change to a large string is written and replicated as a small delta, also after a restart."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.peers.codec import encode
from tests.sim.cluster import Sim

VALUE_BYTES = 8 << 20
KEY = b"bitmap"


def set_bits(sim: Sim, offsets: list[int], at_once: int) -> None:
    """Sets the bits in batches of `at_once`, and asserts that each costs few bytes on disk and on the network."""
    nodes, client = sim.world.up(), sim.connect("a")
    written: Counter[str] = Counter()  # by directory

    def count_write(write: Any, fd: int, data: bytes, offset: int) -> None:
        path = Path(f"/proc/self/fd/{fd}").readlink()
        if "hint" not in path.name:  # it is written in the background, once for each sealed file
            assert len(data) < 64 << 10
            written[path.parent.name] += len(data)
        write(fd, data, offset)

    sim.wait_caught_up()
    for replica in sim.world.replicas_of(0):  # so that no key log has yet to list the long key of the cluster map
        point = replica.engine.sync_point()
        point.run()
        replica.engine.synced_to(point)
    messages = sim.record()
    with ExitStack() as stack:
        for disk in (node.disk for node in nodes):
            stack.enter_context(patch.object(disk, "write", partial(count_write, disk.write)))
        for first in range(0, len(offsets), at_once):
            client.send(*(["SETBIT", KEY, offset, 1] for offset in offsets[first : first + at_once]))
            assert client.replies(at_once) == [0] * at_once
        sim.wait_caught_up()
    assert written.keys() >= {"journal", "shard-0"}
    assert max(written.values()) / len(nodes) / len(offsets) < 500
    assert sum(len(encode(message)) for message in messages) / len(offsets) < 500 * (len(nodes) - 1) + 1


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(("cache_bytes", "at_once"), [(1 << 20, 1), (0, 25)], ids=["cached", "not"])
def test_setbit_on_a_large_string_never_rewrites_the_whole_value(nodes: int, cache_bytes: int, at_once: int) -> None:
    offsets = random.Random(nodes).sample(range(8 * VALUE_BYTES), 400)
    tunables = Tunables(journal_page_bytes=64)  # padding would hide the size of the entries
    with Sim(nodes, tunables=tunables, segment_bytes=4 * VALUE_BYTES, read_cache_bytes=cache_bytes) as sim:
        for node in sim.world.up():
            node.disk.clear = lambda *_: None  # the zeroing of new journal segments does not count
        assert sim.call("a", ["SET", KEY, bytes(VALUE_BYTES)]) == b"OK"
        set_bits(sim, offsets[:200], at_once)
        sim.restart(sim.running)
        set_bits(sim, offsets[200:], at_once)
        expected = bytearray(VALUE_BYTES)
        for offset in offsets:
            expected[offset >> 3] |= 0x80 >> (offset & 7)
        assert all(replica.engine.get(KEY).value == expected for replica in sim.world.replicas_of(0))
