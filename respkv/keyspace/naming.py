"""Describes stored keys in the terms of an operator, who knows only clients' keys."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from respkv.keyspace.system import (
    PAGES_BUCKET,
    RESERVED,
    alias_key,
    client_key,
    index_key,
    library_key,
    name_of,
    page_key,
    parse_page_key,
    script_key,
    timed_key,
)
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged
from respkv.text.printable import printable

_NAME_BYTES_MAX: Final = 200
_REMOVABLE: Final = {
    library_key(b""): ("function library", "FUNCTION DELETE"),
    script_key(b""): ("cached script", "SCRIPT FLUSH"),
    index_key(b""): ("search index", "FT.DROPINDEX"),
    alias_key(b""): ("index alias", "FT.ALIASDEL"),
}


def describe_key(engine: Reader, key: bytes) -> str:
    """Returns the name and database of the stored key `key` or, for a page or a timer, of its collection.

    DEL cannot remove an internal record, so its description includes the remedy for losing it.
    """
    for prefix, (noun, command) in _REMOVABLE.items():
        if key.startswith(prefix):
            return f"the {noun} {_quoted(key.removeprefix(prefix))} [{command} deletes it]"
    if engine.bucket_of(key) == PAGES_BUCKET:
        with suppress(Damaged):
            name_page = engine.get(page_key(parse_page_key(key)[0], 0))
            key = key if name_page is None else name_page.value
    database, name = client_key(timed_key(key) or key)
    if database < 0:
        shown = _quoted(name_of(name.removeprefix(RESERVED)))
        return f"the internal record {shown} [it cannot be deleted; restore a backup into a new cluster]"
    return f"{_quoted(name)} in database {database}"


def _quoted(name: bytes) -> str:
    return f'"{printable(name[:_NAME_BYTES_MAX])}{"..." if len(name) > _NAME_BYTES_MAX else ""}"'
