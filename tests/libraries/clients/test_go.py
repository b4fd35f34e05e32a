"""Runs go-redis, rueidis, redsync and redisc."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.libraries.clients.golang import go_program
from tests.libraries.clients.harness import Client, each_site, run_through_faults
from tests.libraries.clients.site import running_site
from tests.support.cluster import running_cluster


@each_site
def test_go_clients_work_through_faults(tmp_path: Path, settings: str, shards: int) -> None:
    program = go_program("faults")
    # redsync's deadline ends go-redis's dial attempts before they trigger a reload of the slot map. By default, the
    # next periodic reload takes up to a minute, as it does on Redis Cluster.
    stalls = ("standalone", "cluster") if settings == "default" else ("standalone",)
    clients = [
        Client("go-redis", [program, "go-redis"]),
        Client("redsync", [program, "redsync"], needs_its_node=stalls, takes_locks=True),
        Client("rueidis", [program, "rueidis"]),
    ]
    if settings == "default":  # the manual omits go-redis's experimental cache, which its Sentinel client lacks
        clients.append(Client("go-redis-cache", [program, "go-redis-cache"], modes=("standalone", "cluster")))
    with running_site(tmp_path, settings, shards) as site:
        run_through_faults(site, settings, clients)


def test_go_redis_and_redisc_get_the_expected_replies(tmp_path: Path) -> None:
    program = go_program("commands")
    with running_cluster(tmp_path, shards=3) as cluster:
        cluster.wait_preferred_leaders()
        ports = [cluster.nodes[-1].port, *(each.cluster_port for each in cluster.nodes)]
        done = subprocess.run([program, *map(str, ports)], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr
