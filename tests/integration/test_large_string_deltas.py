"""Tests that a small change to a large string is written and replicated as a small delta, also after a restart."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from respkv.cluster.slots import slot_of
from respkv.fileio.disk import Disk
from respkv.node.core import NodeCore
from tests.integration.test_corrupt_records import run
from tests.integration.test_scheduler import cluster
from tests.support.nodes import Waiter, running_nodes, single_node_config
from tests.unit.cluster.test_peers import until

VALUE_BYTES = 8 << 20
KEY = b"bitmap"


class Written:
    """Measures the bytes that in-process nodes write, by directory, and the bytes that they send to each other."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._bytes: Counter[str] = Counter()
        self._longest = 0
        write = Disk.write

        def counted(disk: Disk, fd: int, data: bytes | memoryview, offset: int) -> None:
            self._bytes[Path(f"/proc/self/fd/{fd}").readlink().parent.name] += len(data)
            self._longest = max(self._longest, len(data))
            write(disk, fd, data, offset)

        monkeypatch.setattr(Disk, "write", counted)
        monkeypatch.setattr(Disk, "clear", lambda *_: None)  # do not count the zeroing of new journal segments

    async def by_setting_bits(self, nodes: list[NodeCore], bits: dict[int, int], at_once: int) -> None:
        """Sets the bits in batches of `at_once` and asserts that each costs few bytes on disk and on the network."""
        await until(lambda: len({node.replicas[0].machine.applied for node in nodes}) == 1)
        self._bytes.clear()
        self._longest = 0
        sent = -sum(node.peers.counts.sent_bytes for node in nodes)
        commands = [[b"SETBIT", KEY, b"%d" % offset, b"%d" % bit] for offset, bit in bits.items()]
        for first in range(0, len(commands), at_once):
            some = commands[first : first + at_once]
            assert list((await run(nodes[0], *some)).values()) == [0] * len(some)
        await until(lambda: len({node.replicas[0].machine.applied for node in nodes}) == 1)
        sent += sum(node.peers.counts.sent_bytes for node in nodes)
        assert self._bytes.keys() >= {"journal", "shard-0"}  # a peer that connects late also updates the manifest
        assert max(self._bytes.values()) / len(nodes) / len(bits) < 500
        assert self._longest < 64 << 10
        assert sent / len(bits) < 500 * (len(nodes) - 1) + 1


@pytest.mark.parametrize("count", [1, 3])
def test_setbit_on_a_large_string_never_rewrites_the_whole_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    written, places = Written(monkeypatch), random.Random(count).sample(range(8 * VALUE_BYTES), 1000)
    configs = cluster(tmp_path) if count > 1 else [single_node_config(tmp_path, **{"cluster-shards": "1"})]

    async def scenario() -> None:
        async with running_nodes(*configs) as nodes:
            part = Waiter()
            nodes[0].handles[0].batcher.join(part)
            nodes[0].handles[0].batcher.put(slot_of(KEY), KEY, bytes(VALUE_BYTES))
            await part.wait()
            await written.by_setting_bits(nodes, dict.fromkeys(places[:500], 1), at_once=1)
        async with running_nodes(*configs) as nodes:
            await written.by_setting_bits(nodes, dict.fromkeys(places[500:900], 1), at_once=1)
            monkeypatch.setattr("respkv.keyspace.strings.HELD_BYTES_MAX", 0)
            for node in nodes:
                node.replicas[0].machine.db._strings.take(KEY)
            await written.by_setting_bits(nodes, dict.fromkeys(places[900:], 1), at_once=25)
            expected = bytearray(VALUE_BYTES)
            for place in places:
                expected[place >> 3] |= 0x80 >> (place & 7)
            for node in nodes:
                found = node.replicas[0].engine.get(KEY)
                assert found is not None
                assert found.value == expected

    asyncio.run(scenario())
