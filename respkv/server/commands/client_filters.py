"""The filters of CLIENT LIST and CLIENT KILL.

As in Valkey, each filter is a keyword and a value, and the prefix `NOT-` negates it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from itertools import filterfalse
from typing import Final

from respkv.commands.core.args import integer_or_error
from respkv.replies import errors
from respkv.server.auth.access import Access
from respkv.server.clients.connection import Connection
from respkv.server.clients.registry import ClientRegistry
from respkv.server.commands.client_lines import flags_of
from respkv.server.dispatch.call import Call
from respkv.server.routing import SlotRouter

Predicate = Callable[[Connection], bool]

_TYPES: Final = {
    b"normal": "normal", b"master": "master", b"primary": "master", b"replica": "replica", b"slave": "replica",
    b"pubsub": "pubsub",
}  # fmt: skip
_FLAGS: Final = frozenset("AbBcdeEiIMNOPrRStTuUx")  # all of Redis's flags, including those that respkv never sets
_STRING_FIELDS: Final[dict[bytes, Callable[[Connection], bytes]]] = {
    b"ADDR": lambda connection: os.fsencode(connection.session.address),
    b"LADDR": lambda connection: os.fsencode(connection.session.local_address),
    b"IP": lambda connection: os.fsencode(connection.session.address.rpartition(":")[0]),
    b"NAME": lambda connection: connection.session.name,
    b"USER": lambda connection: connection.session.user.name,
    b"LIB-NAME": lambda connection: connection.session.lib_name,
    b"LIB-VER": lambda connection: connection.session.lib_version,
}

SYNTAX: Final = (
    "[NAME name]@9.0.0 [IDLE idle:integer]@9.0.0 [FLAGS flags]@9.0.0 [LIB-NAME lib-name]@9.0.0 "
    "[LIB-VER lib-ver]@9.0.0 [DB db:integer]@9.0.0 [IP ip]@9.0.0"
)
"""The syntax of the filters that CLIENT LIST and CLIENT KILL both gained in Valkey 9.0."""


def chosen(
    call: Call,
    router: SlotRouter,
    clients: ClientRegistry,
    access: Access,
    words: Sequence[bytes],
    *,
    skip_me: bool,
    id_of: Callable[[bytes], int],
) -> list[Connection]:
    """Returns this node's connections that match all filters in `words`. Of a repeated filter, the last one applies.

    `skip_me` is the default for SKIPME, and `id_of` parses a client id. Raises RespError for an invalid filter.
    """
    predicates: dict[bytes, Predicate] = {}
    candidates: Iterable[Connection] = clients.values()
    at = 0
    while at < len(words):
        option = words[at].upper()
        if at + 1 == len(words):
            raise errors.syntax()
        values = words[at + 1 : at + 2]
        if option == b"SKIPME":
            skip_me = choice(values[0], b"YES", b"NO")
        elif option in (b"ID", b"NOT-ID"):
            values = _ids(words[at + 1 :])
            ids = set(map(id_of, values))
            predicates[option] = _by_id(ids)
            if option == b"ID":
                candidates = [clients[client_id] for client_id in sorted(ids) if client_id in clients]
        else:
            kind = option.removeprefix(b"NOT-")
            if kind in (b"MAXAGE", b"IDLE") and kind != option:
                raise errors.syntax()
            predicates[option] = _predicate(router, access, kind, values[0], clients.clock.now())
        at += 1 + len(values)
    for option, predicate in predicates.items():
        candidates = (filterfalse if option.startswith(b"NOT-") else filter)(predicate, candidates)
    return [connection for connection in candidates if not (skip_me and connection is call.connection)]


def _ids(words: Sequence[bytes]) -> Sequence[bytes]:
    """Returns the values of an ID filter: the first word and the numbers that follow it."""
    end = next((at for at, word in enumerate(words) if at and not word.isdigit()), len(words))
    return words[:end]


def _by_id(requested: set[int]) -> Predicate:
    return lambda connection: connection.session.id in requested


def _predicate(router: SlotRouter, access: Access, option: bytes, value: bytes, now: float) -> Predicate:
    """Returns the predicate for one filter. Raises RespError for an unknown filter or an invalid value."""
    if option in _STRING_FIELDS:
        if option == b"USER" and value not in access.users:
            raise errors.generic(f"No such user '{errors.quoted(value)}'")
        text_of = _STRING_FIELDS[option]
        return lambda connection: text_of(connection) == value
    if option == b"TYPE":
        return _by_type(value)
    if option == b"DB":
        database = integer_or_error(value, "DB is not an integer or out of range")
        return lambda connection: connection.session.database == database
    if option == b"FLAGS":
        flags = set(value.decode("latin-1"))
        if not flags <= _FLAGS:
            raise errors.generic(f"Unknown flags found in the provided filter: {errors.quoted(value)}")
        return lambda connection: flags <= set(flags_of(router, connection) or "N")
    if option in (b"MAXAGE", b"IDLE"):
        return _by_time(option.decode().lower(), value, now)
    raise errors.syntax()


def _by_type(name: bytes) -> Predicate:
    """Returns the predicate for TYPE. Subscribers have the type `pubsub`, and all other clients `normal`."""
    if name.lower() not in _TYPES:
        raise errors.generic(f"Unknown client type '{errors.quoted(name)}'")
    requested = _TYPES[name.lower()]
    return lambda connection: requested == ("normal" if connection.session.subscriptions is None else "pubsub")


def _by_time(name: str, text: bytes, now: float) -> Predicate:
    """Returns the predicate for MAXAGE or IDLE: connected, or idle, for at least the given number of seconds."""
    seconds = integer_or_error(text, f"{name} is not an integer or out of range")
    if seconds < 1:
        raise errors.generic(f"{name} should be greater than 0")
    latest = now - seconds
    if name == "idle":
        return lambda connection: connection.session.last_at <= latest
    return lambda connection: connection.session.created_at <= latest


def choice(word: bytes, yes: bytes, no: bytes) -> bool:
    """Returns True if `word` is `yes` and False if it is `no`, ignoring case. Raises a syntax error otherwise."""
    if word.upper() not in (yes, no):
        raise errors.syntax()
    return word.upper() == yes
