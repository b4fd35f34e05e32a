"""Logs the shards that accept no writes because the outcome of a cross-shard transaction is overdue.

A shard is *prepared* from its vote in a two-phase commit until it has applied the outcome (commit or abort).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import structlog

log = structlog.get_logger()

FIRST_S: Final = 5.0  # longer than an election in shard 0
REPEAT_S: Final = 300.0
_REMEDY: Final = (
    "the shard accepts no writes until shard 0 reports the outcome of a cross-shard transaction; if shard 0 has no"
    " majority, start or reconnect its nodes"
)


class PreparedLog:
    """Logs `shard_awaiting_outcome` while a shard stays prepared, and `shard_wait_ended` afterwards."""

    def __init__(self) -> None:
        self._logged_at_s: dict[int, float] = {}  # by shard: the length of its wait at the last event

    def poll(self, prepared_s: Mapping[int, float]) -> None:
        """Logs the events that are due. Call it about once a second.

        `prepared_s` gives, for each shard that this node leads, the number of seconds for which it has been prepared.
        """
        for shard, logged_at_s in list(self._logged_at_s.items()):
            if prepared_s.get(shard, 0.0) < logged_at_s:
                del self._logged_at_s[shard]
                log.info("shard_wait_ended", shard=shard, is_leader=shard in prepared_s)
        for shard, waited_s in prepared_s.items():
            due_s = self._logged_at_s[shard] + REPEAT_S if shard in self._logged_at_s else FIRST_S
            if waited_s >= due_s:
                self._logged_at_s[shard] = waited_s
                log.error("shard_awaiting_outcome", shard=shard, waited_s=int(waited_s), remedy=_REMEDY)
