"""The cost that both a node's overload control and the tools' rankings assume."""

from typing import Final

CHEAP_S: Final = 0.00002
"""The CPU time of a command that is not costly (`respkv.shard.overload.costs`)."""
