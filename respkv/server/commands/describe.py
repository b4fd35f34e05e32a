"""COMMAND: exposes the command table to clients.

As in Redis, a command renamed by `rename-command` is looked up by its new name and reported under its original name.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

from respkv.commands.access import keys_and_access
from respkv.commands.core import describe
from respkv.commands.core.glob import matcher
from respkv.commands.core.table import Spec, command, spec_keys
from respkv.constants.tunables import Tunables
from respkv.replies import errors
from respkv.replies.reply import Encoded, Reply
from respkv.replies.reply_limit import check_size, size_of
from respkv.resp.encoder import encode
from respkv.server.auth.renaming import RenamedCommands, callable_specs, named
from respkv.server.commands.containers import declare_help
from respkv.server.commands.modules import GROUP_BY_MODULE
from respkv.server.dispatch.call import Call

_ORDER = "nondeterministic_output_order"

_introspection = partial(
    command, kind="server", flags="loading stale", group="server", categories="connection", since="2.8.13"
)


@cache  # bounded by the table's size; cluster clients and redis-cli request the whole table when they connect
def _encoded(description: Callable[[Spec], Reply], spec: Spec, protocol: int) -> Encoded:
    return Encoded(encode(description(spec), protocol))


def _described(call: Call, description: Callable[[Spec], Reply], spec: Spec) -> Reply:
    if call.in_transaction:  # a script cannot convert an encoded reply
        return description(spec)
    return _encoded(description, spec, call.session.protocol)


@cache
def _with_children(spec: Spec) -> list[Spec]:
    return [spec, *describe.children(spec)]


@_introspection("COMMAND", arity=-1, summary="Describe all commands", complexity="O(N) for N commands", tips=_ORDER)
def command_(call: Call, renamed: RenamedCommands) -> Reply:
    return [_described(call, describe.info, spec) for spec in callable_specs(renamed)]


@_introspection("COMMAND|COUNT", arity=2, summary="Count the commands")
def command_count(call: Call, renamed: RenamedCommands) -> Reply:
    return len(callable_specs(renamed))


@_introspection(
    "COMMAND|INFO",
    arity=-2,
    complexity="O(N) for N commands",
    tips=_ORDER,
    summary="Describe the given commands, or all",
    syntax="[command-name...]",
    history=("7.0.0 Describes all commands when none is named",),
)
def command_info(call: Call, renamed: RenamedCommands, tunables: Tunables) -> Reply:
    names = call.args[2:]
    if not names:
        return command_(call, renamed)
    specs = {name: named(renamed, name) for name in set(names)}
    infos = {spec: None if spec is None else _described(call, describe.info, spec) for spec in set(specs.values())}
    sizes = {spec: size_of(info) for spec, info in infos.items()}
    check_size(sum(sizes[specs[name]] for name in names), tunables)
    return [infos[specs[name]] for name in names]


@_introspection(
    "COMMAND|DOCS",
    arity=-2,
    since="7.0.0",
    summary="Return the documentation of commands",
    complexity="O(N) for N commands",
    tips=_ORDER,
    syntax="[command-name...]",
)
def command_docs(call: Call, renamed: RenamedCommands) -> Reply:
    names = call.args[2:]
    specs = [named(renamed, name) for name in names] if names else callable_specs(renamed)
    return {spec.name.encode(): _described(call, describe.docs, spec) for spec in filter(None, dict.fromkeys(specs))}


@_introspection(
    "COMMAND|LIST",
    arity=-2,
    since="7.0.0",
    summary="List the names of commands",
    complexity="O(N) for N commands",
    tips=_ORDER,
    syntax="[FILTERBY (filterby: MODULE module-name | ACLCAT category | PATTERN pattern)]",
)
def command_list(call: Call, renamed: RenamedCommands) -> Reply:
    args = call.args
    every = [each for spec in callable_specs(renamed) for each in _with_children(spec)]
    if len(args) == 2:
        return [spec.name.encode() for spec in every]
    if len(args) != 5 or args[2].upper() != b"FILTERBY":
        raise errors.syntax()
    predicate = _filter(args[3].upper(), args[4])
    return [spec.name.encode() for spec in every if predicate(spec)]


def _filter(kind: bytes, value: bytes) -> Callable[[Spec], object]:
    if kind == b"MODULE":
        group = GROUP_BY_MODULE.get(value.lower())
        return lambda spec: spec.group == group
    if kind == b"ACLCAT":
        category = value.decode(errors="replace").lower()
        return lambda spec: category in spec.categories
    if kind == b"PATTERN":
        matches = matcher(value, ignore_case=True)
        return lambda spec: matches(spec.name.encode())
    raise errors.syntax()


def _parse(renamed: RenamedCommands, args: list[bytes]) -> Spec:
    """Returns the command table entry for the command `args`.

    Raises RespError if the command is unknown, has no keys or has the wrong arity.
    """
    spec = named(renamed, args[0]) if b"|" not in args[0] else None
    if spec is not None and spec.subcommands and len(args) > 1:
        spec = spec.subcommands.get(args[1].lower())
    if spec is None:
        raise errors.generic("Invalid command specified")
    if spec.keys_of is None and all("not_key" in key_spec.access for key_spec in spec.key_specs):
        raise errors.generic("The command has no key arguments")
    if not spec.arity_ok(len(args)):
        raise errors.generic("Invalid number of arguments specified for command")
    return spec


def _no_keys(spec: Spec) -> Reply:
    """Returns the reply when no keys were found in the arguments: an error, unless the command's keys are optional."""
    return [] if "no_mandatory_keys" in spec.flags else errors.generic("Invalid arguments specified for command")


@_introspection(
    "COMMAND|GETKEYS", arity=-4, summary="Extract the keys from a command", complexity="O(N) for N arguments"
)
def command_getkeys(call: Call, renamed: RenamedCommands) -> Reply:
    args = call.args[2:]
    spec = _parse(renamed, args)
    return list(spec_keys(spec, args)) or _no_keys(spec)


@_introspection(
    "COMMAND|GETKEYSANDFLAGS",
    arity=-4,
    since="7.0.0",
    summary="Extract the keys and their access flags from a command",
    complexity="O(N) for N arguments",
)
def command_getkeysandflags(call: Call, renamed: RenamedCommands) -> Reply:
    args = call.args[2:]
    spec = _parse(renamed, args)
    return [[args[at], describe.words(access)] for at, access in keys_and_access(spec, args)] or _no_keys(spec)


declare_help(
    "COMMAND",
    "5.0.0",
    ("(no subcommand)", "Describe all commands."),
    ("COUNT", "Count the commands."),
    ("LIST", "List the names of the commands."),
    ("INFO [<command-name> ...]", "Describe these commands, or all."),
    ("DOCS [<command-name> ...]", "Return the documentation of these commands, or of all."),
    ("GETKEYS <full-command>", "Extract the keys from a command."),
    ("GETKEYSANDFLAGS <full-command>", "Extract the keys and their access flags from a command."),
    categories="connection",
)
