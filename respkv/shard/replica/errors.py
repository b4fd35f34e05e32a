"""The error with which a node refuses to start on its data."""

CANNOT_REPAIR = (
    "The node cannot repair its data. Keep the directory and check the disk; if no other node has the data, restore a"
    " backup, or try `respkv recover` on a copy of the directory."
)


class StartError(Exception):
    """The node cannot start with its data. The message explains why."""
