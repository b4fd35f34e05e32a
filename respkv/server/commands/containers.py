"""Commands that have subcommands (CLIENT, CONFIG ...), and what their HELP answers."""

from __future__ import annotations

from respkv import errors
from respkv.commands.core.table import COMMANDS, command
from respkv.reply import Reply, Simple
from respkv.server.dispatch.call import Call


def container(name: str, *, group: str, group_category: bool = True, since: str, summary: str) -> None:
    """Declares a command that does nothing by itself: without a subcommand it is refused."""

    @command(
        name,
        kind="server",
        arity=-2,
        group=group,
        group_category=group_category,
        since=since,
        summary=summary,
        complexity="That of the subcommand",
    )
    def refused(call: Call) -> Reply:
        raise errors.unknown_subcommand(call.args[0], call.args[1])


def declare_help(
    name: str, since: str, *entries: tuple[str, str], categories: str = "", group_category: bool = True
) -> None:
    """Declares the subcommand HELP of the command `name`; `entries` as for `help_reply`."""

    @command(
        f"{name}|HELP",
        kind="server",
        arity=2,
        flags="loading stale",
        group=COMMANDS[name.encode()].group,
        group_category=group_category,
        categories=categories,
        since=since,
        summary="Explain the subcommands",
    )
    def explain(call: Call) -> Reply:
        return help_reply(name, *entries)


def at_most(call: Call, count: int) -> None:
    """Raises an error for a subcommand with more arguments, the names included."""
    if len(call.args) > count:
        raise errors.bad_subcommand_syntax(call.args[0], call.args[1])


def help_reply(name: str, *entries: tuple[str, str]) -> list[Simple]:
    """`entries` are pairs of a subcommand with its arguments and a text of one or more lines about it."""
    lines = [f"{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for usage, about in (*entries, ("HELP", "Show this text.")):
        lines += usage.splitlines()
        lines += ["    " + line for line in about.splitlines()]
    return [Simple(line.encode()) for line in lines]


# --- of commands whose other subcommands are in `respkv.commands` ---

declare_help(
    "OBJECT",
    "6.2.0",
    ("ENCODING <key>", "Tell how Redis would encode the value."),
    ("FREQ <key>", "Tell how often the key is used, from 0 to 255 on a logarithmic scale."),
    ("IDLETIME <key>", "Tell for how many seconds the key was not used."),
    ("REFCOUNT <key>", "Tell how often Redis would share the value."),
)
declare_help(
    "XGROUP",
    "5.0.0",
    ("CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD <n>]", "Make a group that begins behind an id."),
    ("CREATECONSUMER <key> <groupname> <consumer>", "Make a consumer."),
    ("DELCONSUMER <key> <groupname> <consumer>", "Remove a consumer."),
    ("DESTROY <key> <groupname>", "Remove a group."),
    ("SETID <key> <groupname> <id|$> [ENTRIESREAD <n>]", "Set the last id that a group was given."),
)
declare_help(
    "XINFO",
    "5.0.0",
    ("CONSUMERS <key> <groupname>", "List the consumers of a group."),
    ("GROUPS <key>", "List the groups of a stream."),
    ("STREAM <key> [FULL [COUNT <count>]]", "Describe a stream."),
)
declare_help(
    "SCRIPT",
    "5.0.0",
    ("DEBUG NO", "Do nothing: there is no debugger."),
    ("EXISTS <sha1> [<sha1> ...]", "Tell which scripts are known."),
    ("FLUSH [ASYNC|SYNC]", "Forget all scripts."),
    ("KILL", "End the script that is running."),
    ("LOAD <script>", "Keep a script for EVALSHA."),
    ("SHOW <sha1>", "Tell the text of a script."),
)
declare_help(
    "FUNCTION",
    "7.0.0",
    ("DELETE <library>", "Delete a library."),
    ("DUMP", "Answer all libraries as one string."),
    ("FLUSH [ASYNC|SYNC]", "Delete all libraries."),
    ("KILL", "End the function that is running."),
    ("LIST [LIBRARYNAME <pattern>] [WITHCODE]", "Tell which functions there are."),
    ("LOAD [REPLACE] <code>", "Keep a library."),
    ("RESTORE <string> [FLUSH|APPEND|REPLACE]", "Keep the libraries of a DUMP."),
    ("STATS", "Tell how many functions there are, and what is running."),
)
