"""Clients move money while nodes and the archiver are killed and shards change. Every restore must add up."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.crash.harness.archived_bank import ArchivedBank
from tests.support.archiving import backup_field, wait_restorable
from tests.support.cluster import running_cluster, wait_until
from tests.support.seaweedfs import SeaweedFS


@pytest.mark.campaign
def test_restores_add_up_after_kills_and_a_new_shard(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "data") as cluster,
        ArchivedBank(cluster, str(tmp_path / "archive"), "--interval", "200ms") as trial,
    ):
        trial.open(tellers=6)
        trial.change("ADD-SHARD", "3", down_s=0.5)
        trial.verify(uses_command=False)


@pytest.mark.campaign
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_restores_from_s3_add_up_after_many_kills_and_shard_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: str
) -> None:
    with SeaweedFS(tmp_path / "s3") as server, running_cluster(tmp_path / "data", ENGINE=engine) as cluster:
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        with ArchivedBank(cluster, server.url("archive"), "--base-every", "20s", variables=server.variables) as trial:
            trial.open(tellers=32)
            for change in (("ADD-SHARD", "3"), ("REMOVE-SHARD", "1"), ("REMOVE-SHARD", "3")):
                for _ in range(2):
                    trial.kill_node(down_s=2)
                    trial.kill_archiver(down_s=2)
                trial.change(*change, down_s=2)
                # The end of a removed shard's log is only in memory, so the next kills could lose all three copies.
                # The archiver also can report the hung server only once it has read the archive's id.
                wait_restorable(trial.destination, trial.archiver.check_running)
            server.pause()
            wait_until(lambda: trial.url in backup_field(cluster["n1"], "problem"), "INFO shows the hung server")
            trial.wait_for_transfers()
            server.resume()
            trial.verify(uses_command=True)
            listed = json.loads(trial.respkv("backup", "list", trial.url, "--json"))
            assert (len(listed["periods"]), listed["gaps"], listed["bad_objects"]) == (1, [], [])
            trial.respkv("backup", "verify", trial.url)
