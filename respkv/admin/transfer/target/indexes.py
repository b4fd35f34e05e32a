"""Reads the search indexes of a running server, and replays changes to them on a target."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import hiredis

from respkv.admin.client import Address
from respkv.admin.transfer.declarations import ALIAS_ADD, CREATE, Command, not_imported
from respkv.admin.transfer.foreign import Conversion
from respkv.admin.transfer.foreign import info as foreign_info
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

Its change was either made before, since every master of a cluster replicates it, or concerns an index that
was not copied.
"""
_WITHOUT_SEARCH: Final = (KnownError.UNKNOWN_COMMAND, KnownError.NEEDS_DOCUMENTS)  # such a server can have no index


def declarations_at(node: Address, warn: Callable[[str], None] = lambda _text: None) -> list[Command]:
    """The declarations of a running server. `warn` reports the indexes whose declarations cannot be read."""
    indexes: list[Command] = []
    aliases: list[Command] = []
    foreign = Conversion()
    with ReadingPipeline(node) as server:
        names = server.ask([("FT._LIST",)])[0]
        if not isinstance(names, list):
            if KnownError.of(names) not in _WITHOUT_SEARCH:
                warn(f"search indexes are not copied, if the source has any: {printable(names)}")
            return []
        for name in names:
            reply = server.ask([("FT.INFO", name)])[0]
            if not isinstance(reply, list):
                warn(not_imported(name, str(reply)))
            elif b"create_command" in (info := foreign_info.pairs(reply)):
                indexes.append(tuple(info[b"create_command"]))
                aliases += [(ALIAS_ADD, alias, name) for alias in info[b"aliases"]]
            else:
                foreign_info.convert(name, info, foreign)
    for text in foreign.warnings + ([foreign_info.NOT_REVEALED] if foreign.declarations else []):
        warn(text)
    return [*indexes, *foreign.declarations, *aliases]


def changes_indexes(command: Sequence[bytes]) -> bool:
    """Whether a replicated command is a search command without keys. Suggestions are keys of a module type."""
    return command[0].startswith(b"FT.") and not command[0].startswith(b"FT.SUG")


def replay_index_change(target: Target[T | None], command: Sequence[bytes], warn: Callable[[str], None]) -> None:
    """Executes a replicated search command. Its failure loses no data, so the import continues with a warning."""
    reply = target.repeating(lambda: target.call(0, command, None))
    if not isinstance(reply, hiredis.ReplyError) or KnownError.of(reply) in WITHOUT_EFFECT:
        return
    if command[0] == CREATE:
        warn(not_imported(command[1], str(reply)))
    else:
        warn(f"skipping `{printable(b' '.join(command[:2])[:100])}`, which the target rejects: {printable(reply)}")
