"""A RocksDB node next to a released version, which cannot load its snapshots."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cli import main
from respkv.storage.opening import engine_of
from tests.released.version import CURRENT, VERSION_1_PEERS, Program, cluster
from tests.support.cluster import START_S

pytestmark = pytest.mark.parametrize("version", VERSION_1_PEERS, ids=str)


def test_an_empty_rocksdb_node_exits_when_it_meets_an_older_release(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released, start=False) as nodes:
        old, _, new = nodes.nodes
        CURRENT.run(new)
        new.options["ENGINE"] = "rocksdb"
        old.start()
        new.start()
        assert new.process is not None
        assert new.process.wait(START_S) == 1
        assert "rocksdb needs cluster version 2, but node n1 runs an older release" in new.log()
        assert old.running
    assert f"respkv convert {new.directory} --to bitcask" in new.log()
    assert main(["convert", str(new.directory), "--to", "bitcask"]) == 0
    assert engine_of(new.directory / "shard-0") == "bitcask"
