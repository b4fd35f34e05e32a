"""Online membership changes. The *cluster map* holds the topology and the running change.

The decisions are pure functions in `respkv.cluster.planner` and `respkv.cluster.steps`.

| module    | responsibility                                                          |
| --------- | ----------------------------------------------------------------------- |
| `changes` | the interface for commands, and the coordinator on shard 0's leader     |
| `record`  | stores the cluster map in shard 0, and publishes it once it is durable  |
| `reports` | exchanges each node's state and the progress of the shards it leads     |
"""
