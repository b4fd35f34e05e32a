"""The Lua engine for scripts and functions. It is independent of shards, clients and the clock.

The package lupa binds Lua 5.1 to Python. The *prelude*, `prelude.lua`, is the Lua half of the engine: it sets up the
scripts' sandbox and provides the entry points that `engine` calls. A *function library* is the code that FUNCTION LOAD
receives.
"""

from __future__ import annotations

from respkv.reply import RespError


class Ended(Exception):
    """The server has aborted a script. `reply` is the error for its client."""

    def __init__(self, reply: RespError) -> None:
        super().__init__(reply.text)
        self.reply = reply
