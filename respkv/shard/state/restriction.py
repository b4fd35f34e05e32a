"""A rule that rejects commands while memory or disk space is short, or a script keeps the shard busy.

It applies to the commands of clients and, if space is short, to those that scripts call.
"""

from __future__ import annotations

from typing import NamedTuple

from respkv.commands.core.table import Growth
from respkv.replies.reply import RespError


class Restriction(NamedTuple):
    """Rejects with `error` every command whose `Growth`, a rank of how much space it can use, is `least` or higher."""

    error: RespError
    least: Growth
