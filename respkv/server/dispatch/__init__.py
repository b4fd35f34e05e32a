"""Command dispatch: routes each parsed command to a shard or to a handler on this node.

`runner` decides when a client's commands run, and takes a pipeline in *bursts* of limited length. The *general route*
executes any command, one at a time; a *call* is one such command. It passes whatever may use several shards to the
*cross-shard route*, where shard 0 makes it atomic. The *batched route* is the shortcuts that execute keyed commands in
bulk; its *planner* decides how those of a burst get to their shards, and its *merger* which of them go as one
transaction. docs/internals/routes.md lists all shortcuts. All routes use `shards` for admission control and for reads
from this node's replicas, and `order` for when a command must wait for earlier ones.

A command that waits for shards before it replies is a generator (`multi_step`). The command table declares whatever
decides a route (`respkv.commands.core.routing`).

A parameter named `batch` is a pipeline batch (`respkv.server.clients`), not a shard's batch.
"""
