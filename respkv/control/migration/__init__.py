"""Runs the slot migration in the cluster map on each node, and hides its handover from clients.

A *migration* moves a set of hash slots from a source shard to a target shard (`respkv.shard.migration`). Its *handover*
is the cross-shard transaction that changes their owner. The *gate* (`respkv.server.clients.gate`) pauses clients
during the handover.

| module        | responsibility                                                                         |
| ------------- | -------------------------------------------------------------------------------------- |
| `service`     | on every node: starts copies and drops, reports their progress, and drives the others  |
| `coordinator` | on shard 0's leader: closes all gates, executes the handover, and publishes the map    |
| `messages`    | the peer messages between the coordinator and the gates                                |
| `stats`       | the counters for INFO and Prometheus                                                   |

`docs/internals/migration.md` lists the gate's rules. Safety does not depend on them: a shard refuses any request that
was routed by an outdated map. The gate only ensures that no client sees that error.
"""
