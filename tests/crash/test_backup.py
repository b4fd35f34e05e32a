"""A backup taken under writes while the leader is killed is a complete point-in-time snapshot of the shard."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import redis

import respkv
from tests.support.cluster import ROOT, START_S, running_cluster, wait_until

ACCOUNTS = [f"account {number}" for number in range(50)]
FILLING = 20_000


def move_money(port: int, is_over: threading.Event, seed: int) -> None:
    """Transfers amounts between accounts in transactions, so that the sum stays 0."""
    rng = random.Random(seed)
    client = redis.Redis(port=port, socket_timeout=10)
    while not is_over.wait(0.005):
        source, target = rng.sample(ACCOUNTS, 2)
        try:
            client.pipeline().decrby(source, amount := rng.randrange(100)).incrby(target, amount).execute()
        except redis.RedisError:
            client.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("asks_leader", [False, True])
def test_a_backup_under_load_is_a_point_in_time_snapshot(tmp_path: Path, asks_leader: bool) -> None:
    is_over = threading.Event()
    with running_cluster(tmp_path / "cluster", nodes=3, shards=1) as cluster:
        cluster.wait_preferred_leaders()
        leader = cluster.leader(0)
        others = [node for node in cluster.nodes if node is not leader]
        asked = leader if asks_leader else others[0]
        client = others[0].client()
        for start in range(0, FILLING, 1000):
            client.mset({f"key {number}": "x" * 1000 for number in range(start, start + 1000)})
        writers = [threading.Thread(target=move_money, args=(node.port, is_over, node.port)) for node in others]
        for writer in writers:
            writer.start()
        try:
            wait_until(lambda: client.exists(*ACCOUNTS) == len(ACCOUNTS), "money on all accounts")
            command = [sys.executable, "-m", "respkv", "export", tmp_path / "backup.rdb"]
            temporary = os.environ | {"TMPDIR": str(tmp_path)}
            export = subprocess.Popen([*command, "--url", f"localhost:{asked.port}"], cwd=ROOT, env=temporary)
            wait_until(  # the files are gone again if this process stalls for the whole export
                lambda: any(tmp_path.glob("respkv-backup-*/0/*")) or export.poll() is not None, "the backup has begun"
            )
            leader.kill()
            assert export.wait(START_S) == 0
        finally:
            is_over.set()
            for writer in writers:
                writer.join()
    with respkv.Server(cluster_shards=3) as server:
        subprocess.run([*command[:3], "import", tmp_path / "backup.rdb", "--url", server.url], cwd=ROOT, check=True)
        restored = server.client()
        assert restored.dbsize() == FILLING + len(ACCOUNTS)
        balances = [int(balance) for balance in restored.mget(ACCOUNTS)]
        assert any(balances)
        assert sum(balances) == 0
