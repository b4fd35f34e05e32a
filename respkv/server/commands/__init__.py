"""The commands about the server itself: connections, configuration, information, the cluster's map.

Importing the package fills the command table with them. Each is a function `fn(call) -> Reply | Later`
(`respkv.server.dispatch.call.Call`), declared with `kind="server"`; replies and error texts are those of Redis 7.0
where Redis has the case, and where respkv differs the docstring says how.
"""

from respkv.server.commands import (  # noqa: F401 - they fill the table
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
