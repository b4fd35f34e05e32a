"""The cluster's estimate of Unix time, so that no single wall clock decides when keys expire.

Wall clocks can be wrong, be set by hand, or jump when a virtual machine resumes, whereas `Clock.now` is monotonic. A
node therefore keeps time with `Clock.now` and uses wall clocks only to correct it:

- Nodes send each other their wall clock times. A node follows its own wall clock while that is within `NEAR_S` of the
  median (the lower median for an even count), and the median otherwise. One wrong clock out of three has no effect.
- A reading that was delayed, as in the socket of a paused node, looks like a clock that was set back. It is ignored
  unless it is earlier than the previous reading, or the two have arrived at about the pace at which they were sent.
- The processes of one machine share a wall clock, so they count as one clock: the median of their readings. Nodes are
  on one machine if they have the same host and the same explicit zone. A node without a zone counts separately.
- Small differences are corrected by slewing: the estimate runs faster or slower by the fraction `SLEW_RATE`.
- A jump of more than `NEAR_S` is accepted only after it has persisted for `clock_jump_accepted_after_s`. A jump
  that persists, as after a machine was paused, is real; one that is soon undone was an error. At startup, and when a
  peer first reports its time, there is no reliable baseline, so a jump is accepted immediately.
- Until it is accepted or undone, a jump is *pending*.

The estimate can go backwards. Each shard derives from it a time that does not (`respkv.shard.state.clock`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from statistics import median_low
from typing import Final

import structlog

from respkv.cluster.map import ClusterMap
from respkv.constants.tunables import Tunables
from respkv.system.clock import Clock
from respkv.system.pending_jump import PendingJump

log = structlog.get_logger()

NEAR_S: Final = 1.0
SLEW_RATE: Final = 0.01
UPDATE_INTERVAL_S: Final = 0.02
_DELAY_S: Final = NEAR_S / 4  # a reading that is this far behind its predecessors may have been delayed


class TimeOfDay:
    """One node's estimate of Unix time. All wall clocks are represented as their offset from its `Clock.now`.

    `on_own_jump` is called when the local wall clock has jumped, so that the peers can be told at once.
    """

    def __init__(
        self, node: str = "", *, clock: Clock, tunables: Tunables, on_own_jump: Callable[[], None] = lambda: None
    ) -> None:
        self._on_own_jump = on_own_jump
        self._now, self._unix_s = clock.now, clock.unix_s
        self._jump_accepted_after_s = tunables.clock_jump_accepted_after_s
        self._node = node
        self._machines: dict[str, tuple[str, str]] = {}  # node id -> zone and host, for the nodes that have a zone
        now = self._updated_at = self._now()
        self._offset_s = self._own_offset_s = self._unix_s() - now
        self._peer_offsets_s: dict[str, float] = {}
        self._last_readings: dict[str, tuple[float, float]] = {}  # by peer: Unix time and offset, even if ignored
        self._lacks_baseline = True
        self._differs = False
        self._jumped_at: float | None = None
        self._jump_s = 0.0
        self._pending_ms = 0

    def now_ms(self) -> int:
        """Returns the estimated Unix time in milliseconds."""
        now = self._now()
        if now - self._updated_at > UPDATE_INTERVAL_S:
            self._update(now)
        return int((now + self._offset_s) * 1000)

    def pending_jump(self) -> PendingJump | None:
        """Returns the pending jump, if any. It includes a jump that the local clock has only just made."""
        now = self._now()
        if now - self._updated_at > UPDATE_INTERVAL_S or abs(self._unix_s() - now - self._own_offset_s) > NEAR_S:
            self._update(now)
        if not self._pending_ms:
            return None
        estimate_ms = int((now + self._offset_s) * 1000)
        return PendingJump(estimate_ms, estimate_ms + self._pending_ms)

    def on_peer_time(self, peer: str, unix_ms: int) -> None:
        """Records a reading of the wall clock of node `peer` that has just arrived."""
        unix_s = unix_ms / 1000
        offset_s = unix_s - self._now()
        self._lacks_baseline = self._lacks_baseline or peer not in self._peer_offsets_s
        if not self._may_be_delayed(peer, unix_s, offset_s):
            self._peer_offsets_s[peer] = offset_s
        self._last_readings[peer] = unix_s, offset_s

    def _may_be_delayed(self, peer: str, unix_s: float, offset_s: float) -> bool:
        if peer not in self._peer_offsets_s or offset_s >= self._peer_offsets_s[peer] - _DELAY_S:
            return False
        last_unix_s, last_offset_s = self._last_readings[peer]
        return 0 <= unix_s - last_unix_s <= 2 * abs(offset_s - last_offset_s)

    def follow(self, cluster_map: ClusterMap) -> None:
        """Learns from `cluster_map` which nodes share a machine, and forgets the clocks of removed nodes."""
        zones = cluster_map.zones
        self._machines = {
            node.id: (zones[node.id], node.host) for node in cluster_map.topology.nodes if node.id in zones
        }
        for node in cluster_map.removed:
            self._peer_offsets_s.pop(node, None)
            self._last_readings.pop(node, None)

    def _clocks(self, own_s: float) -> list[float]:
        """Returns the offset of each machine's wall clock. `own_s` is that of this node."""
        readings: defaultdict[object, list[float]] = defaultdict(list)
        for node, offset_s in ((self._node, own_s), *self._peer_offsets_s.items()):
            readings[self._machines.get(node, node)].append(offset_s)
        return [median_low(offsets_s) for offsets_s in readings.values()]

    def _update(self, now: float) -> None:
        slew_s, self._updated_at = (now - self._updated_at) * SLEW_RATE, now
        before_s, self._own_offset_s = self._own_offset_s, self._unix_s() - now
        if abs(self._own_offset_s - before_s) > NEAR_S:
            self._on_own_jump()
        target_s = self._target_offset(self._own_offset_s)
        error_s = target_s - self._offset_s
        lacks_baseline, self._lacks_baseline = self._lacks_baseline, False
        if abs(error_s) <= NEAR_S:
            self._offset_s += min(max(error_s, -slew_s), slew_s)
        elif lacks_baseline:
            self._offset_s += error_s
        else:
            self._track_jump(now, error_s)
            left_s = target_s - self._offset_s
            self._pending_ms = round(left_s * 1000) if abs(left_s) > NEAR_S else 0
            return
        self._jumped_at, self._pending_ms = None, 0

    def _target_offset(self, own: float) -> float:
        """Returns the offset to follow: `own`, that of the local wall clock, or the median if that is an outlier."""
        clocks = self._clocks(own)
        median = median_low(clocks)
        differs = abs(own - median) > (NEAR_S / 2 if self._differs else NEAR_S)
        if differs is not self._differs:
            self._differs = differs
            if differs:
                log.warning("clock_differs", ahead_s=round(own - median, 3), nodes=len(clocks))
            else:
                log.info("clock_agrees", nodes=len(clocks))
        return median if differs else own

    def _track_jump(self, now: float, error_s: float) -> None:
        """Tracks a wall clock jump of `error_s`.

        Once the jump has persisted for `clock_jump_accepted_after_s`, the estimate moves by the smallest error seen in
        that time.
        """
        if self._jumped_at is None or (error_s > 0) is not (self._jump_s > 0):
            self._jumped_at, self._jump_s = now, error_s
            log.warning("clock_jumped", seconds=round(error_s, 3), believed_in_s=self._jump_accepted_after_s)
        self._jump_s = min(self._jump_s, error_s, key=abs)
        if now - self._jumped_at >= self._jump_accepted_after_s:
            self._jumped_at = None
            self._offset_s += self._jump_s
            log.warning("time_jumped", seconds=round(self._jump_s, 3))
