"""The command line on a node whose shards change. `tests/scenarios/cluster` covers the changes themselves."""

from __future__ import annotations

import io
import json
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from respkv.admin.client import Address
from respkv.admin.transfer.export.exporting import write_export
from respkv.cli import check
from respkv.constants.tunables import Tunables
from tests.support.cluster import wait_until
from tests.support.running import respkv, stable_cluster
from tests.support.wire import Wire

NO_HANDOVER = Tunables(handover_first_limit_s=0)


@pytest.mark.slow
def test_a_full_target_ends_the_command_and_cancel_removes_the_new_shard(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=1, shards=1, tunables=NO_HANDOVER) as cluster:
        node = cluster["n1"]
        node.call("SET", "key", "value")
        node.call("CLUSTER", "CHANGE", "ADD-SHARD", "1")
        wait_until(lambda: "migration_started" in node.log(), "a migration has begun")
        cluster.stop()  # a graceful shutdown abandons the copy
        cluster.start()
        wait_until(lambda: node.log().count("migration_started") == 2, "the copy has begun again")
        assert write_export(Address(node.host, node.port), io.BytesIO(), Mock(), Mock()) == 1
        node.call("CONFIG", "SET", "maxmemory", "1")
        added = node.operate("shard", "add", "--yes", tunables=Tunables(change_blocked_s=0))
        assert (added.returncode, "is blocked: shard 1 has no room on" in added.stderr) == (1, True), added.stderr
        cluster.change("change", "cancel")
        wait_until(lambda: not (node.directory / "shard-1").exists(), "the new shard is deleted")
        assert node.call("GET", "key") == b"value"


@pytest.mark.slow
def test_tools_and_a_detached_copy_skip_a_removed_shard(tmp_path: Path) -> None:
    with stable_cluster(tmp_path / "cluster", nodes=1, shards=3) as cluster:
        node = cluster["n1"]
        keys = [cluster.keys_of_shard(shard, 1)[0] for shard in range(3)]
        node.call("MSET", *(word for key in keys for word in (key, "value")))
        cluster.change("shard", "remove", "1")
        assert ", shard 2, leader" in node.operate("keyslot", keys[2]).stdout
        assert [each["shard"] for each in json.loads(node.operate("status", "--json").stdout)["shards"]] == [0, 2]
        cluster.stop()
    assert check.run(node.directory) == 0
    shutil.copytree(node.directory, tmp_path / "data")
    with respkv(tmp_path, "--node", "detached") as port, Wire(port) as wire:
        assert (wire("DBSIZE"), wire("FLUSHALL")) == (3, b"OK")
        assert b"replicas_held:2\r\n" in wire("INFO respkv")
