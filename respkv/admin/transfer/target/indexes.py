"""Reads the search indexes of a running server, and replays changes to them on a target."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import hiredis

from respkv.admin.client import Address
from respkv.admin.transfer.declarations import ALIAS_ADD, FOREIGN_INDEXES, Command
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.target.connection import Target
from respkv.errors import KnownError
from respkv.printable import printable

T = TypeVar("T")

WITHOUT_EFFECT: Final = (
    KnownError.INDEX_EXISTS, KnownError.ALIAS_EXISTS, KnownError.DUPLICATE_FIELD, KnownError.NO_SUCH_INDEX,
    KnownError.NO_SUCH_ALIAS,
)  # fmt: skip
"""The errors of a replicated search command that need no report.

Its change was either made before, since every master of a cluster replicates it, or concerns a foreign index.
"""
_WITHOUT_SEARCH: Final = (KnownError.UNKNOWN_COMMAND, KnownError.NEEDS_DOCUMENTS)  # such a server can have no index


def declarations_at(node: Address, warn: Callable[[str], None] = lambda _text: None) -> list[Command]:
    """The declarations of a running server. `warn` reports the indexes whose declarations cannot be read."""
    indexes: list[Command] = []
    aliases: list[Command] = []
    has_foreign = False
    with ReadingPipeline(node) as server:
        names = server.ask([("FT._LIST",)])[0]
        if not isinstance(names, list):
            if KnownError.of(names) not in _WITHOUT_SEARCH:
                warn(f"search indexes are not copied, if the source has any: {printable(names)}")
            return []
        for name in names:
            reply = server.ask([("FT.INFO", name)])[0]
            if not isinstance(reply, list):
                warn(f"the search index '{printable(name)}' is not copied: {printable(reply)}")
            elif b"create_command" in (info := dict(zip(reply[::2], reply[1::2], strict=False))):
                indexes.append(tuple(info[b"create_command"]))
                aliases += [(ALIAS_ADD, alias, name) for alias in info[b"aliases"]]
            else:
                has_foreign = True
    if has_foreign:
        warn(FOREIGN_INDEXES)
    return indexes + aliases


def changes_indexes(command: Sequence[bytes]) -> bool:
    """Whether a replicated command is a search command without keys. Suggestions are keys of a module type."""
    return command[0].startswith(b"FT.") and not command[0].startswith(b"FT.SUG")


def replay_index_change(target: Target[T | None], command: Sequence[bytes], warn: Callable[[str], None]) -> None:
    """Executes a replicated search command. Its failure loses no data, so the import continues with a warning."""
    reply = target.repeating(lambda: target.call(0, command, None))
    if isinstance(reply, hiredis.ReplyError) and KnownError.of(reply) not in WITHOUT_EFFECT:
        warn(f"skipping `{printable(b' '.join(command[:2])[:100])}`, which the target rejects: {printable(reply)}")
