"""The commands that a node executes itself, not on a shard: connections, configuration, introspection and cluster
topology.

Importing this package registers them in the command table. Each is a function `fn(call, *components) -> Reply | Later`,
declared with `kind="server"`. It receives the node's components, such as the client registry, whose classes its
parameters are annotated with (`respkv.server.dispatch.handlers`). `Later` means that it replies asynchronously. Replies
and error texts match Redis 7.0, and docstrings describe any difference.
"""

from respkv.server.commands import (  # noqa: F401 - importing them registers their commands
    absent,
    acl,
    admin,
    backup,
    client,
    cluster,
    cluster_change,
    cluster_join,
    cluster_slots,
    cluster_verify,
    config,
    connection,
    containers,
    debug,
    describe,
    info,
    latency,
    memory,
    pubsub,
    tracking,
    transactions,
    wait,
)
