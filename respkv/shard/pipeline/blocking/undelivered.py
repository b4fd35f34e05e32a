"""Accounts for undelivered elements.

The client's node pushes such an element back (`respkv.shard.pipeline.blocking.blocked`). So that it is neither lost nor
duplicated, a pop or push that times out in flight is tracked until its outcome is known, and a push is repeated only if
it was not applied. A stopping node waits for both. The event `undelivered_element` is logged if the key has changed its
type, if an outcome cannot be found out any more, or if the node stops first. The leader logs it if the client's
node has failed before it confirmed the reply (`respkv.server.dispatch.waiter_nodes`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import structlog

from respkv.commands.waiting import noack_ids, undo_pop_command
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.shard.protocol.blocking import PEEK_OP
from respkv.shard.protocol.operations import keys_of
from respkv.shard.protocol.runs import command_of
from respkv.shard.state.wait_queues import Delivery

log = structlog.get_logger()

_POPS: Final = frozenset((b"BLPOP", b"BRPOP", b"BLMPOP", b"BZPOPMIN", b"BZPOPMAX", b"BZMPOP"))
_PUSHES: Final = frozenset((b"LPUSH", b"RPUSH", b"ZADD"))
LOGGED_BYTES_MAX: Final = 4096  # of the elements in one event

Release = Callable[[], object]


def log_undelivered(command: list[bytes], error: RespError) -> None:
    """Logs that the elements which `command` pops or pushes back may be lost. Other commands lose none."""
    database, words = command_of(command)
    if words[0] in _POPS or words[0] in _PUSHES:
        elements = words[2:] if words[0] in _PUSHES else []
        log.error("undelivered_element", **_fields(words[0], database, keys_of(words), elements), reason=error.text)


def log_unconfirmed(delivery: Delivery, *, has_failed: bool) -> None:
    """Logs the elements which `delivery` has consumed, because its node has not confirmed it.

    They may be lost only if that node `has_failed`. Otherwise it delivers them, pushes them back or logs them itself.
    BLMOVE, and XREADGROUP without NOACK, keep a copy and lose none.
    """
    database, words = command_of(delivery.command)
    if words[0] == PEEK_OP:
        return
    push = undo_pop_command(words, delivery.reply)
    for key, elements in noack_ids(words, delivery.reply) if push is None else [(push[1], push[2:])]:
        fields = _fields(words[0], database, [key], elements) | {"peer": delivery.node}
        if has_failed:
            log.error("undelivered_element", **fields, reason="the client's node failed before it confirmed the reply")
        else:
            log.warning("unconfirmed_element", **fields, remedy="do not push it again unless that peer has failed")


def _fields(name: bytes, database: int, keys: Sequence[bytes], elements: Sequence[bytes]) -> dict[str, Any]:
    """Returns an event's fields. It has the `elements` themselves, because the keyspace may hold no trace of them."""
    shown, room = [], LOGGED_BYTES_MAX
    for element in elements:
        shown.append(_text(element[:room]) + ("..." if len(element) > room else ""))
        room -= len(element) + 1
        if room < 0:
            break
    return {
        "command": name.decode().lower(),
        "database": database,
        "keys": list(map(_text, keys)),
        "elements": shown,
        "omitted": len(elements) - len(shown),
    }


def _text(word: bytes) -> str:
    return word.decode(errors="backslashreplace")


class Undelivered:
    """The pops and pushes of this node for one shard that have no outcome yet, in `commands`."""

    def __init__(self) -> None:
        self.commands: dict[object, list[bytes]] = {}

    def __len__(self) -> int:
        return len(self.commands)

    def hold(self, command: list[bytes]) -> Release:
        """Counts `command` as pending until the returned function is called, once."""
        token = object()
        self.commands[token] = command
        return partial(self.commands.pop, token)

    def log_pending(self) -> None:
        """Logs the pushes that have no outcome yet. Call it when the node stops."""
        for command in self.commands.values():
            if command_of(command)[1][0] in _PUSHES:
                log_undelivered(command, errors.timeout("the node has stopped"))
