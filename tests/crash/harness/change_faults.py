"""Faults that strike a membership change at a chosen moment. The change must still complete.

A `Strike` combines a fault, its victim and a moment. The moment is recognized by a log event, and until then every
fdatasync is slowed down, so that the fault usually arrives before the next configuration entry is committed.
"""

from __future__ import annotations

import errno
import itertools
import json
import random
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.crash.harness.growth import MembershipTrial, command_line, status
from tests.crash.harness.network import separate
from tests.support.cluster import START_S, NodeProcess, wait_until

Words = tuple[str, ...]

# The log event at which each moment begins.
MOMENTS = {
    "start": r"change_started",
    "copy": r"snapshot_receiving",
    "promotion": r"snapshot_installed",
    "removal": r"members_changed.* non_voters=\[\]",  # one change of voters is committed, and the next follows
    "cleanup": r"replica_dropped|change_completed",
}
NODES = ("leader", "coordinator", "new node", "leaving node")
VICTIMS = {
    "kill": (*NODES, "command line", "all nodes"),
    "partition": NODES,
    "disk loss": NODES,
    "full disk": ("new node",),
}
MOVES = 10  # per trial
SYNC_DELAY_MS = 30
DURATION_S = {"kill": (0.0, 1.5), "partition": (1.0, 6.0), "disk loss": (0.0, 1.5), "full disk": (1.0, 2.0)}
NOT_DATA = ("respkv.toml", "respkv.log", "faults")


@dataclass(frozen=True)
class Strike:
    """One fault during a change. The leader is that of the shard whose replicas are being changed."""

    fault: str
    victim: str
    moment: str

    def __str__(self) -> str:
        return f"{self.fault} of the {self.victim} at {self.moment}"


def shuffled(seed: int) -> list[Strike]:
    """Returns every combination of fault, victim and moment."""
    strikes = [Strike(fault, victim, moment) for fault in VICTIMS for victim in VICTIMS[fault] for moment in MOMENTS]
    return random.Random(seed).sample(strikes, len(strikes))


def path(trial: MembershipTrial) -> Iterator[Words]:
    """Yields the changes that take a single node to 3, 5 and 3 other nodes, and joins the nodes that they need."""
    for count in ("3", "5"):
        trial.join()
        trial.join()
        if count == "3":
            trial.restart_with_join()
        yield ("shard", "replicas", count)
    yield ("shard", "replicas", "3")
    yield ("node", "remove", "n1")
    yield ("node", "remove", "n2")
    yield ("node", "replace", "n3", trial.join().name)


def moves(trial: MembershipTrial) -> Iterator[Words]:
    """Joins a fourth node, and yields changes that each move a replica. Every strike is possible during these."""
    trial.join()
    for _ in range(MOVES):
        shard = trial.random.choice(status(trial.cluster.nodes[0])["shards"])
        target = next(node.name for node in trial.cluster.nodes if node.name not in shard["replicas"])
        yield ("shard", "move", str(shard["id"]), trial.random.choice(shard["replicas"]), target)


def draw(deck: list[Strike], trial: MembershipTrial, words: Words) -> Strike | None:
    """Removes and returns the first strike in `deck` that is possible during a change, if there is one."""
    plan = _Plan(trial, words)
    strike = next((each for each in deck if plan.allows(each)), None)
    if strike is not None:
        deck.remove(strike)
    return strike


class _Plan:
    """Whether a change is about to add replicas, to remove some, or both."""

    def __init__(self, trial: MembershipTrial, words: Words) -> None:
        node = trial.cluster.nodes[0]
        self.before = {shard["id"]: shard["replicas"] for shard in status(node)["shards"]}
        plan = json.loads(wait_until(lambda: node.call("CLUSTER", "CHANGE", "PLAN", *words[1:])))
        count = int(words[2]) if words[1] == "replicas" else len(self.before[0])
        is_moving = words[1] != "replicas" and any(line.startswith("shard") for line in plan["lines"])
        self.adds = is_moving or count > len(self.before[0])
        self.removes = is_moving or count < len(self.before[0])

    def allows(self, strike: Strike) -> bool:
        if strike.fault == "disk loss" and len(self.before[0]) < 3 and strike.victim != "new node":
            return False  # it may have the only copy
        needs_addition = strike.victim == "new node" or strike.moment in ("copy", "promotion")
        needs_removal = strike.victim == "leaving node" or strike.moment == "cleanup"
        return (self.adds or self.removes) and self.adds >= needs_addition and self.removes >= needs_removal


def run_change(trial: MembershipTrial, words: Words, strike: Strike | None) -> None:
    """Runs a change under a fault. The command line must report its completion, unless it is the victim."""
    if strike is None:
        trial.change(*words)
        return
    cluster, output = trial.cluster, trial.cluster.directory / "command-line.log"
    trial.cycles += 1
    trial.record_event(f"{' '.join(words)}: {strike}")
    watcher = _Watcher(trial)
    for injector in trial.injectors.values():
        injector.slow_syncs(SYNC_DELAY_MS)
    with command_line(trial.random.choice(cluster.nodes), output, *words) as process:
        wait_until(lambda: watcher.has_reached(strike.moment) or process.poll(), f"the moment: {strike.moment}")
        if strike.victim == "command line":
            wait_until(lambda: "step" in output.read_text() or process.poll() is not None, "it has begun to wait")
            process.kill()
        else:
            _strike(trial, strike.fault, watcher.victims(strike.victim))
        _recover(trial, words)
        try:
            assert process.wait(START_S) == 0 or strike.victim == "command line", output.read_text()
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the change is stuck:\n{output.read_text()}") from None
    remaining = _remaining(trial, words)
    wait_until(lambda: all(_has_ended(node, words) for node in remaining), "the change completes")
    assert not status(remaining[0])["last_change"]["is_cancelled"]
    trial.finish_change(*words)


def _has_ended(node: NodeProcess, words: Words) -> bool:
    """Whether the node has learned of the end of the change. A map from before its start shows no change either."""
    found = status(node)
    return found["change"] is None and (found["last_change"] or {}).get("title") == " ".join(words)


def _remaining(trial: MembershipTrial, words: Words) -> list[NodeProcess]:
    return [node for node in trial.cluster.nodes if words[0] != "node" or node.name != words[2]]


class _Watcher:
    """Follows a change through the nodes' logs, which show it even while no node responds."""

    def __init__(self, trial: MembershipTrial) -> None:
        self._trial = trial
        self._offsets = {node: len(node.log()) for node in trial.cluster.nodes}
        self._status = status(trial.cluster.nodes[0])
        self._before = {shard["id"]: set(shard["replicas"]) for shard in self._status["shards"]}

    def has_reached(self, moment: str) -> bool:
        """Returns whether the moment has come. A replica that needs no snapshot skips two of them."""
        text = "".join(node.log()[offset:] for node, offset in self._offsets.items())
        if self._changing_shard() is None and "change_started" in text:
            self._status = status(_first_running(self._trial.cluster.nodes))
        is_due = re.search(f"{MOMENTS[moment]}|change_completed", text) is not None
        return is_due and self._changing_shard() is not None

    def _changing_shard(self) -> int | None:
        changed = (each["id"] for each in self._status["shards"] if set(each["replicas"]) != self._before[each["id"]])
        return next(changed, None)

    def victims(self, role: str) -> list[NodeProcess]:
        """Returns the nodes that have `role` in the first step of the change."""
        cluster, shard = self._trial.cluster, self._changing_shard()
        assert shard is not None
        if role == "all nodes":
            return cluster.running
        if role in ("leader", "coordinator"):
            return [last_elected(cluster.nodes, shard if role == "leader" else 0)]
        before, after = self._before[shard], set(self._status["shards"][shard]["replicas"])
        return [cluster[self._trial.random.choice(sorted(after - before if role == "new node" else before - after))]]


def _first_running(nodes: Sequence[NodeProcess]) -> NodeProcess:
    return next(node for node in reversed(nodes) if node.running)


def last_elected(nodes: Sequence[NodeProcess], shard: int) -> NodeProcess:
    def term(node: NodeProcess) -> int:
        return max(map(int, re.findall(rf"leader_elected +shard={shard} term=(\d+)", node.log())), default=-1)

    return max(nodes, key=term)


def _strike(trial: MembershipTrial, fault: str, victims: list[NodeProcess]) -> None:
    if fault == "partition":
        assert trial.network is not None
        separate(trial.network, [victims, [node for node in trial.cluster.nodes if node not in victims]])
    elif fault == "full disk":
        trial.injectors[victims[0].name].fail_writes("", errno.ENOSPC)
    else:
        for victim in victims:
            victim.signal(signal.SIGKILL)
        for victim in victims:
            victim.kill()
    if fault == "disk loss":
        lose_disk(trial, victims[0])
    trial.record_event(f"{fault}: {', '.join(victim.name for victim in victims)}")
    for injector in trial.injectors.values():
        injector.slow_syncs(0)
    time.sleep(trial.random.uniform(*DURATION_S[fault]))
    if fault == "disk loss" and victims[0].directory.name.startswith("joined"):
        trial.start_empty(victims[0])


def lose_disk(trial: MembershipTrial, victim: NodeProcess) -> None:
    """Empties a node's directory. Its `join` option names the current members, as the runbook requires."""
    for entry in itertools.filterfalse(lambda each: each.name in NOT_DATA, victim.directory.iterdir()):
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    victim.options["JOIN"] = ",".join(f"{node.host}:{node.port}" for node in trial.cluster.nodes if node is not victim)


def _recover(trial: MembershipTrial, words: Words) -> None:
    """Ends the fault and restarts the stopped nodes. One that has been removed meanwhile exits again."""
    if trial.network is not None:
        trial.network.heal()
    for injector in trial.injectors.values():
        injector.heal_disk()
    for node in trial.cluster.nodes:
        if not node.running:
            node.start()
    for node in _remaining(trial, words):
        wait_until(node.answers, f"{node.name} answers")
