"""Converts Redis's search indexes to declarations.

An RDB snapshot (`snapshot`) is the better source: it has the aliases and all options, belongs to the same moment as the
keys, and needs no permission. FT.INFO (`info`) serves if there is no snapshot, or if respkv cannot read its format.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from respkv.admin.transfer.declarations import ALIAS_ADD, CREATE, Converted, describe_refused
from respkv.replies.reply import RespError
from respkv.search.declaring import create_command, parse_create


@dataclass
class Conversion:
    """The declarations of the indexes that respkv can create, and a description and the reason for each other one."""

    declarations: list[Converted] = field(default_factory=list)
    omitted: list[str] = field(default_factory=list)
    refused: dict[bytes, str] = field(default_factory=dict)

    def add(self, name: bytes, arguments: Sequence[bytes], aliases: Sequence[bytes] = ()) -> None:
        """Adds the index that FT.CREATE declares with `arguments`, which follow its name."""
        try:
            # The canonical form lets an import recognize an index that the target already has.
            self.declarations.append(Converted(create_command(parse_create([CREATE, name, *arguments]))))
        except RespError as error:
            self.refuse(name, error.text.removeprefix("ERR "), aliases)
        else:
            self.declarations += [Converted((ALIAS_ADD, alias, name)) for alias in aliases]

    def refuse(self, name: bytes, reason: str, aliases: Sequence[bytes] = ()) -> None:
        self.refused[name] = reason
        self.omitted.append(describe_refused(name, reason, aliases))
