"""`rename-command`: renames or disables commands.

Clients and scripts can call a renamed command only by its new name. Everything else, including ACL rules and the
replies of COMMAND, uses the original name. A script uses the names configured on the node that executes it: its shard's
leader.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Final

from respkv.commands.core.table import COMMANDS, Spec, all_specs, find
from respkv.config import ConfigError
from respkv.config.typed import unquote
from respkv.replies import errors

Renamed = Mapping[bytes, bytes]
"""Maps a lower-case name, as a client sends it, to the original command name, or to b"" if that name is disabled."""

PLAIN = (b"get", b"set")
_OPTION: Final = "rename-command"
_QUOTE: Final = re.compile("[\"'`\u00ab\u00b4\u00bb\u2018-\u201f\u2039\u203a]")


class RenamedCommands(dict[bytes, bytes]):
    """Maps lower-case names to original command names, or to an empty name if the command is disabled.

    It holds the result of `rename-command`, plus the commands that other options disable.
    """


def renamed(lines: Iterable[str]) -> dict[bytes, bytes]:
    """Parses lines of the form `<command> <new name>`; the new name `""` disables the command. Raises ConfigError."""
    removed: dict[bytes, bytes] = {}
    aliases: dict[bytes, bytes] = {}
    for number, line in enumerate(lines, 1):  # errors omit the new name, which serves as a secret
        words = [unquote(word) for word in line.split()]
        if len(words) != 2 or _QUOTE.search("".join(words)):
            raise ConfigError(_OPTION, f'entry {number} must be a command and its new name (or "")')
        old, new = (word.encode("utf-8", "surrogateescape").lower() for word in words)
        if old not in COMMANDS:
            raise ConfigError(_OPTION, f"no such command: {words[0]}")
        removed[old] = b""
        if new:
            if new in aliases or (new in COMMANDS and new != old):
                raise ConfigError(_OPTION, f"the target command name already exists for {words[0]}")
            aliases[new] = old.upper()
        else:
            aliases = {alias: name for alias, name in aliases.items() if name != old.upper()}
    return removed | aliases


def without(group: str) -> dict[bytes, bytes]:
    """Returns a renaming that disables every command of a Redis command group, such as `scripting`."""
    return {name: b"" for name, spec in COMMANDS.items() if spec.group == group and name.islower()}


def original(names: Renamed, args: list[bytes]) -> list[bytes]:
    """Returns `args` with the original command name. Raises RespError if the name is disabled or was renamed."""
    name = names.get(args[0].lower())
    if name is None:
        return args
    if not name:
        raise errors.unknown_command(args)
    return [name, *args[1:]]


def named(names: Renamed, name: bytes) -> Spec | None:
    """Returns the command or `container|subcommand` that clients call `name`, or None."""
    first, bar, child = name.partition(b"|")
    return find(names.get(first.lower(), first) + bar + child)


def callable_specs(names: Renamed) -> Sequence[Spec]:
    """Returns the command table entries of all commands that are not disabled."""
    disabled = names.keys() - {name.lower() for name in names.values()}
    return _specs_without(frozenset(disabled))


@cache  # a node has one renaming
def _specs_without(disabled: frozenset[bytes]) -> Sequence[Spec]:
    return [spec for spec in all_specs() if spec.name.encode() not in disabled]
