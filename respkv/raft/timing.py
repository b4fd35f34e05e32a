"""The timeouts of elections and leases."""

from __future__ import annotations

import sys
from dataclasses import dataclass

DRIFT = 0.9  # a lease lasts this fraction of the minimum election timeout
NEVER = float("-inf")
EXPIRED = -sys.float_info.max  # later than `NEVER`, and earlier than any reading of a clock


@dataclass(frozen=True, slots=True)
class Timing:
    """The minimum election timeout and the heartbeat interval, in seconds. The maximum timeout is twice the minimum."""

    election_min: float = 0.5
    heartbeat: float = 0.1


DEFAULT_TIMING = Timing()
