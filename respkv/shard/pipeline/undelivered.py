"""Accounts for undelivered elements.

The client's node pushes such an element back (`respkv.shard.pipeline.blocked`). So that it is neither lost nor
duplicated, a pop or push that times out in flight is tracked until its outcome is known, and a push is repeated only if
it was not applied. A stopping node waits for both. The event `undelivered_element` is logged if the key has changed its
type, if an outcome cannot be found out any more, or if the node stops first.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import structlog

from respkv import errors
from respkv.reply import RespError
from respkv.shard.pipeline.callers import Entrance, OnError, OnReply, submit
from respkv.shard.protocol.operations import keys_of
from respkv.shard.protocol.runs import command_of

log = structlog.get_logger()

_POPS: Final = frozenset((b"BLPOP", b"BRPOP", b"BLMPOP", b"BZPOPMIN", b"BZPOPMAX", b"BZMPOP"))
_PUSHES: Final = frozenset((b"LPUSH", b"RPUSH", b"ZADD"))

Release = Callable[[], object]


def log_undelivered(command: list[bytes], error: RespError) -> None:
    """Logs that the elements which `command` pops or pushes back may be lost. Other commands lose none."""
    database, words = command_of(command)
    if words[0] in _POPS or words[0] in _PUSHES:
        name, keys = words[0].decode().lower(), [key.decode(errors="backslashreplace") for key in keys_of(words)]
        log.error("undelivered_element", command=name, database=database, keys=keys, reason=error.text)


class Undelivered:
    """The pops and pushes of this node for one shard that have no outcome yet."""

    def __init__(self) -> None:
        self._commands: dict[object, list[bytes]] = {}

    def __len__(self) -> int:
        return len(self._commands)

    def hold(self, command: list[bytes]) -> Release:
        """Counts `command` as pending until the returned function is called, once."""
        token = object()
        self._commands[token] = command
        return partial(self._commands.pop, token)

    def track_pop(
        self,
        command: list[bytes],
        write: Entrance,
        args: list[bytes],
        on_reply: OnReply,
        client: Any,
        *,
        on_failure: OnError,
        on_overdue: OnError,
    ) -> None:
        """Submits the operation `args`, which may execute the blocking `command`. That is pending meanwhile."""
        release = self.hold(command)

        def replied(reply: Any) -> None:
            release()
            on_reply(reply)

        def failed(error: RespError) -> None:
            release()
            if errors.is_outcome_unknown(error):
                log_undelivered(command, error)
            on_failure(error)

        submit(write, args, replied, client, on_failure=failed, on_overdue=on_overdue)

    def log_pending(self) -> None:
        """Logs the pushes that have no outcome yet. Call it when the node stops."""
        for command in self._commands.values():
            if command_of(command)[1][0] in _PUSHES:
                log_undelivered(command, errors.timeout("the node has stopped"))
