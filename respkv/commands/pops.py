"""Decides what a *pop* is: a write that removes or replaces data which a reply holds, and is lost with that reply.

The reply may be that of an earlier command: LRANGE with LTRIM is a pop too. A move, such as LMOVE or RENAME, is none.
"""

from __future__ import annotations

from typing import Final

from respkv.commands.core.table import COMMANDS, find, spec_keys
from respkv.commands.streams.streams import reading_of
from respkv.replies.reply import RespError

ELEMENT_MOVES: Final = frozenset((b"LMOVE", b"BLMOVE", b"RPOPLPUSH", b"BRPOPLPUSH"))
_SILENT_MOVES: Final = frozenset((b"SMOVE", b"RENAME", b"RENAMENX"))  # they reply with no data
_MOVES: Final = ELEMENT_MOVES | _SILENT_MOVES  # their key specifications are those of a pop
_RETURN_STORED_DATA: Final = _MOVES | {b"GETEX", b"HGETEX", b"XREADGROUP", b"XCLAIM", b"XAUTOCLAIM"}
_MAY_RETURN_DATA: Final = (_RETURN_STORED_DATA - _SILENT_MOVES) | {b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER"}


def may_pop(args: list[bytes], read_keys: set[bytes]) -> bool:
    """Whether a client's command, which may be invalid, may be a pop. `read_keys` is as in `changes_what_was_read`."""
    spec = find(args[0])
    if spec is None:  # it may be a renamed pop
        return True
    if spec.routing.uses_scripts and spec.is_write and spec.key_specs:  # only its execution shows what a script removes
        return True
    return changes_what_was_read(args, read_keys) or (spec.is_write and _pops_alone([args[0].upper(), *args[1:]]))


def changes_what_was_read(args: list[bytes], read_keys: set[bytes]) -> bool:
    """Whether a command writes one of `read_keys`, whose data earlier replies hold. It adds the keys that it reads."""
    spec, name = find(args[0]), args[0].upper()
    if spec is None or not spec.arity_ok(len(args)) or name in _MOVES:
        return False
    keys = spec_keys(spec, args)
    is_changed = spec.is_write and not read_keys.isdisjoint(keys)
    if not has_short_reply(args) and any("RO" in each.access and "access" in each.access for each in spec.key_specs):
        read_keys.update(keys)
    return is_changed


def _pops_alone(args: list[bytes]) -> bool:
    """Whether a command, whose name is in upper case, may remove data that its own reply holds. It may be invalid."""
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
    return args[0] in _RETURN_STORED_DATA and not _pops_alone(args)


def has_short_reply(args: list[bytes]) -> bool:
    """Whether a client's command is a write that neither blocks nor replies with stored data."""
    spec = find(args[0])
    if spec is None or not spec.is_write or spec.routing.uses_scripts or spec.routing.may_block:
        return False
    name = args[0].upper()
    return name not in _MAY_RETURN_DATA and not _pops_alone([name, *args[1:]])


def _may_expire_at_once(option: list[bytes]) -> bool:
    match [word.upper() for word in option]:
        case [b"EXAT" | b"PXAT", _] | [b"EX" | b"PX", b"0"]:
            return True
    return False
