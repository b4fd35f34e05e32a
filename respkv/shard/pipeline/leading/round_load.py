"""Measures what a distant coordinator costs a shard, for leader placement (`respkv.shard.replica.leader_placement`).

While a round holds a shard, that shard waits for a round trip at each request to a leader on another node. The *waiting
share* is the share of its time that this takes. It is computed from the number of requests, because the time itself
vanishes once the leaders are together, and they would part again.
"""

from __future__ import annotations

import math
from typing import Final

from respkv.constants.tunables import Tunables
from respkv.raft.timing import NEVER

COMMAND_S: Final = 20e-6  # a leader's time for a typical command
ROUND_TRIP_S_MIN: Final = 0.001  # even on the fastest link, a request takes both nodes' event loops
REQUESTS_PER_S_MAX: Final = 1 / ROUND_TRIP_S_MIN  # more would only delay the leader's return
FIRST_REQUEST: Final = 0.1
"""The weight of a round's first request. A pipeline or a MULTI block needs no other, and its commits hold the shard
wherever the leaders are. It gains too little to justify taking a busy leader's core."""


class RoundLoad:
    """The requests for which one shard has waited, as this node has seen them as the coordinator or as the leader.

    They are averaged over `placement_lasting_s`, so that a periodic script counts as a lasting load. The coordinator's
    node keeps the average although it does not lead the shard, and so does not return the shard when it gets it.

    Attributes:
        coordinator: the node of the last request.
        requested_at: its time, as of the last `update`.
    """

    def __init__(self, tunables: Tunables) -> None:
        self.coordinator = ""
        self.requested_at = NEVER
        self._average_s = max(tunables.placement_lasting_s, tunables.placement_sample_every_s)
        self._per_s = 0.0  # at `requested_at`
        self._requests = 0.0  # since then
        self._age_min_s = tunables.placement_sample_every_s
        self._began_at = NEVER
        self._share_min = tunables.placement_busy_per_s * COMMAND_S

    def start_over(self, now: float) -> None:
        """Forgets the past, on a node that has become the coordinator and so has missed the earlier requests."""
        self._per_s, self._began_at = 0.0, now

    def add(self, coordinator: str, is_first: bool) -> None:
        """Counts a request. `is_first` is as in `Execute`."""
        self.coordinator = coordinator
        self._requests += FIRST_REQUEST if is_first else 1

    def update(self, now: float) -> None:
        """Adds the counted requests to the average. Call it at each tick."""
        requests, self._requests = self._requests, 0
        if requests:
            self._per_s = min(self._decayed(now) + requests / self._average_s, REQUESTS_PER_S_MAX)
            self.requested_at = now

    def waiting_share(self, round_trip_s: float, now: float) -> float:
        """Returns the waiting share at a distance of `round_trip_s`, or 0 if it is too small to move a leader.

        It exceeds 1 if the rounds could not keep their pace there.
        """
        share = self.requests_per_s(now) * max(round_trip_s, ROUND_TRIP_S_MIN)
        return share if share >= self._share_min else 0.0

    def requests_per_s(self, now: float) -> float:
        """Returns the average since `start_over`."""
        age_s = max(now - self._began_at, self._age_min_s)
        return self._decayed(now) / -math.expm1(-age_s / self._average_s)

    def _decayed(self, now: float) -> float:
        return self._per_s * math.exp((self.requested_at - now) / self._average_s)
