"""`python -m tests.crash` runs every command on real nodes under seeded faults; see `tests.crash.harness.trial`.

Run it from the repository root. At the first violation it prints the events that led to it and exits with status 1.
"""

import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from cyclopts import App

from tests.crash.harness import change_faults, measure, migration_faults, migration_repairs, queues
from tests.crash.harness.bank import BankTrial
from tests.crash.harness.growth import MembershipTrial
from tests.crash.harness.inject import Injector
from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.crash.harness.nemesis import FAULTS
from tests.crash.harness.scaling import ScalingTrial
from tests.crash.harness.trial import Trial
from tests.support.cluster import running_cluster

SIZES = ((3, 3), (5, 5), (3, 3), (5, 3))  # nodes, replicas
MEMBERSHIP_EVERY = 3  # a trial whose seed is a multiple of this changes the members under faults
BANK_EVERY = 2  # of the other trials, one whose seed is a multiple of this is a `BankTrial`
THINK_S = 0.01  # a client's mean pause; the test suite uses a longer one to save CPU time
TRIAL_S = 45.0  # then the trial is verified, and the next one starts with a new cluster
KILLS_PER_TRIAL = 20
FAILOVER_GOAL_MS = 200
SILENT_FAILOVER_GOAL_MS = 1500
ROLLING_GOAL_MS = 500
INSIDE = "CRASH_ISOLATED"

Net = Literal["mesh", "namespaces"]
app = App(name="python -m tests.crash", help="Fault injection tests on real nodes.")


@app.default
def run(*, seed: int = 0, seconds: float = 60.0, nodes: int = 0, network: Net = "mesh", only: str = "") -> int:
    """Inject random faults for a given time. Without --nodes and --only, some of them strike membership changes.

    Parameters
    ----------
    seed
        Determines the faults, their targets and their duration; 0 picks a random seed.
    seconds
        How long to keep starting new faults.
    nodes
        Size of the cluster; 0 alternates between 3 and 5, the latter with 5 and with 3 replicas of each shard.
    network
        mesh: proxies between the nodes, which need no privileges. namespaces: the kernel's own network.
    only
        Names of faults, separated by commas.
    """
    return _trials(seed, nodes, network, only, until=time.monotonic() + seconds, count=1 << 30)


@app.command
def cycles(*, count: int = 100, seed: int = 0, nodes: int = 0, network: Net = "mesh", only: str = "") -> int:
    """Run `count` faults, cycling through all kinds. Each takes about 5 seconds."""
    return _trials(seed, nodes, network, only, until=float("inf"), count=count)


@app.command
def members(*, seed: int = 0, count: int = 0, shards: int = 0, only: str = "", grow: bool = True) -> int:
    """Change the members under every combination of moment, victim and fault. Each takes about 10 seconds.

    Parameters
    ----------
    count
        Stop after this many changes; 0 runs every combination once.
    shards
        Number of shards; 0 alternates between 1 and 3.
    only
        Words that a combination must contain, separated by commas, such as "kill,copy".
    grow
        Take a single node to 3, 5 and 3 other nodes. --no-grow moves replicas among four nodes, which is faster.
    """
    seed = seed or random.randrange(1, 1 << 30)
    deck = [strike for strike in change_faults.shuffled(seed) if all(word in str(strike) for word in only.split(","))]
    deck = deck[: count or None]
    while deck:
        _membership_trial(seed, shards, deck, until=float("inf"), grow=grow)
        seed += 1
    return 0


@app.command
def shards(*, seed: int = 0, only: str = "") -> int:
    """Add and remove shards, and kill every role at every step of a migration. There are 59 such combinations.

    Parameters
    ----------
    only
        Words that a combination must contain, separated by commas, such as "target,prepared".
    """
    seed = seed or random.randrange(1, 1 << 30)
    kills = [kill for kill in migration_faults.all_kills() if all(word in str(kill) for word in only.split(","))]
    if not kills:
        print(f"--only: no combination contains {only!r}", file=sys.stderr)
        return 2
    random.Random(seed).shuffle(kills)
    for start in range(0, len(kills), KILLS_PER_TRIAL):
        with _scratch() as directory, ScalingTrial(directory / "cluster", seed=seed + start, shards=2) as trial:
            migration_faults.run(trial, kills[start : start + KILLS_PER_TRIAL])
            print(f"seed {seed + start}, slot migrations: {trial.verify()}", flush=True)
    return 0


@app.command
def repairs(*, seed: int = 0, rocksdb: str = "n3") -> int:
    """Combine slot migrations with snapshots, repairs, exports and a rebalance. It takes a few minutes.

    Parameters
    ----------
    rocksdb
        The node that uses the RocksDB engine, n1 to n4; empty for none.
    """
    seed = seed or random.randrange(1, 1 << 30)
    with (
        _scratch() as directory,
        migration_repairs.RepairTrial(directory / "cluster", seed=seed, rocksdb=rocksdb) as trial,
    ):
        migration_repairs.run(trial)
        print(f"seed {seed}, slot migrations with repairs: {trial.verify()}")
    return 0


@app.command
def faults() -> int:
    """List the kinds of faults."""
    for name, fault in FAULTS.items():
        print(f"{name:45} {fault.lasts_s[0]:4} to {fault.lasts_s[1]:4} s")
    return 0


@app.command
def failover(*, kills: int = 50, freeze: bool = False, samples_file: Path | None = None) -> int:
    """Measure how long clients of other nodes stall when a leader is killed: about 5 seconds per kill.

    Parameters
    ----------
    freeze
        Freeze the leader instead, shortly after a slow command. It is then as silent as a machine without power.
    samples_file
        Append the samples (in ms, one per line) to this file and report on all samples in it.
    """
    with _scratch() as directory:
        samples, errors = measure.failover(directory / "cluster", kills, freezes=freeze)
    if samples_file is not None:
        with samples_file.open("a") as file:
            file.writelines(f"{sample}\n" for sample in samples)
        samples = [float(line) for line in samples_file.read_text().split()]
    goal_ms = SILENT_FAILOVER_GOAL_MS if freeze else FAILOVER_GOAL_MS
    print(f"interruption: {measure.figures(samples)}, goal p99 {goal_ms} ms; errors: {len(errors)}")
    return _print_errors(errors)


@app.command
def rolling(*, rounds: int = 2) -> int:
    """Measure client stalls and errors during a rolling restart."""
    with _scratch() as directory:
        pauses, errors, cut = measure.rolling(directory / "cluster", rounds)
    print(f"longest pauses: {measure.figures(pauses)}, goal {ROLLING_GOAL_MS} ms at most")
    print(f"failed commands: {len(errors)}; connections that ended with a command under way: {cut}")
    return _print_errors(errors)


@app.command(name="queues")
def run_queues(*, seconds: float = 120.0, seed: int = 0, shards: int = 1) -> int:
    """Run job queues with acknowledgements while nodes are killed one after another."""
    with _scratch() as directory, running_cluster(directory / "cluster", shards=shards) as cluster:
        print(queues.run(cluster, seconds, seed or random.randrange(1, 1 << 30)))
    return 0


@app.command
def bank(*, seconds: float = 120.0, seed: int = 0, nodes: int = 3, only: str = "kill one node") -> int:
    """Move money and jobs between three shards under faults, and check every sum and every export.

    Every other fault kills the coordinator's node, and the resulting pause of cross-shard writes is measured.

    Parameters
    ----------
    nodes
        Size of the cluster. Each shard has three replicas.
    only
        Names of the remaining faults, separated by commas; empty for all.
    """
    seed, kinds = seed or random.randrange(1, 1 << 30), _fault_names(only)
    network = "mesh" if any(FAULTS[kind].needs_network for kind in kinds) else "plain"
    with (
        _scratch() as directory,
        BankTrial(directory / "cluster", seed=seed, nodes=nodes, replicas=3, network=network) as trial,
    ):
        until, deck = time.monotonic() + seconds, itertools.cycle(trial.random.sample(kinds, len(kinds)))
        while time.monotonic() < until:
            trial.kill_coordinator(down_s=trial.random.uniform(1.5, 3.0))
            trial.cycle(next(deck))
        print(f"seed {seed}, {nodes} nodes: {trial.verify()}")
    return 0


@app.command
def catchup(*, gib: float = 1.0) -> int:
    """Measure the catch-up of a node that missed `gib` GiB of writes."""
    with _scratch() as directory:
        for line in measure.catch_up(directory / "cluster", gib):
            print(line, flush=True)
    return 0


def _fault_names(only: str) -> list[str]:
    return [name.strip() for name in only.split(",")] if only else list(FAULTS)


def _trials(seed: int, nodes: int, network: Net, only: str, *, until: float, count: int) -> int:
    if network == "namespaces" and INSIDE not in os.environ:
        return _enter()
    seed = seed or random.randrange(1, 1 << 30)
    kinds = _fault_names(only)
    print(f"seed {seed}, disk and clock faults by {Injector.injection_method()}, network: {network}", flush=True)
    done = number = 0
    has_changes = network == "mesh" and not nodes and not only
    while done < count and time.monotonic() < until:
        if has_changes and (seed + number) % MEMBERSHIP_EVERY == 0:
            done += _membership_trial(seed + number, 0, change_faults.shuffled(seed + number)[: count - done], until)
            number += 1
            continue
        size, replicas = (nodes, min(nodes, 5)) if nodes else SIZES[number % len(SIZES)]
        done += _trial(seed + number, size, replicas, network, kinds, until, count - done)
        number += 1
    print(f"{done} faults in {number} trials: nothing was lost, nothing diverged")
    return 0


def _trial(seed: int, nodes: int, replicas: int, network: Net, kinds: list[str], until: float, count: int) -> int:
    """Runs one trial on a new cluster and returns the number of faults injected."""
    until = min(until, time.monotonic() + TRIAL_S)
    deck: list[str] = []
    kind = Trial if seed % BANK_EVERY else BankTrial
    with (
        _scratch() as directory,
        kind(
            directory / "cluster", seed=seed, nodes=nodes, replicas=replicas, network=network, think_s=THINK_S
        ) as trial,
    ):
        while time.monotonic() < until and trial.cycles < count:
            if not deck:
                deck = random.Random(seed).sample(kinds, len(kinds))
            trial.cycle(deck.pop())
        print(f"seed {seed}, {nodes} nodes, {replicas} replicas: {trial.verify()}", flush=True)
        return trial.cycles


def _membership_trial(
    seed: int, shards: int, deck: list[change_faults.Strike], until: float, *, grow: bool = True
) -> int:
    """Runs one trial of membership changes, taking its faults from `deck`. Returns the number of faults injected."""
    shards = shards or (1, 3)[seed % 2]
    with (
        _scratch() as directory,
        MembershipTrial(
            directory / "cluster", seed=seed, nodes=1 if grow else 3, shards=shards, network="mesh", think_s=2 * THINK_S
        ) as trial,
    ):
        for words in change_faults.path(trial) if grow else change_faults.moves(trial):
            change_faults.run_change(trial, words, change_faults.draw(deck, trial, words))
            if not deck or time.monotonic() > until:
                break
        print(f"seed {seed}, membership changes, {shards} shards: {trial.verify()}", flush=True)
        return trial.cycles


def _enter() -> int:
    """Runs the current command again in private namespaces."""
    reason = unavailable_reason()
    if reason is not None:
        print(f"--network namespaces: {reason}; without it the links go over proxies", file=sys.stderr)
        return 2
    os.environ[INSIDE] = "1"
    return subprocess.call(isolated([sys.executable, "-m", "tests.crash", *sys.argv[1:]]))


@contextmanager
def _scratch() -> Iterator[Path]:
    """Yields a temporary directory. After a failure it is kept, because it has the nodes' logs."""
    directory: Path | None = Path(tempfile.mkdtemp(prefix="respkv-crash-"))
    try:
        yield directory
    except Exception as error:
        error.add_note(f"the nodes' directories are kept in {directory}")
        directory = None
        raise
    finally:
        if directory is not None:
            shutil.rmtree(directory)


def _print_errors(errors: list[str]) -> int:
    for text in sorted(set(errors)):
        print(f"  {errors.count(text)} times: {text}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(app())
