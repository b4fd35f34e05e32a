"""The settings and counters that all state machines of one replica share.

A replica gets a new `Machine` when it installs a snapshot, and a second one while a run is suspended.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from respkv.keyspace.system import SystemRecord
from respkv.shard.state.restriction import Restriction
from respkv.shard.state.script_calls import NoServer, ScriptServer


@dataclass(slots=True)
class MachineSettings:
    """The thresholds and callbacks that the node sets for a replica's state machine."""

    slow_s: float = math.inf
    """Commands that take at least this long are reported for the slow log."""
    busy_s: float = 0.0
    """Commands that wait for a script get BUSY once it has run for this long. 0 disables the limit."""
    on_system: Callable[[bytes, SystemRecord], None] = lambda _name, _record: None
    """Called with each system record that an entry changes."""
    script_server: ScriptServer = field(default_factory=NoServer)
    """The server functions that scripts call."""
    restriction: Callable[[], Restriction | None] = lambda: None
    """Returns the admission control decision that applies to writes of scripts."""


@dataclass(slots=True)
class LookupCounts:
    """The `keyspace_hits` and `keyspace_misses` of one replica."""

    hits: int = 0
    misses: int = 0
