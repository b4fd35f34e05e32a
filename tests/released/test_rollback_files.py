"""A release that maintains neither the receipt nor the second copies leaves no stale ones."""

import pytest

from respkv.cli import check
from tests.released.version import Version, single


@pytest.mark.parametrize("version", [Version("47b943e")], ids=str)
def test_a_rollback_deletes_them_and_an_upgrade_writes_them_again(released, tmp_path):
    data = tmp_path / "data"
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
