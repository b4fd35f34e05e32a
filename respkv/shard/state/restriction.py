"""A decision of admission control, which scripts enforce as well as the command pipeline."""

from __future__ import annotations

from typing import NamedTuple

from respkv.commands.core.table import Growth
from respkv.reply import RespError


class Restriction(NamedTuple):
    """Rejects with `error` every command whose growth is `least` or more."""

    error: RespError
    least: Growth
