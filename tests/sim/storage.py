"""Controls for what simulated nodes store: their files, as an operator would change them, and their Raft logs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.sim.checks.invariants import InvariantChecker
from tests.sim.checks.slot_ownership import SlotOwnership
from tests.sim.cluster import Sim
from tests.sim.disk import Image

SMALL_FILES = {"journal_keep_bytes": 0, "journal_segment_bytes": 1 << 16, "segment_bytes": 1 << 16}
"""Options with which a few writes seal data files and trim the log."""


def files_of(sim: Sim, name: str) -> Image:
    root = sim[name].disk.root
    return {str(path.relative_to(root)): path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()}


def replace_directory(sim: Sim, name: str, files: Image) -> None:
    """Kills a node, if it runs, and replaces its files."""
    if sim[name].up:
        sim.kill(name)
    sim[name].was_wiped = True  # it may lack entries that it has acknowledged
    sim[name].disk.install(files)


@contextmanager
def edited(sim: Sim, name: str) -> Iterator[Path]:
    """Kills a node, if it runs, and yields its directory for the block to change."""
    if sim[name].up:
        sim.kill(name)
    yield sim[name].disk.root
    replace_directory(sim, name, files_of(sim, name))


def forget_history(sim: Sim) -> None:
    """Restarts the invariant checks, for a scenario in which the operator gives up committed entries."""
    sim.world.invariants, sim.world.slot_ownership = InvariantChecker(sim.world), SlotOwnership(sim.world)


def start_refused(sim: Sim, names: str) -> None:
    """Starts nodes that must stop because of a wrong directory. Without this, such a stop fails the scenario."""
    for name in names:
        sim[name].expects_refusal, sim[name].refusal = True, ""
    sim.start(names)


def refusal(sim: Sim, name: str) -> str:
    """Waits until a node of `start_refused` has stopped, and returns its message."""
    return sim.run_until(lambda: sim[name].refusal, f"the directory of {name} is refused")


def trim_logs(sim: Sim, names: str = "", shard: int = 0, *, force: bool = False) -> None:
    """Makes these replicas, by default all, lose their present log entries.

    It writes a key until they have trimmed their logs, which needs a small `journal_keep_bytes`. With `force`, they
    drop their applied entries at once instead, durable or not.
    """
    groups = {each.node: each.group for each in sim.world.replicas_of(shard) if each.node in (names or each.node)}
    if force:
        for name, group in groups.items():
            sim.act(name, partial(group.log.trim, group.applied))
        return
    ends = [(group.log, group.log.last_index) for group in groups.values()]
    (key,) = sim.keys_of_shard(shard, prefix="filler")

    def are_trimmed() -> bool:
        sim.call(min(groups), ["SET", key, bytes(2000)])
        sim.run(0.25)
        return all(log.base_index > last_index for log, last_index in ends)

    sim.run_until(are_trimmed, "the logs are trimmed")
