"""The replica of shard 0 on the node n1, without a node or peers around it."""

from __future__ import annotations

from unittest.mock import MagicMock

from respkv.cluster.topology import Shard
from respkv.config import load
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft.identity import Identity
from respkv.shard.replica.context import ReplicaContext
from respkv.shard.replica.replica import Replica
from tests.support.clock import stopped_clock
from tests.support.fault_disk import FaultDisk
from tests.support.shard import NO_SERVER, fail, lone_handle

THREE = ("n1", "n2", "n3")


def small_config(directory, **flags):
    """Returns a configuration with small files. `flags` are further options, with underscores for hyphens."""
    flags = {"dir": directory, "journal_segment_bytes": "64kb", "segment_bytes": "64kb", **flags}
    return load(environ={}, flags={name.replace("_", "-"): str(value) for name, value in flags.items()})


def lone_replica(
    config, journal, replicas=THREE, *, send=lambda *_: True, clock=None, tunables=DEFAULT_TUNABLES, **arguments
):
    """By default its messages are dropped, its background jobs never run, and its clock stands still."""
    shard = Shard(0, (0,), replicas)
    handle = lone_handle(shard, "n1", send=send, clock=clock or stopped_clock(), tunables=tunables)
    defaults = {"worker": MagicMock(), "fatal": fail, "disk": FaultDisk(), "identity": Identity()}
    context = ReplicaContext(config=config, journal=journal, send=send, **(defaults | arguments))
    return Replica(context, shard, handle=handle, hooks=NO_SERVER)
