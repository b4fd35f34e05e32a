"""Log spools (`respkv.raft.spool`): the faults of their files, and the check that a healthy cluster has none."""

from __future__ import annotations

import errno
import os
import random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.disk import SimDisk
    from tests.sim.world import World

FAULT_PROBABILITY = 0.05  # at each step of a seed, for each node that has a spool
RELEASE_S = 30.0


def overwrite(disk: SimDisk, old: bytes, new: bytes) -> None:
    """Silently replaces these bytes wherever the spools of a node hold them."""
    contents = {fd: os.pread(fd, os.fstat(fd).st_size, 0) for fd in disk.unnamed}
    assert any(old in content for content in contents.values())
    for fd, content in contents.items():
        os.pwrite(fd, content.replace(old, new), 0)


def fail_next(disk: SimDisk, method: str, code: int = errno.EIO):
    """Fails the next read or write of a spool. Returns the `Hook`."""
    return disk.fail(method, code, when=lambda call: call.fd in disk.unnamed, times=1)


class SpoolFaults:
    """Flips bits in spools, truncates them, and fails their reads and writes.

    No other copy is at risk, so these faults accompany those of every family.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"spools {world.seed}")

    def step(self) -> None:
        rng = self._rng
        for node in self._world.up():
            files = [fd for fd in sorted(node.disk.unnamed) if os.fstat(fd).st_size]
            if not files or rng.random() >= FAULT_PROBABILITY:
                continue
            kind, share = rng.choice(("bit", "bit", "truncate", "read", "write")), rng.random()
            self._world.event_log.record(node.name, "has a spool fault")
            if kind in ("read", "write"):
                fail_next(node.disk, kind)
                continue
            for fd in files:  # the order of descriptors differs between runs
                at = int(share * os.fstat(fd).st_size)
                if kind == "bit":
                    os.pwrite(fd, bytes([os.pread(fd, 1, at)[0] ^ 1]), at)
                else:
                    os.ftruncate(fd, at)


def check_released(world: World) -> None:
    """Checks that all spools are freed once every member has caught up."""

    def is_released() -> bool:
        return not any(node.disk.unnamed or node.disk.expendable_bytes for node in world.up())

    world.run_until(is_released, RELEASE_S, "the log spools are freed")
