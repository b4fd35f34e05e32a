"""The server commands, such as CLIENT, CONFIG, INFO and CLUSTER.

Importing this package registers them in the command table. Each is a function `fn(call, *components) -> Reply | Later`,
declared with `kind="server"`. `call` holds the command's arguments and the client's connection. Each further parameter
is injected by its type annotation: it receives the node's instance of that class, such as the client registry. A
function returns `Later` if it replies asynchronously. Replies and error texts match Redis 7.0, and docstrings describe
any difference.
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
    cluster_relay,
    cluster_slots,
    cluster_verify,
    config,
    connection,
    containers,
    cursors,
    debug,
    describe,
    info,
    latency,
    memory,
    modules,
    pubsub,
    role,
    sync,
    tracking,
    transactions,
    wait,
)
