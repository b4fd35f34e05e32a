"""Keeps large JSON documents parsed, so that indexing a small change does not parse the whole document again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from respkv.documents.codec import Json
from respkv.keyspace.collections.document_pages import Document
from respkv.replies import errors

LARGE_BYTES: Final = 64 << 10
MEMORY_BYTES_MAX: Final = 32 << 20  # the newest document is kept whatever its size


class ParsedDocuments:
    """The large documents with deltas that one index has read last. One that is written whole is never kept."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._pages: dict[bytes, tuple[int, Document]] = {}  # with the hash of each stored image; oldest first

    @contextmanager
    def content(self, page: Document, before_parsing: Callable[[int], None]) -> Iterator[Json]:
        """Parses a page that was just loaded, and that nobody else uses. Its value is valid within the block."""
        earlier_hash, earlier = self._take(page.key)
        if page.size_bytes < LARGE_BYTES or not page.stored_image:
            yield _within_memory(page.peek, before_parsing)
            return
        image_hash = hash(page.stored_image)
        _within_memory(page.parse, before_parsing, earlier if earlier_hash == image_hash else None)
        yield page.value
        self.discard(page.key)
        self._pages[page.key] = image_hash, page
        self.memory_bytes += page.memory_bytes
        while self.memory_bytes > MEMORY_BYTES_MAX and len(self._pages) > 1:
            self.discard(next(iter(self._pages)))

    def _take(self, key: bytes) -> tuple[int, Document | None]:
        found = self._pages.pop(key, None)
        if found is None:
            return 0, None
        self.memory_bytes -= found[1].memory_bytes
        return found

    def discard(self, key: bytes) -> None:
        self._take(key)


def _within_memory(parse: Callable[..., Json], *arguments: object) -> Json:
    try:
        return parse(*arguments)
    except MemoryError:  # unlike a bug, this must not fail the index for good
        raise errors.out_of_memory() from None
