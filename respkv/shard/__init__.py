"""Combines a Raft group and a keyspace into a shard.

The leader executes commands and replicates the resulting writes, which every replica applies. From the top layer down:

- `migration` moves slots to another shard.
- `replica` manages a replica's files and lifecycle.
- `cross_shard` runs transactions on several shards.
- `handle` is the interface for the server, `inbox` that for peers, and `attachment` that for the replica.
- `pipeline` moves commands to the leader and into the log.
- `state` is the state machine.
- `overload` measures what commands cost, and budgets the node's time.
- `protocol` has the formats.
"""
