"""The client name of the connections on which the tools inspect a cluster. A node imports it without the client.

`strict-standalone` does not apply to these connections, and `respkv top` and the dashboard hide their slow log entries.
"""

from typing import Final

CLIENT_NAME: Final = "respkv-overview"
