"""How a node recognizes the connections of the tools. It imports these constants without the client."""

from typing import Final

CLIENT_NAME: Final = "respkv-overview"
"""For inspecting a cluster. `strict-standalone` does not apply, and `respkv top` and the dashboard hide its slow log
entries."""
MONITORING_COMMANDS: Final = frozenset(
    ("auth", "hello", "info", "cluster nodes", "cluster relay", "cluster verify", "slowlog get")
)
"""What `respkv status`, `respkv top`, the dashboard and `respkv cluster` send on such a connection."""
BULK_CLIENT_NAME: Final = "respkv-bulk"
"""For copying and comparing keys. `ordered-pipelines` does not apply, so the shards work on a pipeline in parallel."""
RESERVE_CLAIM: Final = b"\t\r\n"
"""The first bytes of a connection that may exceed `maxclients`. A blank line has no reply, in Redis too."""
