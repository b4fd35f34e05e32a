"""Generates docs/reference/cli.md from the declarations of the argument parser.

It does not use the rendered `--help`, which depends on the terminal and on the versions of Python and its libraries.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import fields

from cyclopts import App, Argument

from respkv.admin.probe import ANSWER_S
from respkv.admin.sentinels import SENTINEL_AUTH_VARIABLE
from respkv.admin.tls import VARIABLE_PREFIX, TlsOptions
from respkv.cli.change_commands import WAITS
from respkv.cli.commands import app
from respkv.cli.connection import DEFAULT_URL, TLS_HELP, URL_HELP
from respkv.cli.credentials import AUTH_VARIABLE, SOURCE_AUTH_VARIABLE
from respkv.cli.shell.prompt import HISTORY_VARIABLE
from respkv.config import options
from respkv.config.environment import CONFIG_VARIABLE
from respkv.reporting.suggestions import URL_VARIABLE
from tests.docs.text import codes, paragraph, table

_TLS_FLAGS = {f"--{name}": about for name, about in TLS_HELP.items()}
_CHANGE_FLAGS = {"--yes", "--no-wait"}


def subcommands(parent: App = app, prefix: str = "respkv") -> Iterator[tuple[str, App]]:
    """Yields each subcommand that can be run, with its full name, in alphabetical order."""
    for name in sorted(name for name in parent if not name.startswith("-")):
        if parent[name].default_command is not None:
            yield f"{prefix} {name}", parent[name]
        yield from subcommands(parent[name], f"{prefix} {name}")


def variables() -> dict[str, str]:
    """Returns the description of each environment variable of the tools."""
    found = {
        URL_VARIABLE: "Replaces `redis://127.0.0.1:6379` as the default of `--url`. It may be a [list](#url-lists).",
        AUTH_VARIABLE: "The password for `--url`, unless the URL has one.",
        HISTORY_VARIABLE: "Replaces `~/.respkv_history` as the history of `respkv shell`, which keeps no passwords.",
    }
    source = {SOURCE_AUTH_VARIABLE: "The password for `SOURCE` of `respkv import` and `respkv compare`."}
    source[SENTINEL_AUTH_VARIABLE] = "The password for Sentinels, if it differs from that of their master."
    for field in fields(TlsOptions):
        name = VARIABLE_PREFIX + field.name.upper()
        if field.name == "key_pass":
            found[name] = "The passphrase of the private key."
        else:
            found[name] = f"The default of `--{field.name}`."
        source[f"{VARIABLE_PREFIX}SOURCE_{field.name.upper()}"] = f"Replaces `{name}` for `SOURCE`."
    found |= source
    for name in [name for name in found if name.endswith(("_AUTH", "_PASS"))]:
        found[f"{name}_FILE"] = f"A file with the default of `{name}`."
    return found | {CONFIG_VARIABLE: "The node's configuration file, as with `respkv server --config`."}


def _inline(text: str) -> str:
    """Converts plain help text to Markdown: URLs, flags and variables become code, and `*` and `<` stay literal."""
    text = re.sub(r" \[default: (.*)\]$", r" Default: \1.", " ".join(text.split()))
    parts = text.split("`")
    for index in range(0, len(parts), 2):
        part = re.sub(r"\S*(://|[*<])\S*[^\s.,;]|(?<![\w-])--[a-z-]+|\bRESPKV\w+(=\w+)?", r"`\g<0>`", parts[index])
        parts[index] = re.sub(r"\bdocs/([\w/-]+\.md)(#[\w-]+)?", r"[\g<0>](../\1\2)", part)
    return "`".join(parts)


def _help(text: str) -> Iterator[str]:
    """Yields the paragraphs of a help text. Indented lines, which are examples or tables, keep their layout."""
    for indented, prose in re.findall(r"((?:^    .*\n+)+)|((?:^(?!    ).+\n)+)", text + "\n", re.MULTILINE):
        yield f"```text\n{textwrap.dedent(indented).rstrip()}\n```" if indented else paragraph(_inline(prose))


def _is_flag(argument: Argument) -> bool:
    return argument.name.startswith("-")


def _usage(name: str, arguments: list[Argument]) -> str:
    words = [name]
    for argument in arguments:
        if argument.field_info.kind is inspect.Parameter.VAR_POSITIONAL:
            words.append(f"{argument.name} ...")
        elif not _is_flag(argument):
            words.append(argument.name if argument.required else f"[{argument.name}]")
        elif argument.required:
            words.append(f"{argument.name} VALUE")
    if any(_is_flag(argument) and not argument.required for argument in arguments):
        words.append("[OPTIONS]")
    return " ".join(words)


def _row(argument: Argument) -> tuple[str, str]:
    value = " VALUE" if _is_flag(argument) and not (argument.is_flag() or argument.hint == bool | None) else ""
    about = _inline(argument.parameter.help or "")
    default = argument.field_info.default
    if type(default) in (str, int, float) and argument.parameter.show_default is not False:
        about += f" Default: `{default}`."
    return codes(name + value for name in argument.names), about


def _arguments(command: App) -> list[Argument]:
    declared = command.assemble_argument_collection(default_parameter=app.default_parameter)
    return [argument for argument in declared if argument.show]


def _subcommand(name: str, command: App) -> Iterator[str]:
    arguments = _arguments(command)
    names = {argument.name for argument in arguments}
    # Flags that are described elsewhere: the common ones on this page, and a node's options on their own page.
    shared = set(_TLS_FLAGS)
    links = ["[TLS](#tls-flags)"]
    if name == "respkv server":
        shared |= {"--cluster-nodes", *(option.flag for option in options().values())}
    if any(argument.parameter.help == URL_HELP for argument in arguments):
        shared.add("--url")
        links.insert(0, "[`--url`](#url-lists)")
    if names >= _CHANGE_FLAGS:
        shared |= _CHANGE_FLAGS
        links.insert(0, "[`--yes`, `--no-wait`](#cluster-changes)")
    yield f"## {name}"
    yield f"```text\n{_usage(name, arguments)}\n```"
    yield from _help(command.help.replace(WAITS, "\nIt is a [cluster change](#cluster-changes).\n"))
    if rows := [_row(argument) for argument in arguments if argument.name not in shared]:
        yield table(("Argument", "Description"), rows)
    if name == "respkv server":
        yield "[Options](options.md) lists its other flags."
    if names >= _TLS_FLAGS.keys():
        yield f"Common flags: {', '.join(links)}" + (", for `--join`." if "--join" in names else ".")


def section() -> Iterator[str]:
    """Yields the blocks of the page's generated section."""
    commands = dict(subcommands())
    summaries = {name: re.split(r"(?<=\.)\s", command.help)[0] for name, command in commands.items()}
    rows = [(f"[`{name}`](#{name.replace(' ', '-')})", _inline(summary)) for name, summary in summaries.items()]
    yield table(("Command", "Purpose"), rows)
    yield "## Environment variables"
    yield paragraph(
        "Other users of a machine can read a process's arguments, so pass passwords in variables. Each option of a node"
        " has [a variable](options.md#sources-and-precedence) too."
    )
    yield table(("Variable", "Meaning"), ((f"`{name}`", about) for name, about in variables().items()))
    yield "## URL lists"
    yield paragraph(
        f"`--url` names any node of the cluster, as `redis[s]://[user@]host:port`. The default is `{DEFAULT_URL}`."
    )
    yield paragraph(
        "`--url` and `SOURCE` may list several nodes of one cluster, as in `rediss://admin@10.0.0.1:6379,10.0.0.2:6379`."
        " The hosts share the URL's scheme, login, database and query. If their logins or queries differ, list complete"
        " URLs, each with its scheme. Either all nodes use TLS, or none."
    )
    yield paragraph(
        f"A tool tries the nodes in order, and skips one that is unreachable or silent for {ANSWER_S:g} s. A node that"
        " is not ready, for example because it is cut off from the majority, is used only if no other is. A wrong"
        " password skips no node. Standard error names the selected node if it is not the first. The archiver"
        " and the archive follower omit that message, and also reconnect through the other nodes. If no node answers,"
        " the archiver keeps trying, and the other tools exit with 1. `respkv health` and"
        " `respkv config` concern one node, so they refuse a list. Of Redis servers or Sentinels, some tools"
        " [use the master](transfer.md#sentinels-and-replicas)."
    )
    yield paragraph(
        "`respkv shell` selects the database in a URL such as `redis://host:6379/2`. In `SOURCE`, it limits an import"
        " or a comparison to that database. The target of an import, a comparison or a restore may name only the"
        " database that is being read. Other tools refuse `/2`, and warn about `?db=2`."
    )
    yield "## TLS flags"
    yield "These flags apply to a `rediss://` address. See [TLS for the tools](../security.md#tls-for-the-tools)."
    yield table(("Flag", "Description"), ((f"`{flag} VALUE`", _inline(about)) for flag, about in _TLS_FLAGS.items()))
    yield "## Cluster changes"
    yield from _help(WAITS)
    change = _arguments(commands["respkv node remove"])
    yield table(("Flag", "Description"), (_row(argument) for argument in change if argument.name in _CHANGE_FLAGS))
    for name, command in commands.items():
        yield from _subcommand(name, command)
