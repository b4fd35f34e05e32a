"""The cross-shard route, on the client's node. `respkv.shard.cross_shard` has the two-phase commit."""
