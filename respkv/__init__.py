"""A Redis-protocol server whose state you can trust."""

from __future__ import annotations

TYPE_CHECKING = False  # `typing` may be a file of the working directory: see `respkv.__main__`
if TYPE_CHECKING:
    from typing import Any

    from respkv.embedded import Server as Server
    from respkv.embedded import ServerError as ServerError

__version__ = "0.2.0"
REDIS_VERSION = "7.4.0"
"""Whose commands and options clients may count on."""


def __getattr__(name: str) -> Any:
    """Imports what programs use when they use it: a node needs none of it."""
    if name not in ("Server", "ServerError"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module("respkv.embedded"), name)
