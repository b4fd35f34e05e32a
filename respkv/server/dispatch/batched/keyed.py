"""The batched route's command table. It is derived from the command declarations, so a new command needs no code."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from respkv.commands.core.table import COMMANDS, Spec

_UNLIMITED: Final = 1 << 62


@dataclass(frozen=True, slots=True, eq=False)
class KeyedCommand:
    """A command that the batched route can handle, with the positions of its keys.

    Attributes:
        name: the name in upper case, as shards expect it.
        args_min, args_max: the valid numbers of arguments, including the name.
        key_step: the distance between keys, or 0 if the command has one key.
        key_index: the index of the first key. For a script, the argument before it is the key count and must be 1.
    """

    spec: Spec
    name: bytes
    args_min: int
    args_max: int
    key_step: int
    key_index: int = 1
    is_script: bool = False

    def has_one_key(self, count: int) -> bool:
        """Returns whether `count` arguments are valid and contain exactly one key, directly after the name."""
        has_more_keys = self.key_step and count > 1 + self.key_step
        return not self.is_script and self.args_min <= count <= self.args_max and not has_more_keys


def keyed_commands(renamed: Container[bytes], *, has_documents: bool) -> dict[bytes, KeyedCommand]:
    """Returns the batched route's commands by lower- and upper-case name.

    `renamed` holds the lower-case names that `rename-command` affects, which are left out. So are the JSON commands
    until the cluster version allows them (`has_documents`), which the general route then refuses.
    """
    scripts = {
        name: KeyedCommand(spec, name.upper(), 4, _UNLIMITED, 0, key_index=3, is_script=True)
        for name, spec in COMMANDS.items()
        if spec.routing.uses_scripts and spec.key_specs and spec.is_write and name.lower() not in renamed
    }
    return scripts | {
        name: KeyedCommand(
            spec=spec,
            name=name.upper(),
            args_min=abs(spec.arity),
            args_max=spec.arity if spec.arity > 0 else _UNLIMITED,
            key_step=0 if spec.last == 1 else spec.step,
        )
        for name, spec in COMMANDS.items()
        if spec.kind == "data" and spec.fn is not None and spec.first == 1 and spec.last in (1, -1)
        if "movablekeys" not in spec.flags and not spec.subcommands and not spec.routing.names_database
        if name.lower() not in renamed and (has_documents or not spec.needs_documents)
    }
