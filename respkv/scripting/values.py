"""Converts values between Lua and Python: function arguments, command replies and script results.

In Python, a Lua string is `bytes`, a number is `int` or `float`, and nil is `None`. Tables and functions are proxy
objects of lupa. `protocol` is the RESP version, 2 or 3, that the script has selected with `redis.setresp`.
With `short`, a number that becomes text is a short double (`respkv.replies.doubles`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

from lupa import lua51

from respkv.replies.doubles import short_double
from respkv.replies.reply import (
    BigNumber,
    ByProtocol,
    Decimal,
    NullArray,
    OrderedSet,
    PairMap,
    Pairs,
    Reply,
    RespError,
    Simple,
    Verbatim,
)
from respkv.replies.reply_limit import is_large, size_of

_INT_MIN: Final = -(1 << 63)
_INT_MAX: Final = (1 << 63) - 1
_NUMBER_BYTES_MAX: Final = 64 << 10  # `float` quotes the whole of an invalid string in its exception


class LuaError(Exception):
    """An invalid call of a built-in function. Scripts see the message prefixed with the location of the call."""


# --- arguments


def _type_of(args: tuple[Any, ...], at: int) -> str:
    if at >= len(args):
        return "no value"
    names = {bytes: "string", int: "number", float: "number", bool: "boolean", type(None): "nil"}
    return names.get(type(args[at])) or lua51.lua_type(args[at]) or "userdata"


def number_of(name: str, args: tuple[Any, ...], at: int) -> float:
    """Returns `args[at]` as a number. `args` are the arguments of a call to the Lua function `name`.

    Raises LuaError if the argument is missing or of the wrong type.
    """
    value = args[at] if at < len(args) else None
    if type(value) is int or type(value) is float:
        return value
    if type(value) is bytes and len(value) <= _NUMBER_BYTES_MAX and b"_" not in value:
        try:
            return float.fromhex(value.decode()) if b"x" in value.lower() else float(value)
        except (ValueError, OverflowError):
            pass
    raise LuaError(f"bad argument #{at + 1} to '{name}' (number expected, got {_type_of(args, at)})")


def text_of(name: str, args: tuple[Any, ...], at: int) -> bytes:
    """Returns `args[at]` as a string. `args` are the arguments of a call to the Lua function `name`.

    Raises LuaError if the argument is missing or of the wrong type.
    """
    value = args[at] if at < len(args) else None
    if type(value) is bytes:
        return value
    if type(value) is int or type(value) is float:
        return b"%.14g" % value
    raise LuaError(f"bad argument #{at + 1} to '{name}' (string expected, got {_type_of(args, at)})")


def integer_of(number: float) -> int:
    """Converts a number to a 64-bit integer as a C cast on x86 does: out-of-range values become the minimum."""
    try:
        whole = int(number)
    except (ValueError, OverflowError):
        return _INT_MIN
    return whole if _INT_MIN <= whole <= _INT_MAX else _INT_MIN


def words_of(args: tuple[Any, ...], short: bool) -> list[bytes]:
    """Converts the arguments of `redis.call` to a command's name and arguments, as strings. Raises RespError."""
    if not args:
        raise RespError("ERR Please specify at least one argument for this redis lib call")
    words = []
    for arg in args:
        if type(arg) is bytes:
            words.append(arg)
        elif type(arg) is int and -(10**17) < arg < 10**17:
            words.append(b"%d" % arg)
        elif type(arg) is int or type(arg) is float:
            words.append(short_double(float(arg)) if short else b"%.17g" % arg)
        else:
            raise RespError("ERR Lua redis lib command arguments must be strings or integers")
    return words


def error_text(error: RespError) -> bytes:
    return error.text.encode("utf-8", "surrogateescape")


def error_of(text: bytes, *, is_counted: bool = False) -> RespError:
    """Converts the text of a script's error to an error reply, which is a single line.

    `is_counted` marks an error that the error statistics already include.
    """
    error = RespError(text.replace(b"\n", b" ").decode("utf-8", "surrogateescape"))
    if is_counted:
        error.is_counted = True
    return error


# --- replies of commands


def lua_value(lua: Any, reply: Any, protocol: int, short: bool = False) -> Any:
    """Converts a command's reply to a Lua value, by Redis's rules for the RESP version `protocol`.

    `lua` is any object whose `table_from` method creates a Lua table from a list or dict.
    """
    kind = type(reply)
    if kind is bytes or kind is int:
        return reply
    if reply is None or kind is NullArray:
        return False if protocol == 2 else None
    if kind is list:
        return _array(lua, reply, protocol, short)
    if kind is Simple:
        return lua.table_from({b"ok": reply.text})
    if kind is RespError:
        return lua.table_from({b"err": error_text(reply), b"ignore_error_stats_update": True})
    if kind is bool:
        return reply if protocol == 3 else int(reply)
    if kind is ByProtocol:
        return lua_value(lua, reply.select(protocol), protocol, short)
    if protocol == 3 and kind in _TYPED:
        return lua.table_from(_TYPED[kind](lua, reply))
    if kind is float:
        return short_double(reply) if short else b"%.17g" % reply
    if kind is Verbatim or kind is BigNumber or kind is Decimal:
        return reply.text
    items: Iterable[Any]
    if kind is dict:
        items = chain.from_iterable(reply.items())
    elif kind is PairMap:
        items = map(list, reply.pairs)
    elif kind is Pairs:
        items = reply.words if protocol == 2 else zip(reply.names, reply.values, strict=True)
    else:
        items = reply.items if kind is OrderedSet else reply
    return _array(lua, items, protocol, short)


def _array(lua: Any, items: Iterable[Any], protocol: int, short: bool) -> Any:
    null = False if protocol == 2 else None
    values = []
    for item in items:
        if type(item) is not bytes:
            item = null if item is None else lua_value(lua, item, protocol, short)
        values.append(item)
    return lua.table_from(values)


def _map(lua: Any, reply: dict[Any, Any]) -> dict[bytes, Any]:
    return {b"map": lua.table_from({lua_value(lua, key, 3): lua_value(lua, reply[key], 3) for key in reply})}


def _set(lua: Any, reply: Any) -> dict[bytes, Any]:
    items = reply.items if type(reply) is OrderedSet else reply
    return {b"set": lua.table_from({lua_value(lua, item, 3): True for item in items})}


def _verbatim(lua: Any, reply: Verbatim) -> dict[bytes, Any]:
    return {b"verbatim_string": lua.table_from({b"format": reply.format, b"string": reply.text})}


_TYPED: Final[dict[type, Any]] = {
    float: lambda _lua, reply: {b"double": reply},
    Decimal: lambda _lua, reply: {b"double": float(reply.text)},
    BigNumber: lambda _lua, reply: {b"big_number": reply.text},
    Verbatim: _verbatim,
    dict: _map,
    PairMap: lambda lua, reply: _map(lua, dict(reply.pairs)),
    OrderedSet: _set,
    set: _set,
    frozenset: _set,
}

# --- replies of scripts


def reply_of(value: Any, protocol: int) -> Reply:
    """Converts a script result that is not a table to a reply."""
    kind = type(value)
    if kind is float:
        return integer_of(value)
    if kind is bool and protocol == 2:
        return 1 if value else None
    return value if kind is int or kind is bytes or kind is bool else None  # lupa's integers fit in 64 bits


def reply_from(value: Any, items: Iterator[Any], protocol: int) -> Any:
    """Builds one reply from a flattened script result: `value` is its first item, and `items` yields the rest.

    The Lua code that runs scripts, `prelude.lua`, flattens a result table into one sequence of items:

    - A string, number or boolean is one item.
    - nil is two items, both None.
    - A table is None, a RESP3 type byte, and then its content: for an array, set or map, an item count and the
      elements. The type byte `!` is an error like `-`, but one that the error statistics already include.
    """
    if value is not None:
        return reply_of(value, protocol)
    kind = next(items)
    if kind is None:
        return None
    first = next(items)
    if kind == b"*":
        return _elements(first, items, protocol)
    if kind == b"+":
        return Simple(first.translate(_ONE_LINE))
    if kind == b"-" or kind == b"!":
        return error_of(first, is_counted=kind == b"!")
    if kind == b",":
        return float(first)
    if kind == b"(":
        return BigNumber(first.translate(_ONE_LINE))
    if kind == b"=":
        return Verbatim(next(items), first[:3].ljust(3))
    found = _elements(first, items, protocol)
    if kind == b"~":
        return OrderedSet(found)
    return {_hashable(key): value for key, value in zip(found[::2], found[1::2], strict=True)}


def _elements(count: int, items: Iterator[Any], protocol: int) -> list[Any]:
    """Builds `count` replies from `items`, a flattened script result. Nested tables consume further items."""
    return [item if type(item) is bytes else reply_from(item, items, protocol) for item in islice(items, count)]


_ONE_LINE: Final = bytes.maketrans(b"\r\n", b"  ")
_TABLE_KEY_BYTES_MAX: Final = 1024


def _hashable(key: Any) -> Any:
    """Makes a key of a map that a script returned hashable.

    A key that was a Lua table becomes its `repr`. That is truncated, because the escaping in it doubles with each level
    of tables that are used as keys.
    """
    if type(key) not in (list, dict, OrderedSet):
        return key
    if is_large(size_of(key)):  # its `repr` could be four times as large
        return b"table: %#x" % id(key)
    return repr(key).encode()[:_TABLE_KEY_BYTES_MAX]
