"""`PendingJump`, which is apart from the clocks because commands use it, and must not import those."""

from __future__ import annotations

from typing import NamedTuple


class PendingJump(NamedTuple):
    """The Unix time if a pending jump of the wall clocks (`respkv.cluster.timeofday`) is undone, and if it lasts."""

    estimate_ms: int
    corrected_ms: int
