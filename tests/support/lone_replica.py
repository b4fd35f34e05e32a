"""The replica of shard 0 on the node n1, without a node or peers around it."""

from __future__ import annotations

from unittest.mock import MagicMock

from respkv.cluster.topology import Shard
from respkv.config import load
from respkv.shard.replica.replica import Replica
from respkv.tunables import DEFAULT_TUNABLES
from tests.support.clock import stopped_clock
from tests.support.fault_disk import FaultDisk

THREE = ("n1", "n2", "n3")


def small_config(directory, **flags):
    """Returns a configuration with small files. `flags` are further options, with underscores for hyphens."""
    flags = {"dir": directory, "journal_segment_bytes": "64kb", "segment_bytes": "64kb", **flags}
    return load(environ={}, flags={name.replace("_", "-"): str(value) for name, value in flags.items()})


def _fatal(error):
    raise error


def lone_replica(config, journal, replicas=THREE, **arguments):
    """By default its messages are dropped, its background jobs never run, and its clock stands still."""
    defaults = {
        "send": lambda _peer, _message: True,
        "wake": lambda _replica: None,
        "worker": MagicMock(),
        "fatal": _fatal,
        "disk": FaultDisk(),
        "clock": stopped_clock(),
        "tunables": DEFAULT_TUNABLES,
    }
    return Replica(Shard(0, (0,), replicas), "n1", config, journal, **(defaults | arguments))
