"""Parses the shebang line of a script or library, such as `#!lua name=mylib flags=no-writes,allow-oom`."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from respkv.replies.reply import RespError

NO_WRITES: Final = b"no-writes"
ALLOW_OOM: Final = b"allow-oom"
NO_CLUSTER: Final = b"no-cluster"
ALLOW_CROSS_SLOT: Final = b"allow-cross-slot-keys"
FLAGS: Final = (NO_WRITES, ALLOW_OOM, b"allow-stale", NO_CLUSTER, ALLOW_CROSS_SLOT)
"""The script flags, in the order in which Redis lists them."""


_NAME: Final = re.compile(rb"[A-Za-z0-9_]+")


def require_name(name: bytes) -> None:
    """Raises RespError unless `name` is a valid library or function name."""
    if not _NAME.fullmatch(name):
        raise RespError(
            "ERR Library names can only contain letters, numbers, or underscores(_) "
            "and must be at least one character long"
        )


class Header(NamedTuple):
    """A parsed shebang line.

    Attributes:
        engine: the first word, such as `#!lua`.
        options: the other words, such as `name=mylib`.
        code: the rest of the script. It starts with the shebang line's newline, which preserves line numbers.
    """

    engine: bytes
    options: list[bytes]
    code: bytes


def split_header(body: bytes) -> Header | None:
    """Parses the shebang line of the script `body`, or returns None if it has none.

    If no newline ends that line, all fields of the result are empty.
    """
    if not body.startswith(b"#!"):
        return None
    end = body.find(b"\n")
    if end < 0:
        return Header(b"", [], b"")
    engine, *options = body[:end].replace(b'"', b"").split() or [b""]
    return Header(engine, options, body[end:])
