"""A standby follows the archive of a released version."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.restoring import POSITION_KEY, RestoreScope
from respkv.admin.backup.tail import archive_id
from respkv.admin.client import Address
from respkv.admin.standby.follower import ArchiveFollower
from respkv.admin.standby.position import StandbyPosition
from respkv.admin.transfer.pipeline import Pipeline
from tests.released import datatypes
from tests.released.checks import assert_holds
from tests.released.version import VERSIONS, Version, single


@pytest.mark.parametrize("version", [version for version in VERSIONS if version.has_documents], ids=str)
def test_updates_take_a_standby_through_a_released_archive(version: Version, tmp_path: Path) -> None:
    destination, contents = DirectoryDestination(version.unpack("archive", tmp_path)), version.json("contents")
    catalog, scope = Catalog(Archive(destination)), RestoreScope()
    with single(tmp_path / "standby") as node:
        address, time_us = Address(node.host, node.port), contents["archive"]["unchanged_at_us"]
        interrupted = StandbyPosition(  # so that the first copy is not of the newest point
            state="failed",
            time_us=0,
            partial_us=time_us,
            archive_id=archive_id(catalog.archive),
            timeline=1,
            scope=scope,
        )
        node.call("SET", POSITION_KEY, interrupted.encode())

        def is_stopping() -> bool:
            return json.loads(node.call("GET", POSITION_KEY))["time_us"] > time_us

        ArchiveFollower(catalog, None, scope, lambda: Pipeline(address), lambda: None, is_stopping).run()
        node.call("DEL", POSITION_KEY)
        done = node.operate("restore", str(destination), "--users", "--match", "none")
        assert done.returncode == 0, done.stderr
        node.call("SCRIPT", "LOAD", datatypes.SCRIPT)
        assert_holds(node, contents["resharded"])
