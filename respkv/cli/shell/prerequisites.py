"""Decides whether a reply means that a prerequisite has not taken effect."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from respkv.cli.shell.replies import ARRAY, ERROR, Reply
from respkv.replies.errors import KnownError

_NAMES: Final = ("select", "swapdb", "multi", "discard", "watch", "unwatch", "auth", "hello", "reset")


def is_prerequisite(words: Sequence[bytes]) -> bool:
    return _name(words) in _NAMES


def has_failed(words: Sequence[bytes], reply: Reply, queued: Sequence[Sequence[bytes]] | None) -> bool:
    """`queued` has the commands of the transaction that was open when `words` was sent.

    An unknown command counts, because it may be a misspelled prerequisite.
    """
    name = _name(words)
    if name == "exec" and queued is not None:
        if reply.kind != ARRAY:  # the transaction was aborted, or its outcome is unknown
            return any(map(is_prerequisite, queued))
        return any(has_failed(*each, None) for each in zip(queued, reply.items, strict=False))
    if reply.kind != ERROR:
        return False
    return name in _NAMES or KnownError.of(reply.text.decode(errors="replace")) is KnownError.UNKNOWN_COMMAND


def _name(words: Sequence[bytes]) -> str:
    return words[0][:100].lower().decode(errors="replace")
