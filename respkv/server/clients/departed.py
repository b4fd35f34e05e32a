"""Lets a connection finish its backlog after its client has gone.

Redis executes a pipeline as it arrives, so a client may send one and disconnect without reading the replies. Here some
commands wait for earlier ones. They still run, up to the first that may block. A client that has waited for its replies
and then *given up* wanted them, so its commands also stop at the first pop, whose element nobody would receive.
Scripts run, as in Redis, although they may pop.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile
from typing import Final

from respkv.commands.core.table import find
from respkv.commands.pops import ELEMENT_MOVES, may_pop
from respkv.server.session.session import Session

GIVES_UP_AFTER_S: Final = 0.1
"""A client that leaves sooner after its last input has not waited for a reply."""


def commands_to_finish(session: Session, backlog: list[list[bytes]], *, has_given_up: bool) -> list[list[bytes]]:
    """Returns the leading commands of `backlog` that are executed although their client has gone."""
    if session.blocked:
        return []
    if not has_given_up:  # the general route stops at a command that would block
        return backlog
    queued = session.transaction.requests if session.transaction is not None else ()
    read_keys: set[bytes] = set()
    if any(_needs_client(request.args, read_keys) for request in queued):
        return []
    return list(takewhile(lambda args: not _needs_client(args, read_keys), backlog))


def _needs_client(args: list[bytes], read_keys: set[bytes]) -> bool:
    """Whether the command may block or pop, or takes a job that its client was to process."""
    if (spec := find(args[0])) is None or spec.routing.may_block or args[0].upper() in ELEMENT_MOVES:
        return True
    return may_pop(args, read_keys) and not spec.routing.uses_scripts


class DiscardingTransport(asyncio.Transport):
    """Replaces the transport that `protocol` has lost."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._protocol: asyncio.Protocol | None = protocol

    def write(self, data: object) -> None:
        """Does nothing."""

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        if self._protocol is not None:
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
            self._protocol = None

    abort = close
