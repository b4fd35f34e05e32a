"""EVAL and SCRIPT. The shard's script runner, `ctx.scripts`, caches the scripts and runs them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from respkv.commands.core import fanout
from respkv.commands.core.args import integer
from respkv.commands.core.context import Context
from respkv.commands.core.table import command, counted_keys, run_subcommand
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.reply import OK, Reply

_FLAGS: Final = "noscript stale skip_monitor no_mandatory_keys movablekeys"
_KEYS: Final = (counted_keys(2, "RW access update"),)
_READ_KEYS: Final = (counted_keys(2, "RO access"),)
_NOTES: Final = "The script determines how the keys are accessed"
_SYNTAX: Final = "numkeys:integer [key...] [arg...]"
_TIPS: Final = "request_policy:all_nodes response_policy:all_succeeded"

_script_call = partial(command, group="scripting", complexity="Varies by script")
# SCRIPT LOAD, FLUSH and KILL cover all shards: shard 0 coordinates scripts that use several, so any may run one.
_script = partial(command, flags="noscript", group="scripting", since="2.6.0")


def _run(db: Db, args: list[bytes], ctx: Context, name_of: Callable[[bytes], bytes], *, reads: bool) -> Reply:
    count = integer(args[2])
    if count > len(args) - 3:
        raise errors.generic("Number of keys can't be greater than number of args")
    if count < 0:
        raise errors.generic("Number of keys can't be negative")
    return ctx.scripts.run(db, name_of(args[1]), args[3 : 3 + count], args[3 + count :], reads=reads)


@_script_call(
    "EVAL",
    arity=-3,
    flags=_FLAGS,
    key_specs=(replace(_KEYS[0], notes=_NOTES),),
    since="2.6.0",
    summary="Run a script",
    syntax="script " + _SYNTAX,
)
def eval_(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _run(db, args, ctx, ctx.scripts.add, reads=False)


@_script_call(
    "EVALSHA",
    arity=-3,
    flags=_FLAGS,
    key_specs=_KEYS,
    since="2.6.0",
    summary="Run a cached script by its SHA-1",
    syntax="sha1 " + _SYNTAX,
)
def evalsha(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _run(db, args, ctx, ctx.scripts.find, reads=False)


@_script_call(
    "EVAL_RO",
    arity=-3,
    flags="readonly " + _FLAGS,
    key_specs=(replace(_READ_KEYS[0], notes=_NOTES),),
    since="7.0.0",
    summary="Run a read-only script",
    syntax="script " + _SYNTAX,
)
def eval_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _run(db, args, ctx, ctx.scripts.compile, reads=True)


@_script_call(
    "EVALSHA_RO",
    arity=-3,
    flags="readonly " + _FLAGS,
    key_specs=_READ_KEYS,
    since="7.0.0",
    summary="Run a cached read-only script by its SHA-1",
    syntax="sha1 " + _SYNTAX,
)
def evalsha_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _run(db, args, ctx, ctx.scripts.find, reads=True)


command(
    "SCRIPT",
    arity=-2,
    group="scripting",
    group_category=False,
    since="2.6.0",
    summary="Manage cached and running scripts",
    complexity="Varies by subcommand",
)(run_subcommand)


@_script(
    "SCRIPT|LOAD",
    arity=3,
    flags="noscript stale",
    fan_out=fanout.EVERYWHERE,
    routing="covers_all_shards",
    summary="Cache a script for EVALSHA",
    complexity="O(N) for N bytes",
    syntax="script",
    tips=_TIPS,
)
def script_load(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return ctx.scripts.load(args[2])


@_script(
    "SCRIPT|EXISTS",
    arity=-3,
    fan_out=fanout.IN_ALL,
    routing="changes_nothing",
    summary="Check which scripts are cached",
    complexity="O(N) for N scripts",
    syntax="sha1...",
    tips="request_policy:all_shards response_policy:agg_logical_and",
)
def script_exists(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return [int(ctx.scripts.is_loaded(sha)) for sha in args[2:]]


@_script(
    "SCRIPT|SHOW",
    arity=3,
    since="8.0.0",
    fan_out=fanout.ONE_SUCCEEDS,
    routing="changes_nothing",
    summary="Return the source of a cached script by its SHA-1",
    syntax="sha1",
)
def script_show(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return ctx.scripts.text(args[2])


@_script(
    "SCRIPT|FLUSH",
    arity=-2,
    fan_out=fanout.EVERYWHERE,
    routing="covers_all_shards",
    summary="Clear the script cache",
    complexity="O(N) for N scripts",
    syntax="[async: ASYNC | SYNC]@6.2.0",
    history=("6.2.0 Accepts `ASYNC` and `SYNC`",),
    tips=_TIPS,
)
def script_flush(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 3 or (len(args) == 3 and args[2].upper() not in (b"ASYNC", b"SYNC")):
        raise errors.generic("SCRIPT FLUSH only support SYNC|ASYNC option")
    ctx.scripts.forget()
    return OK


@_script(
    "SCRIPT|KILL",
    arity=2,
    flags="noscript allow_busy",
    fan_out=fanout.ONE_SUCCEEDS,
    routing="covers_all_shards",
    summary="Abort the running script and discard its writes",
    tips="request_policy:all_shards response_policy:one_succeeded",
)
def script_kill(db: Db, args: list[bytes], ctx: Context) -> Reply:
    ctx.scripts.kill(is_function=False)
    return OK
