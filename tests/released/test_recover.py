"""`respkv recover` on the directories of released versions."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.checks import assert_holds, wait_raised
from tests.released.version import LATEST, Version, cluster, is_serving, since
from tests.support.cluster import wait_until
from tests.support.recovery import recover, wait_fenced


@pytest.mark.campaign
@since("0.1.0")
def test_a_survivor_keeps_its_data_and_fences_an_old_member(version: Version, tmp_path: Path) -> None:
    with cluster(version.unpack("cluster", tmp_path), start=False) as nodes:
        survivor, old, _ = nodes.nodes
        recover(survivor.directory / "respkv.toml", "--yes", **survivor.options)
        survivor.start()
        wait_until(lambda: is_serving(survivor), "the survivor serves")
        wait_raised([survivor])
        LATEST.program(tmp_path / "program").run(old)
        old.start()
        wait_fenced(old)
        assert_holds(survivor, version.contents()["cluster"])
