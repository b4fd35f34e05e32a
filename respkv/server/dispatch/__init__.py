"""Command dispatch: takes a parsed command to the place where it executes.

`runner` decides when a client's commands run and picks one of two routes for each. The `batched` route handles simple
key commands in bulk. The `general` route handles any command, one at a time. Both reach a shard through the admission
check and the read function in `shards`.
"""
