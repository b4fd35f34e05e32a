"""FUNCTION and FCALL.

Every shard stores a copy of all function libraries. `ctx.scripts` is the shard's object that holds and runs them.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from respkv.commands.core import fanout
from respkv.commands.core.args import integer_or_error
from respkv.commands.core.context import Context
from respkv.commands.core.glob import matcher
from respkv.commands.core.table import KeySpec, command, counted_keys, run_subcommand
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.reply import OK, OrderedSet, Reply, Simple
from respkv.scripting.header import FLAGS

_FLAGS: Final = "noscript stale skip_monitor no_mandatory_keys movablekeys"
_POLICIES: Final = (b"append", b"replace", b"flush")

_function_call = partial(
    command,
    group="scripting",
    since="7.0.0",
    complexity="Varies by function",
    syntax="function numkeys:integer [key...] [arg...]",
)
_function_write = partial(
    command,
    flags="write denyoom noscript",
    group="scripting",
    since="7.0.0",
    tips="request_policy:all_shards response_policy:all_succeeded",
    fan_out=fanout.EVERYWHERE,
)
_function = partial(command, flags="noscript", group="scripting", since="7.0.0")


def _keys(access: str) -> tuple[KeySpec, ...]:
    return (counted_keys(2, access, "The function determines how the keys are accessed"),)


def _call(db: Db, args: list[bytes], ctx: Context, *, reads: bool) -> Reply:
    if ctx.scripts.libraries.find(args[1]) is None:
        raise errors.generic("Function not found")
    count = integer_or_error(args[2], "Bad number of keys provided")
    if count > len(args) - 3:
        raise errors.generic("Number of keys can't be greater than number of args")
    if count < 0:
        raise errors.generic("Number of keys can't be negative")
    return ctx.scripts.call(db, args[1], args[3 : 3 + count], args[3 + count :], reads=reads)


@_function_call("FCALL", arity=-3, flags=_FLAGS, key_specs=_keys("RW access update"), summary="Call a function")
def fcall(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _call(db, args, ctx, reads=False)


@_function_call(
    "FCALL_RO", arity=-3, flags="readonly " + _FLAGS, key_specs=_keys("RO access"), summary="Call a read-only function"
)
def fcall_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _call(db, args, ctx, reads=True)


command(
    "FUNCTION",
    arity=-2,
    group="scripting",
    group_category=False,
    since="7.0.0",
    summary="Manage function libraries",
    complexity="Varies by subcommand",
)(run_subcommand)


@_function_write(
    "FUNCTION|LOAD",
    arity=-3,
    routing="changes_functions is_once_per_shard may_replace",
    summary="Load a function library",
    syntax="[REPLACE] function-code",
)
def function_load(db: Db, args: list[bytes], ctx: Context) -> Reply:
    *options, code = args[2:]
    for option in options:
        if option.upper() != b"REPLACE":
            raise errors.generic(f"Unknown option given: {option.decode(errors='replace')}")
    return ctx.scripts.libraries.load(code, replace=bool(options))


@_function_write(
    "FUNCTION|DELETE",
    arity=3,
    flags="write noscript",
    routing="changes_functions is_once_per_shard",
    summary="Delete a library",
    syntax="library-name",
)
def function_delete(db: Db, args: list[bytes], ctx: Context) -> Reply:
    ctx.scripts.libraries.delete(args[2])
    return OK


@_function_write(
    "FUNCTION|FLUSH",
    arity=-2,
    flags="write noscript",
    routing="changes_functions is_repeatable",
    summary="Delete all libraries",
    complexity="O(N) for N functions",
    syntax="[async: ASYNC | SYNC]",
)
def function_flush(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 3:
        raise errors.bad_subcommand_syntax(args[0], args[1])
    if len(args) == 3 and args[2].upper() not in (b"SYNC", b"ASYNC"):
        raise errors.generic("FUNCTION FLUSH only supports SYNC|ASYNC option")
    ctx.scripts.libraries.flush()
    return OK


@_function(
    "FUNCTION|DUMP", arity=2, summary="Serialize all libraries for FUNCTION RESTORE", complexity="O(N) for N functions"
)
def function_dump(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return ctx.scripts.libraries.dump()


@_function_write(
    "FUNCTION|RESTORE",
    arity=-3,
    routing="changes_functions is_once_per_shard may_replace",
    summary="Load the libraries from a FUNCTION DUMP payload",
    complexity="O(N) for N functions",
    syntax="serialized-value [policy: FLUSH | APPEND | REPLACE]",
)
def function_restore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 4:
        raise errors.bad_subcommand_syntax(args[0], args[1])
    policy = args[3].lower() if len(args) == 4 else b"append"
    if policy not in _POLICIES:
        raise errors.generic("Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
    ctx.scripts.libraries.restore(args[2], policy)
    return OK


@_function(
    "FUNCTION|LIST",
    arity=-2,
    tips="nondeterministic_output_order",
    summary="List the libraries and their functions",
    complexity="O(N) for N functions",
    syntax="[LIBRARYNAME library-name-pattern] [WITHCODE]",
)
def function_list(db: Db, args: list[bytes], ctx: Context) -> Reply:
    pattern, with_code, options = None, False, iter(args[2:])
    for option in options:
        if option.upper() == b"WITHCODE" and not with_code:
            with_code = True
        elif option.upper() == b"LIBRARYNAME" and pattern is None:
            pattern = next(options, None)
            if pattern is None:
                raise errors.generic("library name argument was not given")
        else:
            raise errors.generic(f"Unknown argument {errors.quoted(option)}")
    matches = matcher(b"*" if pattern is None else pattern.lower())
    found = []
    for library in ctx.scripts.libraries.by_name.values():
        if matches(library.name.lower()):
            details = {b"library_name": library.name, b"engine": b"LUA", b"functions": _describe(library.functions)}
            found.append(details | ({b"library_code": library.code} if with_code else {}))
    return found


def _describe(functions: dict[bytes, Any]) -> list[dict[bytes, Reply]]:
    return [
        {
            b"name": each.name,
            b"description": each.description,
            b"flags": OrderedSet(Simple(flag) for flag in FLAGS if flag in each.flags),
        }
        for each in functions.values()
    ]


@_function(
    "FUNCTION|STATS",
    arity=2,
    flags="noscript allow_busy",
    tips="nondeterministic_output request_policy:all_shards response_policy:special",
    summary="Report the number of functions and the one that is running",
    fan_out=fanout.FUNCTION_STATS,
)
def function_stats(db: Db, args: list[bytes], ctx: Context) -> Reply:
    libraries, running, script = ctx.scripts.libraries, ctx.scripts.running, None
    if running is not None:
        duration_ms = int(running.seconds * 1000)
        script = {b"name": running.name, b"command": running.command, b"duration_ms": duration_ms}
    counts = {b"libraries_count": len(libraries.by_name), b"functions_count": len(libraries.functions)}
    return {b"running_script": script, b"engines": {b"LUA": counts}}


@_function(
    "FUNCTION|KILL",
    arity=2,
    flags="noscript allow_busy",
    fan_out=fanout.ONE_SUCCEEDS,
    routing="covers_all_shards",
    summary="Abort the running function and discard its writes",
    tips="request_policy:all_shards response_policy:one_succeeded",
)
def function_kill(db: Db, args: list[bytes], ctx: Context) -> Reply:
    ctx.scripts.kill(is_function=True)
    return OK
