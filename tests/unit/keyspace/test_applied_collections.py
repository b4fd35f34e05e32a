"""`Applied` reads every kind of collection without a `Db`; digests and exports rely on that."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.keyspace.collections.applied import Applied
from respkv.shard.protocol.runs import Ops
from tests.support.one_leader import leading


@pytest.mark.parametrize("count", [2, 6000])
@pytest.mark.parametrize("name", [b"RPUSH", b"SADD", b"ZADD", b"HSET"])
def test_slices_contain_every_item(tmp_path: Path, name: bytes, count: int) -> None:
    with leading(tmp_path) as leader:
        [added] = leader.apply(Ops([[name, b"key", *(b"%d" % number for number in range(count))]]))
        assert sum(map(len, Applied(leader.engine).slices(b"key", 100))) == added
