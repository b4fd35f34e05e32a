"""Clients move money and use every type while all processes are killed and shards change. The standby must add up."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tests.compat.import_sources import Sources
from tests.crash.harness.standby_bank import StandbyBank
from tests.support.cluster import running_cluster


@pytest.mark.campaign
def test_the_standby_and_the_feed_are_exact_after_kills_and_a_new_shard(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "source") as cluster,
        running_cluster(tmp_path / "standby", nodes=1, shards=2) as standby,
        StandbyBank(cluster, standby, "--interval", "200ms") as trial,
    ):
        trial.open(tellers=4)
        trial.kill_standby_node(down_s=0.5)
        trial.wait_for_states(5)
        trial.kill_follower()
        trial.kill_consumer()
        trial.change("ADD-SHARD", "3", down_s=0.5)
        trial.verify_standby(reads=100)


@pytest.mark.campaign
@pytest.mark.parametrize(("engine", "target"), [("rocksdb", "respkv"), ("bitcask", "redis-8")])
def test_the_standby_and_the_feed_are_exact_after_many_kills_and_shard_changes(
    tmp_path: Path, engine: str, target: str
) -> None:
    with Sources(tmp_path) as servers, running_cluster(tmp_path / "source", ENGINE=engine) as cluster:
        if target == "respkv":
            standby = servers.enter_context(running_cluster(tmp_path / "standby", shards=2))
        else:
            standby = servers.server(program=target)
        with StandbyBank(cluster, standby, "--interval", "500ms", "--base-every", "20s") as trial:
            trial.open(tellers=8)
            kills = [partial(kill, 2) for kill in (trial.kill_node, trial.kill_archiver, trial.kill_standby_node)]
            kills += trial.kill_follower, trial.kill_consumer
            for change in (("ADD-SHARD", "3"), ("REMOVE-SHARD", "1")):
                for kill in trial.random.sample(kills, len(kills)):
                    kill()
                trial.wait_for_states(5)
                trial.change(*change, down_s=2)
                trial.kill_follower()
                trial.kill_consumer()
                trial.wait_for_states(5)
            trial.verify_standby(reads=200)
