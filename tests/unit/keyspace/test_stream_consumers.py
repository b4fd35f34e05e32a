"""A consumer's name is any byte string, so no fixed key bounds the consumers of a group."""

from __future__ import annotations

import pytest

from respkv.keyspace.collections.streams import StreamValue
from tests.support.one_shard import OneShard

NAMES = [b"", b"plain", b"\xff" * 17, b"\xff" * 17 + b"\0", b"\xff" * 100]


@pytest.fixture
def shard(shard: OneShard) -> OneShard:
    """A shard with a stream whose two groups both have consumers with all of `NAMES`."""
    for group in (b"first", b"second"):
        shard([b"XGROUP", b"CREATE", b"stream", group, b"$", b"MKSTREAM"])
        for name in NAMES:
            assert shard([b"XGROUP", b"CREATECONSUMER", b"stream", group, name]) == 1
    return shard


def stream_of(shard: OneShard) -> StreamValue:
    stream = shard.db.collection(StreamValue, b"stream")
    assert stream is not None
    return stream


def test_a_group_lists_all_of_its_consumers_and_no_others(shard: OneShard) -> None:
    stream = stream_of(shard)
    assert [[consumer.name for consumer in stream.consumers(group)] for group in stream.groups()] == [NAMES, NAMES]


def test_destroying_a_group_removes_all_of_its_consumers_and_no_others(shard: OneShard) -> None:
    first, second = stream_of(shard).groups()
    assert shard("XGROUP DESTROY stream first") == 1
    stream = stream_of(shard)
    assert [name for name in NAMES if stream.consumer(first, name)] == []
    assert [name for name in NAMES if stream.consumer(second, name)] == NAMES
