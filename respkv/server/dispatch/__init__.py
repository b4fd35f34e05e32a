"""Command dispatch: routes each parsed command to a shard or to a handler on this node.

`runner` decides when a client's commands run, and picks one of two routes for each. The *batched route* executes simple
key commands in bulk. The *general route* executes any command, one at a time; a *call* is one such command. It passes
whatever may use several shards to the *cross-shard route*, where shard 0 makes it atomic. All use `shards` for
admission control and for reads from this node's replicas.

A command that waits for shards before it replies is a generator (`multi_step`). The command table declares whatever
decides a route (`respkv.commands.core.routing`).

A parameter named `batch` is a pipeline batch (`respkv.server.clients`), not a shard's batch.
"""
