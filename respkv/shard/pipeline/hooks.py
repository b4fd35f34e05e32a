"""The callbacks through which a shard reaches the server, which is created after it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from respkv.shard.pipeline.backlog import Backlog
from respkv.shard.state.executor import ScriptFlush


@dataclass(slots=True)
class ServerHooks:
    """The server's callbacks for one shard. The defaults do nothing. A client is a connection or the name of a node."""

    on_slow: Callable[[Any, list[bytes], float], None] = lambda _client, _args, _seconds: None
    """Called on the leader for each command that took long enough for the slow log."""
    on_script_flush: Callable[[Any, ScriptFlush], None] = lambda _client, _flush: None
    """Called on the leader for each FLUSHALL or FLUSHDB that a script called."""
    backlog: Backlog = field(default_factory=Backlog)
