"""A sharded, replicated, durable and linearizable server for the Redis protocol."""

from __future__ import annotations

TYPE_CHECKING = False  # a file in the working directory could shadow `typing`; see `respkv.__main__`
if TYPE_CHECKING:
    from typing import Any

    from respkv.embedded import Server as Server
    from respkv.embedded import ServerError as ServerError

__version__ = "0.2.0"
REDIS_VERSION = "7.4.0"
"""The Redis version whose commands and options clients can rely on."""


def __getattr__(name: str) -> Any:
    """Imports the embedding API on first use, since a node does not need it."""
    if name not in ("Server", "ServerError"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module("respkv.embedded"), name)
