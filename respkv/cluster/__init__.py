"""Describes the cluster: its nodes, its shards and their slots, as the cluster map records them.

The *slot table* is the topology's list of the shard that owns each slot (`Topology.slots`). A node's *report view* is
the latest report of itself and of each connected peer.
"""
