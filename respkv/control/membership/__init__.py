"""Online membership changes.

What a change does, and in which steps, is decided by pure functions in `respkv.control.planning.planner` and
`respkv.control.planning.steps`.

| module    | responsibility                                                          |
| --------- | ----------------------------------------------------------------------- |
| `changes` | executes operators' requests; shard 0's leader drives each change       |
| `record`  | stores the cluster map in shard 0, and publishes it once it is durable  |
| `reports` | exchanges each node's state and the progress of the shards it leads     |
"""
