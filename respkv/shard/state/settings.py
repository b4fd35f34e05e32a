"""The settings and counters that all state machines of one replica share.

A replica gets a new state machine when it installs a snapshot, and a second one that serves reads while a slow command
is executing.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from respkv.keyspace.system import SystemRecord
from respkv.shard.state.cross_shard_hooks import CrossShardHooks
from respkv.shard.state.restriction import Restriction
from respkv.shard.state.script_calls import NoServer, ScriptServer


@dataclass(slots=True)
class MachineSettings:
    """The thresholds and callbacks that the node sets for a replica's state machine."""

    shard: int = 0
    """The shard's number, for log events."""
    slow_s: float = math.inf
    """Commands that take at least this long are reported for the slow log."""
    busy_s: float = 0.0
    """Commands that wait for a script get BUSY once it has run for this long. 0 disables the limit."""
    on_system: Callable[[bytes, SystemRecord], None] = lambda _name, _record: None
    """Called with each system record (cluster-wide state, such as the ACL users) that a log entry changes."""
    script_server: ScriptServer = field(default_factory=NoServer)
    """What scripts need from the server: ACL checks, statistics and commands such as PUBLISH."""
    cross_shard: CrossShardHooks | None = None
    """Executes the operations of cross-shard transactions. None if there is only one shard."""
    restriction: Callable[[], Restriction | None] = lambda: None
    """Returns the rule that rejects the writes of scripts while memory or disk space is short, or None."""
    is_cluster_upgraded: Callable[[], bool] = lambda: True
    """Returns whether SCAN may return a cursor that points inside a hash slot.

    That requires every node to be newer than build `bf34db6`, which ends a SCAN at any cursor that is not a slot
    number.
    """


@dataclass(slots=True)
class LookupCounts:
    """The `keyspace_hits` and `keyspace_misses` of one replica."""

    hits: int = 0
    misses: int = 0
