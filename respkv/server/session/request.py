"""A client's command after its name has been resolved."""

from __future__ import annotations

import msgspec

from respkv.commands.core.table import Spec


class Request(msgspec.Struct, eq=False):
    """A known command with a valid number of arguments.

    Attributes:
        spec: the command or subcommand. Code compares this, not `args[0]`, which clients spell in any case.
        args: the arguments, with the command's original name first even if `rename-command` has changed it.
    """

    spec: Spec
    args: list[bytes]

    @property
    def is_keyless_fan_out(self) -> bool:
        """Whether the command has no keys and applies to several shards, as DBSIZE and SCRIPT LOAD do."""
        return self.spec.fan_out is not None and not self.spec.key_specs
