"""How a node recognizes the connections of the tools. It imports these constants without the client."""

from typing import Final

CLIENT_NAME: Final = "respkv-overview"
"""For inspecting a cluster. `strict-standalone` does not apply, and `respkv top` and the dashboard hide its slow log
entries."""
BULK_CLIENT_NAME: Final = "respkv-bulk"
"""For copying and comparing keys. `ordered-pipelines` does not apply, so the shards work on a pipeline in parallel."""
RESERVE_CLAIM: Final = b"\t\r\n"
"""The first bytes of a connection that may exceed `maxclients`. A blank line has no reply, in Redis too."""
