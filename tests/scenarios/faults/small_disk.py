"""Options and writes for the scenarios in which a small disk runs out of space."""

from __future__ import annotations

from random import Random

from tests.sim.cluster import Sim
from tests.sim.faults.capacity import remove_limit

KIB = 1 << 10
HEADROOM_BYTES = 1024 * KIB
SMALL_DISK = {"disk_headroom_bytes": HEADROOM_BYTES, "journal_segment_bytes": 64 * KIB, "segment_bytes": 64 * KIB}
VALUE = Random(0).randbytes(16 * KIB)


def write(sim: Sim, count: int, through: str = "a", *, pause_s: float = 0.02) -> list[str]:
    keys = [f"key{number}" for number in range(count)]
    with sim.connect(through) as client:
        for key in keys:
            assert client(["SET", key, VALUE]) == b"OK"
            sim.run(pause_s)
    return keys


def recover(sim: Sim, names: str) -> None:
    for name in names:
        remove_limit(sim[name].disk)
    sim.run_until(lambda: not any(sim.info(name, "respkv")["degraded"] for name in names), "the nodes recover")
    sim.assert_replicas_equal()
