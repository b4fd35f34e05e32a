"""0.4.0 maintains neither the receipt nor the second copies. A rollback to it leaves none that could cost data."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.keyspace.system import LAYOUT
from respkv.storage.errors import Damaged
from respkv.storage.opening import open_engine
from tests.released.version import RELEASES, check_data, single

pytestmark = pytest.mark.campaign


def rolled_back(directory: Path, **options: str) -> Path:
    """Returns a data directory in which 0.4.0, 0.9.0 and 0.4.0 again have each incremented `key`."""
    for count, number in enumerate(("0.4.0", "0.9.0", "0.4.0"), 1):
        with single(directory / "data", RELEASES[number].program(directory / number), **options) as node:
            assert node.call("INCR", "key") == count
            assert node.stop() == 0
    return directory / "data"


def test_the_second_copies_are_written_again(tmp_path: Path) -> None:
    data = rolled_back(tmp_path)
    assert not list(data.glob("journal/*.spare"))
    check_data(data)
    with single(data) as node:
        assert node.call("INCR", "key") == 4
        assert "replica_damaged" not in node.log()
    assert len(list(data.glob("journal/*.spare"))) == 4


def test_rocksdb_does_not_return_to_a_manifest_from_before_the_rollback(tmp_path: Path) -> None:
    data = rolled_back(tmp_path, ENGINE="rocksdb")
    (manifest,) = data.glob("shard-0/rocksdb-*/MANIFEST-*")
    intact = manifest.read_bytes()
    manifest.write_bytes(bytes(len(intact)))
    with pytest.raises(Damaged, match=manifest.name):
        open_engine(data / "shard-0", **LAYOUT)
    manifest.write_bytes(intact)
    with single(data, ENGINE="rocksdb") as node:
        assert node.call("INCR", "key") == 4
