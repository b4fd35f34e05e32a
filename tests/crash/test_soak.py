"""The soak campaign: under a steady load, three nodes keep to the manual's memory formula, and their costs level off.

    RESPKV_TEST_SOAK_S=1200 RESPKV_TEST_ENGINE=rocksdb pytest -s tests/crash/test_soak.py

The duration excludes the first load and the final check of all data. The last node restarts for each sample. The others
keep running, so that a leak adds up. All costs are bytes or CPU time, which a loaded machine changes little.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pytest

from respkv.constants.tunables import Tunables
from tests.crash.harness.soak_load import TRACKED_KEYS_PER_VISITOR, VISITORS, Key, Load
from tests.support.cluster import SHORT_TRANSFER_BACKOFF, NodeProcess, TestCluster, wait_until
from tests.support.engines import ENGINE
from tests.support.running import stable_cluster
from tests.support.wire import Wire

DURATION_S = float(os.environ.get("RESPKV_TEST_SOAK_S", "1200"))
SAMPLES = 12 if DURATION_S >= 600 else 3
CORES = 0.5  # of the nodes and this process together
SHARDS = 3
MIB = 1 << 20
READ_CACHE_MIB, COLLECTIONS_MIB, LOG_MIB, SEGMENT_MIB = 2, 4, 4, 2
DATA_MIB = 10 * (READ_CACHE_MIB + COLLECTIONS_MIB)
OPTIONS = {
    "READ_CACHE_BYTES": f"{READ_CACHE_MIB}mb",
    "COLLECTION_MEMORY": f"{COLLECTIONS_MIB}mb",
    "JOURNAL_KEEP_BYTES": f"{LOG_MIB}mb",
    "SEGMENT_BYTES": f"{SEGMENT_MIB}mb",
    "ELECTION_TIMEOUT_MS": "5000",
    "CLUSTER_TIMEOUT_MS": "100000",
}
# At their usual sizes, RocksDB's block caches and the write histories would still be filling at the end.
TUNABLES = Tunables(block_cache_bytes_min=0, write_history_bytes_max=MIB // 4, **SHORT_TRANSFER_BACKOFF)
HELD_FOR_CLIENTS = (
    "blocked_clients tracking_clients tracking_total_keys tracking_total_items tracking_total_prefixes"
    " pubsub_channels pubsub_patterns pubsubshard_channels"
)


class Sample(NamedTuple):
    """Each figure is that of the node where it is highest."""

    resident_mib: float
    peak_mib: float
    disk_mib: float
    idle_percent: float
    start_cpu_s: float


# By how much a figure may rise from the middle third of the samples to the last: a factor, and a constant for noise.
GROWTH_MAX = {"resident_mib": (1.05, 2), "disk_mib": (1.2, 10), "idle_percent": (1.3, 1), "start_cpu_s": (1.3, 0.2)}


def formula_mib(steps: int) -> float:
    """Adds up the table under "Memory" in `docs/sizing.md` after `steps` of this load, less RocksDB's block cache."""
    process = 90
    engine = SHARDS * (100 - 32) if ENGINE == "rocksdb" else DATA_MIB * 200 / (16 << 10)
    clients = VISITORS * ((30 << 10) + TRACKED_KEYS_PER_VISITOR * 500) / MIB
    histories = SHARDS * TUNABLES.write_history_bytes_max / MIB
    blocking = min(steps, SHARDS * 10_000) * 400 / MIB  # each step serves one blocked client
    scripts, largest_command = 2, 1
    features = clients + histories + blocking + scripts
    return process + engine + READ_CACHE_MIB + COLLECTIONS_MIB + LOG_MIB + features + 3 * largest_command


def cpu_s(node: NodeProcess) -> float:
    fields = Path(f"/proc/{node.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mib(node: NodeProcess, field: str) -> float:
    return int(re.findall(rf"{field}:\s*(\d+) kB", Path(f"/proc/{node.pid}/status").read_text())[0]) / 1024


def disk_mib(node: NodeProcess) -> float:
    total = 0
    for path in node.directory.rglob("*"):
        with suppress(FileNotFoundError):  # a merge has deleted it
            total += path.stat().st_size
    return total / MIB


def idle_percent(nodes: list[NodeProcess]) -> float:
    """Returns the share of a core in the quietest of three periods, because a merge may still run in the first."""
    periods = []
    for _ in range(3):
        began_at, before = time.monotonic(), list(map(cpu_s, nodes))
        time.sleep(2)
        used_s = max(cpu_s(node) - earlier for node, earlier in zip(nodes, before, strict=True))
        periods.append(100 * used_s / (time.monotonic() - began_at))
    return min(periods)


class Pacer:
    """Limits the CPU use to `CORES`. No node may restart while it is in use."""

    def __init__(self, nodes: list[NodeProcess]) -> None:
        self._nodes = nodes
        self._origin = time.monotonic() - self._due_s()

    def _due_s(self) -> float:
        return (time.process_time() + sum(map(cpu_s, self._nodes))) / CORES

    def wait(self) -> None:
        time.sleep(max(0, self._origin + self._due_s() - time.monotonic()))


def holds_only_the_data(node: NodeProcess, load: Load) -> bool:
    """Whether the keys with a short TTL are gone, and so is all that the departed clients have held."""
    info = node.info()
    keys = sum(int(re.findall(r"keys=(\d+)", info[database])[0]) for database in ("db0", "db1"))
    return keys == len(load.keys) + load.OTHER_KEYS and all(info[name] == "0" for name in HELD_FOR_CLIENTS.split())


def take_sample(cluster: TestCluster, load: Load) -> Sample:
    nodes, restarted = cluster.nodes, cluster.nodes[-1]
    resident, peak = (max(memory_mib(node, field) for node in nodes) for field in ("VmRSS", "VmHWM"))
    idle, disk = idle_percent(nodes), max(map(disk_mib, nodes))
    load.disconnect_visitors()
    wait_until(lambda: all(holds_only_the_data(node, load) for node in nodes), "clients and expired keys are gone")
    assert restarted.stop() == 0
    restarted.start()
    wait_until(restarted.answers, "the node has started")
    start = cpu_s(restarted)
    cluster.wait_preferred_leaders()
    return Sample(resident, peak, disk, idle, start)


def churn(cluster: TestCluster, load: Load) -> list[Sample]:
    samples, began_at = [], time.monotonic()
    print(f"\n{ENGINE or 'bitcask'}, {DATA_MIB} MiB of data; the memory formula starts at {formula_mib(0):.0f} MiB")
    print(*(f"{name:>13}" for name in ("seconds", "steps", *Sample._fields)))
    for number in range(1, SAMPLES + 1):
        pacer = Pacer(cluster.nodes)
        load.step()
        while time.monotonic() < began_at + DURATION_S * number / SAMPLES:
            pacer.wait()
            load.step()
        samples.append(take_sample(cluster, load))
        figures = (f"{each:13.2f}" for each in samples[-1])
        print(f"{time.monotonic() - began_at:13.0f} {load.steps:13}", *figures, flush=True)
    return samples


def rising_figures(samples: list[Sample]) -> list[str]:
    third, rising = len(samples) // 3, []
    for name, (factor, noise) in GROWTH_MAX.items():
        values = [getattr(sample, name) for sample in samples]
        middle, last = values[third:-third], values[-third:]
        if median(last) > factor * median(middle) + noise and min(last) > max(middle):  # not just a sawtooth
            rising.append(f"{name} rose from {median(middle):.2f} to {median(last):.2f}")
    return rising


@pytest.mark.campaign
@pytest.mark.timeout(DURATION_S + 1800)
def test_resource_use_levels_off_under_a_steady_load(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, shards=SHARDS, tunables=TUNABLES, **OPTIONS) as cluster:
        load = Load(cluster.nodes, DATA_MIB * MIB)

        def for_each_key(action: Callable[[Wire, Key], None]) -> None:
            pacer = Pacer(cluster.nodes)
            with load.connect() as wire:
                for key in load.keys:
                    action(wire, key)
                    pacer.wait()

        for_each_key(load.replace)
        samples = churn(cluster, load)
        for_each_key(load.check)
        cluster.assert_replicas_equal()
        assert [node.name for node in cluster.nodes if "Traceback" in node.log()] == []
    assert max(sample.peak_mib for sample in samples) <= 1.25 * formula_mib(load.steps)
    if len(samples) > 3:  # a short run ends while the caches and files are still filling
        assert rising_figures(samples) == []
