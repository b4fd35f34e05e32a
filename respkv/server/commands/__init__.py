"""Server commands: connections, configuration, introspection and cluster topology.

Importing this package registers them in the command table. Each is a function `fn(call) -> Reply | Later`
(`respkv.server.dispatch.call.Call`), declared with `kind="server"`. Replies and error texts match Redis 7.0, and
docstrings describe any difference.
"""

from respkv.server.commands import (  # noqa: F401 - importing them registers their commands
    absent,
    acl,
    admin,
    backup,
    client,
    cluster,
    cluster_slots,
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
