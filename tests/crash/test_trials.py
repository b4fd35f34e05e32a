"""Runs every fault in sequence under clients that use every command, and checks that a trial detects violations.

These are short trials with fixed seeds; `make crash` runs for any duration.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.crash.harness import nemesis
from tests.crash.harness.clients import FAR_EXPIRY_S
from tests.crash.harness.trial import Trial
from tests.support.cluster import SHORT_TRANSFER_BACKOFF, STABLE_LEADERS, wait_until

pytestmark = pytest.mark.campaign

SHORT_S = 1.2  # usually longer than an election

PROCESSES = (
    "kill one node", "kill the leader", "kill a minority", "kill a majority", "kill all nodes at once",
    "kill the leader repeatedly", "pause one node", "pause the leader", "pause a majority",
    "pause all nodes at once", "restart all nodes one by one", "a node is killed while it starts",
)  # fmt: skip
FIVE = (
    "kill a minority", "kill a majority", "split the cluster", "cut the link between two nodes",
    "a leader dies while another node is cut off", "restart all nodes one by one",
)  # fmt: skip
NETWORK = tuple(name for name, fault in nemesis.FAULTS.items() if fault.needs_network)
OTHER = tuple(name for name in nemesis.FAULTS if name not in PROCESSES and name not in NETWORK)


@pytest.mark.parametrize(
    ("kinds", "nodes"),
    [(PROCESSES, 3), (NETWORK, 3), (OTHER, 3), (FIVE, 5)],
    ids=["processes", "network", "disks and clocks", "five nodes"],
)
@pytest.mark.sample(release=4)
def test_no_fault_causes_data_loss_or_inconsistency(tmp_path: Path, kinds: tuple[str, ...], nodes: int) -> None:
    with Trial(tmp_path / "cluster", seed=11 + nodes, nodes=nodes) as trial:
        for kind in kinds:
            trial.cycle(kind, SHORT_S)
        trial.verify()


def test_a_client_whose_map_lacks_a_master_that_has_returned_scans_all_keys(tmp_path: Path) -> None:
    options = {"clients_per_node": 0, "watchers": False, "tunables": Tunables(**SHORT_TRANSFER_BACKOFF)}
    with Trial(tmp_path / "cluster", network="plain", **options | STABLE_LEADERS) as trial:
        cluster, maps = trial.cluster, trial.outdated_maps
        cluster.nodes[0].stop()
        wait_until(lambda: maps.connect(cluster.running), "a client has the map of two masters")
        trial.heal_all()
        cluster.wait_preferred_leaders()
        wait_until(lambda: maps.check() or maps.scans, "the client has scanned")


def test_a_trial_detects_a_lost_acknowledged_write(tmp_path: Path) -> None:
    with Trial(tmp_path / "cluster", nodes=1, shards=1, network="plain") as trial:
        trial.wait_for_progress(replies=50)
        trial.stop_clients()
        write = trial.history.invoke("last", (b"SET", b"a{last}", b"v", b"EX", b"%d" % FAR_EXPIRY_S), time.monotonic())
        with trial.cluster.nodes[0].client() as client:
            assert client.set("a{last}", "v", ex=FAR_EXPIRY_S)
            write.complete(time.monotonic(), "OK")
            assert client.delete("a{last}")
        with pytest.raises(AssertionError, match="not linearizable"):
            trial.verify()


def test_a_trial_detects_an_error_on_a_client_that_the_fault_should_not_affect(tmp_path: Path) -> None:
    with Trial(tmp_path / "cluster", shards=1, network="plain") as trial:
        for node in trial.cluster.nodes:
            node.call("CONFIG", "SET", "cluster-timeout-ms", "100")  # less than the election timeout
        with pytest.raises(AssertionError, match="which was spared, saw"):
            trial.cycle("pause the leader", 1.0)
