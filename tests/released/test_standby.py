"""A standby follows the archive of a released version, and continues from the position that one has stored."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from respkv.acl.standby import POSITION_KEY
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.tail import archive_id
from respkv.admin.client import Address
from respkv.admin.standby.follower import ArchiveFollower
from respkv.admin.standby.position import StandbyPosition
from respkv.admin.transfer.pipeline import Pipeline
from tests.released import datatypes
from tests.released.checks import assert_holds
from tests.released.version import (
    CURRENT,
    LATEST,
    Program,
    Version,
    cluster,
    is_serving,
    restart,
    since,
    single,
)
from tests.support.archiving import ArchiverProcess, now_us, wait_restorable
from tests.support.cluster import STABLE_LEADERS, STOP_S, NodeProcess, environment, wait_until
from tests.support.wire import Wire


@pytest.mark.campaign
@since("0.3.0")
def test_updates_take_a_standby_through_a_released_archive(version: Version, tmp_path: Path) -> None:
    destination, contents = DirectoryDestination(version.unpack("archive", tmp_path)), version.contents()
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


def position(standby: NodeProcess) -> dict[str, Any]:
    return json.loads(standby.call("GET", POSITION_KEY) or "{}")


def follow(program: Program, archive: Path, standby: NodeProcess, time_us: int) -> None:
    """Runs the archive follower of `program` until the standby has all writes before `time_us`."""
    url = f"{standby.host}:{standby.port}"
    command = [sys.executable, "-m", "respkv", "restore", str(archive), "--follow", "--url", url]
    with subprocess.Popen(command, cwd=program.root, env=environment({}) | program.variables) as process:
        try:
            wait_until(
                lambda: process.poll() is not None or position(standby).get("time_us", 0) >= time_us,
                "the standby has caught up",
            )
            process.terminate()
            assert process.wait(STOP_S) == 0
        finally:
            process.kill()


@since("0.4.0")
def test_a_standby_continues_from_its_position_after_an_upgrade_and_a_rollback(
    version: Version, tmp_path: Path
) -> None:
    released = version.program(tmp_path / "program")
    programs = (released, CURRENT, released) if version == LATEST else (released, CURRENT)
    archive = tmp_path / "archive"
    destination = DirectoryDestination(archive, creates=True)
    with (
        single(version.unpack("stopped", tmp_path / "source"), released) as source,
        single(tmp_path / "standby", released) as standby,
        ArchiverProcess(str(archive), tmp_path / "archiver.log", root=released.root) as archiver,
    ):
        archiver.start(source)
        standby.call("SCRIPT", "LOAD", datatypes.SCRIPT)
        for number, program in enumerate(programs, 1):
            assert standby.stop() == 0
            program.run(standby)
            standby.start()
            wait_until(lambda: is_serving(standby), "the standby serves")
            datatypes.modify(source, number)
            time_us = now_us()
            wait_restorable(destination, archiver.check_running)
            follow(program, archive, standby, time_us)
            assert (position(standby)["state"], position(standby)["is_consistent"]) == ("stopped", True)
            assert datatypes.contents(standby) == datatypes.contents(source)
            with Wire(standby.port) as wire:  # in the way of an archive follower, which the standby does not refuse
                replacing = [b"SET", POSITION_KEY, standby.call("GET", POSITION_KEY)]
                replies = wire.pipeline([b"WATCH", POSITION_KEY], "MULTI", "INCR kept:0", replacing, "EXEC")
            assert replies[-1][0] == number  # a new first copy would reset it to the source's 0


@pytest.mark.campaign
def test_a_standby_is_rolled_back_promoted_and_upgraded_again(released: Program, tmp_path: Path) -> None:
    def write(node: NodeProcess) -> str:
        with Wire(node.port) as wire:
            return str(wire("SET own 1"))

    with cluster(tmp_path / "standby", **STABLE_LEADERS) as nodes:
        first, second, third = nodes.nodes
        restart(nodes, second, released)
        follow(CURRENT, LATEST.unpack("archive", tmp_path), first, 1)
        wait_until(lambda: {node.info()["standby_read_only"] for node in (first, third)} == {"1"}, "both refuse writes")
        assert "READONLY" in write(third)
        restart(nodes, third, released)
        first.stop()
        wait_until(lambda: is_serving(third), "the released nodes have a leader")
        assert third.call("DEL", POSITION_KEY) == 1
        nodes.start()
        assert "OK" in write(first)
