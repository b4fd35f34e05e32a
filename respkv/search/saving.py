"""The saved form of an index, and the rule that makes it safe to load.

A document's *content hash* covers everything from which its part of the index was derived. A saved index includes these
hashes, and is trusted no further: the build that follows its load reads every document, and analyzes those whose hash
differs. It therefore does not matter what has happened to the keys since the save, or whether they are older than it.
"""

from __future__ import annotations

import sys
import unicodedata
from array import array
from collections.abc import Iterator
from importlib import metadata
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, Final

import msgspec
from pyroaring import BitMap
from xxhash import xxh3_64_intdigest, xxh3_128_digest

from respkv.constants.version import __version__
from respkv.keyspace.collections.document_pages import Document
from respkv.keyspace.suspension import Check
from respkv.search.index import Index

UNKNOWN: Final = 0
"""The content hash that matches no content."""

_INDEX: Final = b"i"  # the first byte of each part
_HASHES: Final = b"h"
_SEPARATOR: Final = b"-"
_PART_HASHES: Final = 16_384
_LIBRARIES: Final = ("msgspec", "numpy", "pyroaring", "PyStemmer", "regex", "snowballstemmer", "usearch")

_encode: Final = msgspec.msgpack.Encoder().encode


def _code_version() -> bytes:
    """Hashes all code that can affect an index, so that nobody has to remember to raise a version number."""
    root = Path(__file__).parents[1]
    sources = [path.read_bytes() for name in ("documents", "search") for path in sorted((root / name).rglob("*.py"))]
    libraries = [[each.version for each in metadata.distributions(name=name)] for name in _LIBRARIES]
    return xxh3_128_digest(_encode([__version__, unicodedata.unidata_version, sys.byteorder, libraries, sources]))


CODE_VERSION: Final = _code_version()  # on import, because an upgrade replaces the files while the old code still runs


def content_hash(content: Any, *, is_json: bool) -> int:
    """Returns the content hash of a JSON document, or of the indexed fields of a hash."""
    if not is_json:
        return xxh3_64_intdigest(_encode(sorted(content.items())))
    return _hash_document(content) if isinstance(content, Document) else UNKNOWN  # an uncommitted one has no text


def _hash_document(page: Document) -> int:
    if page.stored_image:
        return xxh3_64_intdigest(page.history or b"", seed=xxh3_64_intdigest(page.stored_image))
    return xxh3_64_intdigest(page.text) if page.text else UNKNOWN


class ContentHashes:
    """The content hashes of the documents in one index.

    Attributes:
        changed: the numbers that were put or removed since the last export began.
        unconfirmed: the numbers of the loaded documents that have not been compared with their keys yet.
    """

    def __init__(self) -> None:
        self.changed = BitMap()
        self.unconfirmed = BitMap()
        self._by_number = array("Q")

    def __len__(self) -> int:
        return len(self._by_number)

    def confirm(self, number: int, found: int) -> bool:
        """Returns whether the document `number` was indexed from content with the hash `found`."""
        if found == UNKNOWN or found != self._by_number[number]:
            return False
        self.unconfirmed.discard(number)
        return True

    def set(self, number: int, found: int) -> None:
        """Records that the document `number` has been put or, with `UNKNOWN`, removed."""
        while len(self._by_number) <= number:
            self._by_number.append(UNKNOWN)
        self._by_number[number] = found
        self.changed.add(number)
        self.unconfirmed.discard(number)

    def forget(self) -> None:
        """Makes every document differ from its key, so that a write or the build after a load analyzes it again."""
        self._by_number = array("Q", [UNKNOWN]) * len(self)

    def take(self, count: int) -> BitMap:
        """Removes up to `count` numbers from `unconfirmed`, and returns them."""
        numbers = BitMap(islice(self.unconfirmed, count))
        self.unconfirmed -= numbers
        return numbers

    def export(self, index: Index, check: Check) -> Iterator[bytes]:
        """Yields the parts of the saved form, none of them empty. `index` may change meanwhile."""
        self.changed = BitMap()
        for part in index.export(check):
            yield _INDEX + part
        yield _SEPARATOR
        for start in range(0, len(self), _PART_HASHES):
            hashes = self._by_number[start : start + _PART_HASHES]
            for number in self.changed & BitMap(range(start, start + _PART_HASHES)):
                hashes[number - start] = UNKNOWN  # the parts above may hold a mixture of its versions
            yield _HASHES + hashes.tobytes()

    def restore(self, index: Index, parts: Iterator[bytes], check: Check) -> None:
        """Fills the empty `index`, and this new object, from the `parts` of an export. Raises ValueError."""
        index.restore((part[1:] for part in takewhile(_SEPARATOR.__ne__, parts)), check)
        for part in parts:
            if not part.startswith(_HASHES):
                raise ValueError("a part of the index is left over")
            self._by_number.frombytes(part[1:])
        if index.numbers and index.numbers.max() >= len(self):
            raise ValueError("a document has no content hash")
        self.unconfirmed = BitMap(index.numbers)
