"""Helpers to declare container commands, which have subcommands (CLIENT, CONFIG ...), and their HELP."""

from __future__ import annotations

from respkv.commands.core.table import COMMANDS, command
from respkv.replies import errors
from respkv.replies.reply import Reply, Simple
from respkv.server.dispatch.call import Call


def container(name: str, *, group: str, group_category: bool = True, since: str, summary: str) -> None:
    """Declares a container command. Calling it without a known subcommand is an error.

    `group`, `since` and `summary` are shown by COMMAND DOCS. With `group_category`, the command also belongs to the ACL
    category of its group.
    """

    @command(
        name,
        kind="server",
        arity=-2,
        group=group,
        group_category=group_category,
        since=since,
        summary=summary,
        complexity="Depends on the subcommand",
    )
    def refused(call: Call) -> Reply:
        raise errors.unknown_subcommand(call.args[0], call.args[1])


def declare_help(
    name: str, since: str, *entries: tuple[str, str], categories: str = "", group_category: bool = True
) -> None:
    """Declares the HELP subcommand of the command `name`. `entries` are pairs of usage and description.

    `since` is the Redis version that introduced it, and `categories` names additional ACL categories. `group_category`
    is as for `container`.
    """

    @command(
        f"{name}|HELP",
        kind="server",
        arity=2,
        flags="loading stale",
        group=COMMANDS[name.encode()].group,
        group_category=group_category,
        categories=categories,
        since=since,
        summary="Show help for the subcommands",
    )
    def explain(call: Call) -> Reply:
        return help_reply(name, *entries)


def at_most(call: Call, count: int) -> None:
    """Raises a syntax error if the call has more than `count` arguments, counting the command and subcommand names."""
    if len(call.args) > count:
        raise errors.bad_subcommand_syntax(call.args[0], call.args[1])


def help_reply(name: str, *entries: tuple[str, str]) -> list[Simple]:
    """Formats a HELP reply. `entries` are pairs of a subcommand's usage and its description of one or more lines."""
    lines = [f"{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for usage, about in (*entries, ("HELP", "Show this text.")):
        lines += usage.splitlines()
        lines += ["    " + line for line in about.splitlines()]
    return [Simple(line.encode()) for line in lines]


# --- HELP for containers whose other subcommands are in `respkv.commands` ---

declare_help(
    "OBJECT",
    "6.2.0",
    ("ENCODING <key>", "Return the encoding that Redis would use for the value."),
    ("FREQ <key>", "Return the access frequency of the key, from 0 to 255 on a logarithmic scale."),
    ("IDLETIME <key>", "Return the idle time of the key in seconds."),
    ("REFCOUNT <key>", "Return the reference count that Redis would report."),
)
declare_help(
    "XGROUP",
    "5.0.0",
    ("CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD <n>]", "Create a group that starts after an ID."),
    ("CREATECONSUMER <key> <groupname> <consumer>", "Create a consumer."),
    ("DELCONSUMER <key> <groupname> <consumer>", "Remove a consumer."),
    ("DESTROY <key> <groupname>", "Remove a group."),
    ("SETID <key> <groupname> <id|$> [ENTRIESREAD <n>]", "Set the last delivered ID of a group."),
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
    ("EXISTS <sha1> [<sha1> ...]", "Check which scripts are in the script cache."),
    ("FLUSH [ASYNC|SYNC]", "Empty the script cache."),
    ("KILL", "Stop the running script."),
    ("LOAD <script>", "Load a script for EVALSHA."),
    ("SHOW <sha1>", "Return the source of a script."),
)
declare_help(
    "FUNCTION",
    "7.0.0",
    ("DELETE <library>", "Delete a library."),
    ("DUMP", "Serialize all libraries."),
    ("FLUSH [ASYNC|SYNC]", "Delete all libraries."),
    ("KILL", "Stop the running function."),
    ("LIST [LIBRARYNAME <pattern>] [WITHCODE]", "List the libraries and their functions."),
    ("LOAD [REPLACE] <code>", "Load a library."),
    ("RESTORE <string> [FLUSH|APPEND|REPLACE]", "Restore the libraries from a DUMP."),
    ("STATS", "Show the number of functions and the running function."),
)
