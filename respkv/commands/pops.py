"""Tells whether a write removes the data that it returns, in which case the loss of its reply loses that data."""

from __future__ import annotations

from typing import Final

from respkv.commands.core.table import COMMANDS, find
from respkv.commands.streams.streams import reading_of
from respkv.replies.reply import RespError

SILENT_MOVES: Final = frozenset((b"SMOVE", b"RENAME", b"RENAMENX"))
"""Their key specifications are those of a pop, but they neither lose data nor reply with it."""
_MOVES: Final = SILENT_MOVES | {b"LMOVE", b"BLMOVE", b"RPOPLPUSH", b"BRPOPLPUSH"}
_RETURN_STORED_DATA: Final = _MOVES | {b"GETEX", b"HGETEX", b"XREADGROUP", b"XCLAIM", b"XAUTOCLAIM"}
_MAY_RETURN_DATA: Final = (_RETURN_STORED_DATA - SILENT_MOVES) | {b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER"}


def is_pop(args: list[bytes]) -> bool:
    """Whether a command, whose name is in upper case, may remove data that its reply holds. It may be invalid."""
    name = args[0]
    if name == b"SET":
        return b"GET" in map(bytes.upper, args[3:])
    if name == b"GETEX":
        return _may_expire_at_once(args[2:4])
    if name == b"HGETEX":  # the expiry precedes or follows the fields
        return _may_expire_at_once(args[2:4]) or _may_expire_at_once(args[-2:])
    if name == b"XREADGROUP":
        try:
            return reading_of(args).acknowledges
        except RespError:
            return False
    removes = any("access" in each.access and "delete" in each.access for each in COMMANDS[name].key_specs)
    return name == b"GETSET" or (removes and name not in _MOVES)


def keeps_returned_data(args: list[bytes]) -> bool:
    """Whether a write that has succeeded leaves what it has returned where its client can read it again."""
    return args[0] in _RETURN_STORED_DATA and not is_pop(args)


def has_short_reply(args: list[bytes]) -> bool:
    """Whether a client's command is a write that neither blocks nor replies with stored data."""
    spec = find(args[0])
    if spec is None or not spec.is_write or spec.routing.uses_scripts or spec.routing.may_block:
        return False
    name = args[0].upper()
    return name not in _MAY_RETURN_DATA and not is_pop([name, *args[1:]])


def _may_expire_at_once(option: list[bytes]) -> bool:
    match [word.upper() for word in option]:
        case [b"EXAT" | b"PXAT", _] | [b"EX" | b"PX", b"0"]:
            return True
    return False
