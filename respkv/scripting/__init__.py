"""The Lua engine for scripts and functions. It is independent of shards, clients and the clock."""

from __future__ import annotations

from respkv.reply import RespError


class Ended(Exception):
    """The server has aborted a script. `reply` is the error for its client."""

    def __init__(self, reply: RespError) -> None:
        super().__init__(reply.text)
        self.reply = reply
