"""The faults of a trial: their effect, their duration, and the nodes whose clients must stay unaffected.

A fault is a context manager that yields the nodes it spares. Their clients may have to wait but must see no error. The
trial does the recovery for all faults: it heals links, disks and clocks, and restarts stopped nodes.
"""

from __future__ import annotations

import errno
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.crash.harness.network import separate
from tests.support.cluster import NodeProcess, wait_until

if TYPE_CHECKING:
    from tests.crash.harness.trial import Trial

Nodes = list[NodeProcess]
DAY_MS = 86_400_000


@dataclass(frozen=True)
class Fault:
    """One kind of fault. With `needs_network`, it requires a network whose links the test controls."""

    name: str
    run: Callable[[Trial], AbstractContextManager[Nodes]]
    lasts_s: tuple[float, float]
    needs_network: bool = False


FAULTS: dict[str, Fault] = {}


def fault(
    name: str, lasts_s: tuple[float, float], *, needs_network: bool = False
) -> Callable[[Callable[[Trial], Iterator[Nodes]]], Callable[[Trial], Iterator[Nodes]]]:
    def register(function: Callable[[Trial], Iterator[Nodes]]) -> Callable[[Trial], Iterator[Nodes]]:
        FAULTS[name] = Fault(name, contextmanager(function), lasts_s, needs_network)
        return function

    return register


def _others(trial: Trial, *nodes: NodeProcess) -> Nodes:
    return [node for node in trial.cluster.nodes if node not in nodes]


def _any(trial: Trial) -> NodeProcess:
    return trial.random.choice(trial.cluster.nodes)


def _leader(trial: Trial) -> NodeProcess:
    return trial.cluster.leader(trial.random.randrange(trial.cluster.shard_count))


def _minority(trial: Trial) -> Nodes:
    """Picks as many nodes as a shard can lose while keeping its majority."""
    return trial.random.sample(trial.cluster.nodes, (trial.replicas - 1) // 2)


# -- processes


@fault("kill one node", (0.5, 3.0))
def kill_one(trial: Trial) -> Iterator[Nodes]:
    victim = _any(trial)
    victim.kill()
    yield _others(trial, victim)


@fault("kill the leader", (0.5, 3.0))
def kill_leader(trial: Trial) -> Iterator[Nodes]:
    victim = _leader(trial)
    victim.kill()
    yield _others(trial, victim)


@fault("kill a minority", (0.5, 3.0))
def kill_minority(trial: Trial) -> Iterator[Nodes]:
    victims = _minority(trial)
    for victim in victims:
        victim.signal(signal.SIGKILL)
    for victim in victims:
        victim.kill()
    yield _others(trial, *victims)


@fault("kill a majority", (0.2, 4.0))
def kill_majority(trial: Trial) -> Iterator[Nodes]:
    for victim in trial.random.sample(trial.cluster.nodes, len(trial.cluster.nodes) // 2 + 1):
        victim.kill()
    yield []


@fault("kill all nodes at once", (0.0, 1.0))
def kill_all(trial: Trial) -> Iterator[Nodes]:
    trial.cluster.kill_all()
    yield []


@fault("kill the leader repeatedly", (0.5, 1.0))
def kill_leaders(trial: Trial) -> Iterator[Nodes]:
    """Kills each new leader as soon as it is elected, and restarts the previous one at the same moment."""
    for _ in range(3):
        victim = _leader(trial)
        victim.kill()
        victim.start()
        time.sleep(trial.random.uniform(0.1, 1.0))
    yield []


@fault("pause one node", (1.0, 10.0))
def pause_one(trial: Trial) -> Iterator[Nodes]:
    yield from _paused(trial, [_any(trial)])


@fault("pause the leader", (1.0, 10.0))
def pause_leader(trial: Trial) -> Iterator[Nodes]:
    yield from _paused(trial, [_leader(trial)])


@fault("pause a majority", (0.5, 4.0))
def pause_majority(trial: Trial) -> Iterator[Nodes]:
    for _ in _paused(trial, trial.random.sample(trial.cluster.nodes, len(trial.cluster.nodes) // 2 + 1)):
        yield []


@fault("pause all nodes at once", (0.5, 4.0))
def pause_all(trial: Trial) -> Iterator[Nodes]:
    yield from _paused(trial, trial.cluster.nodes)


def _paused(trial: Trial, victims: Nodes) -> Iterator[Nodes]:
    for victim in victims:
        victim.freeze()
    try:
        yield _others(trial, *victims)
    finally:
        for victim in victims:
            victim.thaw()


@fault("restart all nodes one by one", (0.0, 0.5))
def rolling_restart(trial: Trial) -> Iterator[Nodes]:
    """Restarts nodes with SIGTERM, each after the previous one serves again. Their clients reconnect without errors."""
    for node in trial.cluster.nodes:
        assert node.stop() == 0, node.log()[-3000:]
        node.start()
        trial.cluster.wait_ready(40)
    yield trial.cluster.nodes


# -- the network


@fault("isolate the leader", (1.0, 8.0), needs_network=True)
def isolate_leader(trial: Trial) -> Iterator[Nodes]:
    victim = _leader(trial)
    yield _separated(trial, [victim], _others(trial, victim))


@fault("isolate one node", (1.0, 8.0), needs_network=True)
def isolate_one(trial: Trial) -> Iterator[Nodes]:
    victim = _any(trial)
    yield _separated(trial, [victim], _others(trial, victim))


@fault("split the cluster", (1.0, 8.0), needs_network=True)
def split(trial: Trial) -> Iterator[Nodes]:
    minority = _minority(trial)
    yield _separated(trial, minority, _others(trial, *minority))


@fault("cut all links", (0.5, 4.0), needs_network=True)
def cut_all(trial: Trial) -> Iterator[Nodes]:
    _separated(trial, *([node] for node in trial.cluster.nodes))
    yield []


def _separated(trial: Trial, *groups: Nodes) -> Nodes:
    """Partitions the network into `groups` and returns the nodes of the largest one."""
    assert trial.network is not None
    separate(trial.network, groups)
    return max(groups, key=len)


@fault("cut one direction of a link", (1.0, 8.0), needs_network=True)
def one_way(trial: Trial) -> Iterator[Nodes]:
    assert trial.network is not None
    source, target = trial.random.sample(trial.cluster.nodes, 2)
    trial.network.cut(source, target)
    yield _others(trial, source, target)


@fault("drop the leader's inbound traffic", (1.0, 8.0), needs_network=True)
def deaf_leader(trial: Trial) -> Iterator[Nodes]:
    assert trial.network is not None
    leader = _leader(trial)
    for node in _others(trial, leader):
        trial.network.cut(node, leader)
    yield _others(trial, leader)


@fault("drop the leader's outbound traffic", (1.0, 8.0), needs_network=True)
def mute_leader(trial: Trial) -> Iterator[Nodes]:
    assert trial.network is not None
    leader = _leader(trial)
    for node in _others(trial, leader):
        trial.network.cut(leader, node)
    yield _others(trial, leader)


@fault("cut the link between two nodes", (1.0, 8.0), needs_network=True)
def no_link(trial: Trial) -> Iterator[Nodes]:
    """Cuts the link between two nodes. All others reach both, so either may win a majority."""
    assert trial.network is not None
    one, other = trial.random.sample(trial.cluster.nodes, 2)
    trial.network.cut(one, other)
    trial.network.cut(other, one)
    yield _others(trial, one, other)


@fault("slow links", (2.0, 6.0), needs_network=True)
def slow_links(trial: Trial) -> Iterator[Nodes]:
    assert trial.network is not None
    trial.network.slow(trial.random.choice([20, 60, 120]), trial.random.choice([0, 200_000, 2_000_000]))
    yield []


@fault("flapping links", (0.2, 0.5), needs_network=True)
def flapping(trial: Trial) -> Iterator[Nodes]:
    assert trial.network is not None
    for _ in range(6):
        isolated = _any(trial)
        separate(trial.network, [[isolated], _others(trial, isolated)])
        time.sleep(trial.random.uniform(0.1, 0.9))
        trial.network.heal()
        time.sleep(trial.random.uniform(0.0, 0.3))
    yield []


# -- disks


@fault("a failed fdatasync", (0.5, 2.0))
def failed_sync(trial: Trial) -> Iterator[Nodes]:
    victim = _any(trial)
    trial.injectors[victim.name].fail_syncs(trial.random.choice(["", "journal"]), skip=trial.random.randrange(20))
    _wait_stopped(trial, victim)
    yield _others(trial, victim)


@fault("a failed write", (0.5, 2.0))
def failed_write(trial: Trial) -> Iterator[Nodes]:
    victim = _any(trial)
    where = trial.random.choice(["", "journal", "shard-"])
    trial.injectors[victim.name].fail_writes(where, errno.EIO, skip=trial.random.randrange(20))
    _wait_stopped(trial, victim)
    yield _others(trial, victim)


@fault("disk full", (0.5, 2.0))
def disk_full(trial: Trial) -> Iterator[Nodes]:
    """Makes every write fail without warning, on a disk that had free space a moment ago."""
    victim = _leader(trial)
    halts = victim.log().count("replica_halted")
    where = trial.random.choice(["", "journal", "shard-"])
    trial.injectors[victim.name].fail_writes(where, errno.ENOSPC, skip=trial.random.randrange(20))
    wait_until(lambda: victim.log().count("replica_halted") > halts or not victim.running, f"{victim.name} halts")
    yield _others(trial, victim)


@fault("a disk that cannot be read", (0.5, 2.0))
def failed_read(trial: Trial) -> Iterator[Nodes]:
    """Makes reads fail on one replica, which the others repair. Background work may report the corruption later."""
    victim = _any(trial)
    shard = trial.random.choice(sorted(victim.shards()))
    trial.injectors[victim.name].fail_reads(f"shard-{shard}/", skip=trial.random.randrange(20))
    yield _others(trial, victim)
    trial.injectors[victim.name].heal_disk()
    wait_until(lambda: _is_repaired(victim.log()), f"{victim.name} is repaired")


def _is_repaired(log: str) -> bool:
    return log.rfind("replica_repaired") >= log.rfind("replica_repairing")


def _wait_stopped(trial: Trial, victim: NodeProcess) -> None:
    """Waits for a node with a failed disk to stop, as it must."""
    wait_until(lambda: not victim.running, f"{victim.name} stops because its disk failed")
    assert victim.process is not None
    assert victim.process.returncode == 1, victim.log()[-2000:]
    assert trial.injectors[victim.name].hits, "no fault was injected"


@fault("a slow disk", (1.0, 4.0))
def slow_disk(trial: Trial) -> Iterator[Nodes]:
    victim = _any(trial)
    trial.injectors[victim.name].slow_syncs(trial.random.choice([20, 100, 300]))
    yield []


@fault("low disk space", (1.0, 2.0))
def low_disk_space(trial: Trial) -> Iterator[Nodes]:
    """Degrades a leader by requiring more headroom than its disk has. Once it has stepped aside, writes succeed."""
    victim = _leader(trial)
    before = victim.call("CONFIG", "GET", "disk-headroom-bytes")[1]
    victim.call("CONFIG", "SET", "disk-headroom-bytes", str(1 << 49))
    try:
        if trial.replicas >= 3:
            _check_writable_despite(trial, victim)
        yield []
    finally:
        victim.call("CONFIG", "SET", "disk-headroom-bytes", before)
        wait_until(lambda: victim.info()["writes_refused"] == "0", f"{victim.name} accepts writes again")


def _check_writable_despite(trial: Trial, victim: NodeProcess) -> None:
    wait_until(lambda: victim.info()["degraded"] == "disk", f"{victim.name} is degraded")
    wait_until(
        lambda: all(fields["role"] != "leader" and not fields["rejects"] for fields in victim.shards().values()),
        f"{victim.name} leaves its shards to healthy nodes",
    )
    for shard in victim.shards():
        (key,) = trial.cluster.keys_of_shard(shard, 1, "degraded")
        for node in trial.cluster.nodes:
            assert node.call("SET", key, node.name) == b"OK"
        victim.call("DEL", key)


# -- clocks


@fault("the clock of one node jumps", (0.5, 3.0))
def clock_jump(trial: Trial) -> Iterator[Nodes]:
    shift_ms = trial.random.choice([-DAY_MS, -3_600_000, -5_000, -500, 500, 5_000, 3_600_000, DAY_MS])
    trial.injectors[_any(trial).name].shift_clock(shift_ms)
    yield trial.cluster.nodes


@fault("clock skew on all nodes", (0.5, 3.0))
def clock_skew(trial: Trial) -> Iterator[Nodes]:
    for injector in trial.injectors.values():
        injector.shift_clock(trial.random.randint(-DAY_MS, DAY_MS))
    yield trial.cluster.nodes


# -- several at once


@fault("a leader dies while another node is cut off", (0.5, 3.0), needs_network=True)
def kill_and_isolate(trial: Trial) -> Iterator[Nodes]:
    victim = _leader(trial)
    isolated = trial.random.choice(_others(trial, victim))
    _separated(trial, [isolated], _others(trial, isolated))
    time.sleep(trial.random.uniform(0.0, 1.0))
    victim.kill()
    yield []


@fault("a node is killed while it starts", (0.1, 1.0))
def kill_starting(trial: Trial) -> Iterator[Nodes]:
    victim = _any(trial)
    for _ in range(3):
        victim.kill()
        victim.start()
        time.sleep(trial.random.uniform(0.05, 1.2))
    victim.kill()
    yield _others(trial, victim)


@fault("power fails while a disk is slow", (0.0, 0.5))
def power_and_slow_disk(trial: Trial) -> Iterator[Nodes]:
    for injector in trial.injectors.values():
        injector.slow_syncs(trial.random.choice([10, 50, 200]))
    time.sleep(trial.random.uniform(0.5, 2.0))
    trial.cluster.kill_all()
    yield []
