"""The tools that copy or compare keys do not pay for a connection's order across shards."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
import redis

from respkv.admin.client import Address
from respkv.admin.transfer import files
from respkv.admin.transfer.comparing import differences
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.target.copying import copy_file
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.cli.standby import _Nodes
from respkv.keyspace import rdb
from respkv.keyspace.values import STRING
from tests.support.running import respkv
from tests.support.wire import HOST

KEYS = 3000


@pytest.mark.slow
def test_the_pipelines_of_the_tools_need_no_rounds(tmp_path: Path) -> None:
    with (tmp_path / "dump.rdb").open("wb") as output:
        writer = files.Writer(output)
        for number in range(KEYS):
            writer.add(0, b"k%d" % number, 0, rdb.dump(STRING, b"v"))
        writer.close()
    (tmp_path / "node").mkdir()
    with respkv(tmp_path / "node", "--cluster-shards", "3") as port, redis.Redis(HOST, port) as client:
        address, writes = Address(HOST, port), [("SET", f"k{number}", "v") for number in range(50)]

        def rounds() -> int:
            return client.info("everything")["cross_shard_rounds"]

        with (tmp_path / "dump.rdb").open("rb") as file:
            assert copy_file(file, [address], Mock(), Unsupported(Mock(), skips=False), replaces=False) == KEYS
        with ReadingPipeline(address) as source, ReadingPipeline(address) as target:
            assert list(differences([source], target, Mock())) == []
            with _Nodes(address, []).connect_next() as standby:
                for link in (source, target, standby):
                    link.checked(writes)
        assert (before := rounds()) <= 1  # the import's DBSIZE
        with ReadingPipeline(address) as other:
            other.checked(writes)
        assert rounds() > before
