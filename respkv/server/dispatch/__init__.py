"""Command dispatch: routes each parsed command to a shard or to a handler on this node.

`runner` decides when a client's commands run and picks one of two routes for each. The `batched` route handles simple
key commands in bulk. The `general` route handles any command, one at a time. Both use `shards` for admission
control (such as the OOM check) and for reads from this node's replicas.
"""
