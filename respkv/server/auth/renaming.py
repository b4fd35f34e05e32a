"""`rename-command`: commands under another name, or under none at all.

Clients and scripts can call such a command only by its new name. Everything else, including ACL rules and the replies
of COMMAND, uses the original name. A script uses the names configured on the node that executes it: its shard's leader.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from respkv import errors
from respkv.commands.core.table import COMMANDS, Spec, all_specs, find
from respkv.config import ConfigError
from respkv.config.typed import bare

Renamed = Mapping[bytes, bytes]
"""What a lower-case name stands for; nothing (an empty name) for one that no command has any more."""

PLAIN = (b"get", b"set")
_OPTION: Final = "rename-command"
_QUOTE: Final = re.compile("[\"'`\u00ab\u00b4\u00bb\u2018-\u201f\u2039\u203a]")


def renamed(lines: Iterable[str]) -> dict[bytes, bytes]:
    """From lines `<command> <new name>`; the new name `""` disables the command. Raises ConfigError."""
    gone: dict[bytes, bytes] = {}
    found: dict[bytes, bytes] = {}
    for line in lines:
        words = [bare(word) for word in line.split()]
        if len(words) != 2 or _QUOTE.search("".join(words)):
            raise ConfigError(_OPTION, f'must be a command and its new name (or ""), not {line!r}')
        old, new = (word.encode("utf-8", "surrogateescape").lower() for word in words)
        if old not in COMMANDS:
            raise ConfigError(_OPTION, f"no such command: {words[0]}")
        gone[old] = b""
        if new:
            if new in found or (new in COMMANDS and new != old):
                raise ConfigError(_OPTION, f"the target command name already exists: {words[1]}")
            found[new] = old.upper()
    return gone | found


def without(group: str) -> dict[bytes, bytes]:
    """The same for a group of which there is to be nothing."""
    return {name: b"" for name, spec in COMMANDS.items() if spec.group == group and name.islower()}


def original(names: Renamed, args: list[bytes]) -> list[bytes]:
    """The command under its original name. Raises RespError (unknown command) for a name that is none any more."""
    name = names.get(args[0].lower())
    if name is None:
        return args
    if not name:
        raise errors.unknown_command(args)
    return [name, *args[1:]]


def named(names: Renamed, name: bytes) -> Spec | None:
    """The command or `container|subcommand` that clients call `name`."""
    first, bar, child = name.partition(b"|")
    return find(names.get(first.lower(), first) + bar + child)


def callable_specs(names: Renamed) -> list[Spec]:
    """As `all_specs`, without those that have no name any more."""
    called = set(names.values())
    return [spec for spec in all_specs() if spec.name.encode() not in names or spec.name.upper().encode() in called]
