"""The parts of an export: a header, the graphs, the rows of the documents that are in none of them, and an end marker.

Each part is one MessagePack message. Arrays are in the byte order that the header names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

import msgspec

from respkv.search.arrays import np
from respkv.search.schema import VectorField

PART_BYTES: Final = 1 << 20
PART_ROWS_MAX: Final = 1 << 13
LABEL: Final = np.dtype([("position", "u4"), ("number", "u4"), ("norm", "f8")])
"""A *label* gives a document the vector at a position: a node of a graph, or a row of a matrix."""


class Part(msgspec.Struct, tag=True, array_like=True):
    pass


class Header(Part):
    """Must equal the header that the restoring index would write."""

    field: VectorField
    usearch_version: str
    byte_order: str
    version: int = 1


class GraphStart(Part):
    """Followed by the graph's image in `Image` parts, and then by its `Labels`."""

    nodes: int
    image_bytes: int


class Image(Part):
    data: bytes


class Labels(Part):
    labels: bytes


class Matrix(Part):
    data: bytes
    labels: bytes


class End(Part):
    pass


_P = TypeVar("_P", bound=Part)
_DECODER: Final = msgspec.msgpack.Decoder(Header | GraphStart | Image | Labels | Matrix | End)


class Reader:
    """Decodes parts, and looks one ahead."""

    def __init__(self, parts: Iterable[bytes]) -> None:
        self._rest: Iterator[Part] = map(_DECODER.decode, parts)
        self._next = next(self._rest, None)

    def has(self, kind: type[Part]) -> bool:
        return isinstance(self._next, kind)

    def take(self, kind: type[_P]) -> _P:
        part = self._next
        if not isinstance(part, kind):
            raise ValueError(f"the saved vectors lack a part of type {kind.__name__}")
        self._next = next(self._rest, None)
        return part

    def finish(self) -> None:
        self.take(End)
        if self._next is not None:
            raise ValueError("the saved vectors continue after their end")
