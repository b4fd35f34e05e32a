"""Runs the slot migration in the cluster map on each node, and hides its handover from clients.

`respkv.shard.migration` copies and drops the slots, and `respkv.server.clients.gate` pauses the clients.

| module        | responsibility                                                                         |
| ------------- | -------------------------------------------------------------------------------------- |
| `service`     | on every node: starts copies and drops, reports their progress, and drives the others  |
| `coordinator` | on shard 0's leader: closes all gates, executes the handover, and publishes the map    |
| `messages`    | the peer messages between the coordinator and the gates                                |
| `sizes`       | estimates how much data each step of a change copies                                   |
| `stats`       | the counters for INFO and Prometheus                                                   |

`docs/internals/migration.md` lists the gate's rules. Safety does not depend on them: a shard refuses any request that
was routed by an outdated map. The gate only ensures that no client sees that error.
"""
