"""Changes the files of simulated nodes, as an operator or a faulty disk would."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from respkv.node.manifest import WrongDirectory
from tests.sim.cluster import Sim
from tests.sim.disk import Image, ProcessDied
from tests.sim.invariants import InvariantChecker
from tests.sim.node import SimNode
from tests.sim.slot_ownership import SlotOwnership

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


@contextmanager
def refusals(sim: Sim, names: str) -> Iterator[dict[str, str]]:
    """Lets nodes that start in the block stop because of a wrong directory, and waits until all have done so.

    Yields a dictionary that receives each node's message.
    """
    messages: dict[str, str] = {}

    def fatal(error: BaseException) -> None:
        if not isinstance(error, WrongDirectory):
            raise error
        messages[sim.world.current.name] = str(error)
        raise ProcessDied

    def open_directory(node: SimNode, joined: object) -> None:
        try:
            SimNode._open(node, joined)
        except WrongDirectory as error:
            fatal(error)

    for name in names:
        sim[name].fatal, sim[name]._open = fatal, partial(open_directory, sim[name])
    yield messages
    sim.run_until(lambda: messages.keys() == set(names), f"the directories of {names} are refused")
    for name in names:
        del sim[name].fatal, sim[name]._open


def startup_error(sim: Sim, name: str) -> str:
    """Starts a node whose directory must be refused, and returns the message."""
    with refusals(sim, name) as messages:
        sim.start(name)
    return messages[name]
