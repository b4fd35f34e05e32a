"""A release that maintains neither the receipt nor the second copies leaves no stale ones that could cost data."""

import pytest

from respkv.cli import check
from respkv.keyspace.system import LAYOUT
from respkv.storage.errors import Damaged
from respkv.storage.opening import open_engine
from tests.released.version import CURRENT, Version, create_directory, single


@pytest.mark.parametrize("version", [Version("47b943e")], ids=str)
def test_a_rollback_deletes_them_and_an_upgrade_writes_them_again(released, tmp_path):
    data = create_directory(tmp_path / "data", released)
    with single(data) as node:
        assert node.call("INCR", "key") == 1
    files = set(data.glob("journal/*.spare"))
    assert len(files) == 4
    with single(data, released) as node:
        assert node.call("INCR", "key") == 2
    assert not any(file.exists() for file in files)
    assert check.run(data) == 0
    with single(data) as node:
        assert node.call("INCR", "key") == 3
        assert "replica_damaged" not in node.log()
    assert set(data.glob("journal/*.spare")) == files


@pytest.mark.parametrize("version", [Version("47b943e")], ids=str)
def test_rocksdb_does_not_return_to_a_manifest_from_before_a_rollback(released, tmp_path):
    data = create_directory(tmp_path / "data", released, ENGINE="rocksdb")
    for count, program in enumerate((CURRENT, released), 1):
        with single(data, program, ENGINE="rocksdb") as node:
            assert node.call("INCR", "key") == count
            node.stop()
    (manifest,) = data.glob("shard-0/rocksdb-*/MANIFEST-*")
    intact = manifest.read_bytes()
    manifest.write_bytes(bytes(len(intact)))
    with pytest.raises(Damaged, match=manifest.name):
        open_engine(data / "shard-0", **LAYOUT)
    manifest.write_bytes(intact)
    with single(data, ENGINE="rocksdb") as node:
        assert node.call("INCR", "key") == 3
