"""The interface of a vector index, and the validation of vectors.

Validation does not need the extra `search`, so that a node without it indexes the same documents as its peers.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.replies import errors
from respkv.search.arrays import Array, np
from respkv.search.libraries import vectors_unavailable
from respkv.search.schema import Component, VectorField

FORMATS: Final[dict[Component, str]] = {
    "FLOAT16": "e",
    "BFLOAT16": "H",  # the upper half of a FLOAT32
    "FLOAT32": "f",
    "FLOAT64": "d",
    "INT8": "b",
    "UINT8": "B",
}
"""The format character of each component type, for both `struct` and numpy."""
_NOT_STORED: Final = b"not stored"  # an export that a node with a working usearch refuses, since it lacks the vectors
_SQUARES_MIN: Final = 1e-280  # a smaller sum of squares may have lost precision


class Vector(NamedTuple):
    """A valid vector: its little-endian components, and its Euclidean norm."""

    blob: bytes
    norm: float


class Vectors:
    """The vectors of one field, by document number. This base class stores nothing and refuses queries.

    Distances are those of Redis: 1 - cosine similarity, the squared Euclidean distance, or 1 - inner product. The
    cosine distance from a zero vector is 1, and a distance that overflows is infinite.
    """

    def __init__(self, field: VectorField) -> None:
        self.field = field
        self._layout = struct.Struct(f"<{field.dimensions}{FORMATS[field.component]}")
        self._type = np.dtype("<" + FORMATS[field.component])

    def parse(self, value: object) -> Vector:
        """Validates the value of a hash field, or a JSON array. Raises a ValueError that gives the reason."""
        blob = value if isinstance(value, bytes) else self._pack(value)
        if len(blob) != self._layout.size:
            raise ValueError(f"expected a vector of {self._layout.size} bytes, but got {len(blob)}")
        components = np.frombuffer(blob, self._type)
        norm = _norm(widen_bfloat16(components) if self.field.component == "BFLOAT16" else components)
        if not math.isfinite(norm):
            raise ValueError("a vector must not contain NaN or infinity")
        return Vector(blob, norm)

    def _pack(self, value: object) -> bytes:
        if not isinstance(value, list) or len(value) != self.field.dimensions or set(map(type, value)) - {int, float}:
            raise ValueError(f"expected an array of {self.field.dimensions} numbers")
        try:
            return _pack_bfloat16(value) if self.field.component == "BFLOAT16" else self._layout.pack(*value)
        except (OverflowError, struct.error):
            raise ValueError(f"a component of the vector is not a valid {self.field.component}") from None

    def _parse_query(self, blob: bytes) -> Vector:
        prefix = "Error parsing vector similarity query"
        if len(blob) != self._layout.size:
            raise errors.generic(
                f"{prefix}: query vector blob size ({len(blob)}) does not match index's expected size"
                f" ({self._layout.size})."
            )
        try:
            return self.parse(blob)
        except ValueError as error:
            raise errors.generic(f"{prefix}: {error}") from None

    def put(self, number: int, vectors: Sequence[Vector]) -> None:
        """Replaces a document's vectors. The next query sees them."""

    def remove(self, number: int) -> None:
        """Removes a document's vectors, if it has any."""
        self.put(number, ())

    def nearest(
        self,
        query: bytes,
        count: int,
        among: BitMap,
        check: Check,
        ef_runtime: int | None = None,
        key_of: Callable[[int], Any] = int,
    ) -> dict[int, float]:
        """The distances of the `count` documents of `among` that are nearest to `query`, in ascending order.

        There are fewer only if fewer of them have a vector. Ties are ordered by `key_of(number)`.
        """
        raise vectors_unavailable()

    def within(
        self, query: bytes, radius: float, among: BitMap, check: Check, epsilon: float | None = None
    ) -> dict[int, float]:
        """The distances of the documents of `among` that are at most `radius` from `query`, in no order."""
        raise vectors_unavailable()

    def __len__(self) -> int:
        """The number of stored vectors."""
        return 0

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the stored vectors need once there is no upkeep.

        It leaves out the rows of removed vectors, which are reused, so that each eviction lowers it at once.
        """
        return 0

    @property
    def has_upkeep(self) -> bool:
        return False

    @property
    def unlinked(self) -> int:
        """The number of documents that queries scan until `keep_up` has added them to a graph."""
        return 0

    def erase_removed(self) -> None:
        """Keeps the vectors that have been removed so far out of later exports."""

    def keep_up(self) -> int:
        """Does a short step of the work that makes queries faster. Returns how many documents it has completed."""
        return 0

    def export(self, check: Check) -> Iterator[bytes]:
        """Yields the index in parts of at most a few megabytes, for `restore`.

        The index may change meanwhile. The parts are right for each document whose vectors have not changed since the
        first part was requested; the caller must put or remove the others again after `restore`. Raises an
        OSError if the system lacks the resources.
        """
        yield _NOT_STORED

    def restore(self, parts: Iterable[bytes], numbers: BitMap, check: Check) -> None:
        """Fills an empty index from all the parts of one export, and keeps only the documents of `numbers`.

        Raises a ValueError if the parts are malformed, or were written with other libraries or for another field. The
        index must then be discarded. Checksums are left to the caller.
        """
        if any(part != _NOT_STORED for part in parts):
            raise ValueError("the vectors were saved with usearch, which cannot be loaded")

    def release(self) -> Iterator[None]:
        """Frees the memory in short steps. The index must not be used afterwards."""
        return iter(())


@np.errstate(invalid="ignore")  # converting a signaling NaN
def _norm(components: Array) -> float:
    wide = components.astype(np.float64)
    squares = float(np.einsum("i,i", wide, wide))
    return math.sqrt(squares) if _SQUARES_MIN < squares < math.inf else math.hypot(*wide.tolist())


def widen_bfloat16(bits: Array) -> Array:
    return (bits.astype(np.uint32) << 16).view(np.float32)


def _pack_bfloat16(numbers: list[float]) -> bytes:
    """Rounds to the nearest BFLOAT16 values, with ties to even."""
    words = np.frombuffer(struct.pack(f"<{len(numbers)}f", *numbers), "<u4")
    rounded: Array = (words + 0x7FFF + (words >> 16 & 1)) >> 16
    return rounded.astype("<u2").tobytes()
