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
