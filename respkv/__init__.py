"""A sharded, replicated, durable and linearizable server for the Redis protocol."""

from __future__ import annotations

from respkv.constants.version import REDIS_VERSION as REDIS_VERSION
from respkv.constants.version import __version__ as __version__

TYPE_CHECKING = False  # a file in the working directory could shadow `typing`; see `respkv.__main__`
if TYPE_CHECKING:
    from typing import Any

    from respkv.embedded import Server as Server
    from respkv.embedded import ServerError as ServerError


def __getattr__(name: str) -> Any:
    """Imports `Server` and `ServerError`, which run respkv from a program, on first use; a node needs neither."""
    if name not in ("Server", "ServerError"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module("respkv.embedded"), name)
