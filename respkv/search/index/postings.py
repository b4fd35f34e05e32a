"""An ordered map from strings to sets of numbers, for tags and for dictionaries.

It changes in small steps and creates no object per document that the garbage collector tracks for long. Its
`memory_bytes` is an estimate for 64-bit CPython. It leaves out free space that new documents fill first, so that
eviction sees its effect.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import compress, islice, repeat
from struct import Struct
from typing import Any, Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.index.patterns import Wildcard

Posting = int | bytes | BitMap
"""One document number, a few packed ones, or many. A sparse bitmap would take up to 80 bytes for each number."""

_LEAF_VALUES_MAX: Final = 680  # CPython doubles a dict's table at 683 entries
_LEAF_VALUES_MIN: Final = 100
_PACKED_BYTES_MAX: Final = 4 * 128
_UNITED_TOGETHER: Final = 128
_MATCHES: Final[dict[str, Any]] = {"prefix": bytes.startswith, "suffix": bytes.endswith, "infix": bytes.__contains__}
_pack: Final = Struct("I").pack

_DICT_ENTRY_BYTES: Final = 38
_RECORD_BYTES: Final = 3
_SUMMARY_RECORD_BYTES: Final = 4
_OVERHEAD_BYTES: Final[dict[type, int]] = {int: 0, bytes: 48, BitMap: 900}


def size_of(item: object) -> int:
    """The memory of a string or a tuple of strings, with the allocator's average padding."""
    if type(item) is bytes:
        return 41 + len(item)
    if type(item) is tuple:
        return 48 + 8 * len(item) + sum(map(size_of, item))
    return 0


def as_bitmap(posting: Posting) -> BitMap:
    """The numbers of a posting. Do not modify them."""
    if isinstance(posting, BitMap):
        return posting
    return BitMap((posting,) if isinstance(posting, int) else array("I", posting), optimize=False)


def unite(postings: Iterable[Posting], check: Check) -> BitMap:
    found = BitMap()
    rest = iter(postings)
    while chunk := list(islice(rest, _UNITED_TOGETHER)):
        if len(chunk) == 1:
            return found | as_bitmap(chunk[0])
        few = array("I", [posting for posting in chunk if type(posting) is int])
        few.frombytes(b"".join([posting for posting in chunk if type(posting) is bytes]))
        found |= BitMap.union(BitMap(few), *[posting for posting in chunk if type(posting) is BitMap])
        check()
    return found


def no_check() -> None:
    """The check for work that must not be suspended."""


class Postings:
    """The postings of one field, ordered by value.

    The values are divided into ranges, each in a small dict called a *leaf*. A look-up is a bisection and a hash probe,
    and a leaf is sorted only when it is read in order. If `summarized`, each leaf has a *summary*: the union of its
    postings. A range of values is then a union of few bitmaps, and an ordered scan can skip leaves. Summaries require
    that all values of a document are added together and removed together.
    """

    def __init__(self, *, summarized: bool) -> None:
        self.values = 0
        self.records = 0
        self._bounds: list[bytes] = []  # the lowest value that each leaf but the first may hold
        self._leaves: list[dict[bytes, Posting]] = [{}]
        self._summaries: list[BitMap] = [BitMap()] if summarized else []
        self._object_bytes = 0

    @property
    def memory_bytes(self) -> int:
        record_bytes = _RECORD_BYTES + (_SUMMARY_RECORD_BYTES if self._summaries else 0)
        return self._object_bytes + self.values * _DICT_ENTRY_BYTES + self.records * record_bytes

    def get(self, value: bytes) -> Posting | None:
        return self._leaves[bisect_right(self._bounds, value)].get(value)

    def get_each(self, values: Iterable[bytes]) -> list[Any]:
        bounds, leaves = self._bounds, self._leaves
        return [leaves[bisect_right(bounds, value)].get(value) for value in values]

    def any_with(self, value: bytes) -> int | None:
        """One of the documents that have `value`."""
        posting = self.get(value)
        if posting is None or isinstance(posting, int):
            return posting
        return posting.min() if isinstance(posting, BitMap) else array("I", posting[:4])[0]

    def add(self, values: Collection[bytes], number: int) -> None:
        """Adds a document to the postings of distinct `values`."""
        self.add_each(values, repeat(number))

    def add_each(self, values: Collection[bytes], numbers: Iterable[int]) -> None:
        """Adds each of `numbers` to the posting of the corresponding value."""
        bounds, leaves, summaries = self._bounds, self._leaves, self._summaries
        for value, number in zip(values, numbers, strict=False):
            at = bisect_right(bounds, value)
            leaf = leaves[at]
            posting = leaf.get(value)
            if summaries:
                summaries[at].add(number)
            if type(posting) is BitMap:
                posting.add(number)
            elif type(posting) is bytes:
                leaf[value] = posting = posting + _pack(number)
                if len(posting) > _PACKED_BYTES_MAX:
                    leaf[value] = as_bitmap(posting)
                    self._object_bytes += _OVERHEAD_BYTES[BitMap] - _OVERHEAD_BYTES[bytes]
            elif posting is not None:
                leaf[value] = _pack(posting) + _pack(number)
                self._object_bytes += _OVERHEAD_BYTES[bytes]
            else:
                leaf[value] = number
                self.values += 1
                self._object_bytes += size_of(value)
                if len(leaf) > _LEAF_VALUES_MAX:
                    self._redistribute(at, at + 1)
        self.records += len(values)

    def remove(self, values: Collection[bytes], number: int) -> None:
        """Reverses `add`."""
        deleted = []
        for value in values:
            leaf = self._leaves[bisect_right(self._bounds, value)]
            posting = leaf[value]
            if isinstance(posting, BitMap):
                posting.remove(number)
            elif isinstance(posting, bytes):
                numbers = array("I", posting)
                numbers.remove(number)
                leaf[value] = posting = numbers.tobytes()
            if isinstance(posting, int) or not posting:
                del leaf[value]
                deleted.append(value)
                self._object_bytes -= size_of(value) + _OVERHEAD_BYTES[type(posting)]
            if self._summaries:
                self._summaries[bisect_right(self._bounds, value)].discard(number)
        for value in deleted:
            at = bisect_right(self._bounds, value)
            if self._bounds and len(self._leaves[at]) < _LEAF_VALUES_MIN:
                start = max(at - 1, 0)
                self._redistribute(start, start + 2)
        self.values -= len(deleted)
        self.records -= len(values)

    def _redistribute(self, start: int, stop: int) -> None:
        """Replaces adjacent leaves with one leaf, or with two equal ones if one would be too full."""
        merged = {value: posting for leaf in self._leaves[start:stop] for value, posting in leaf.items()}
        ordered = sorted(merged)
        half = len(ordered) // 2
        parts = [ordered[:half], ordered[half:]] if len(ordered) > _LEAF_VALUES_MAX else [ordered]
        leaves = [{value: merged[value] for value in part} for part in parts]
        self._leaves[start:stop] = leaves
        self._bounds[start : stop - 1] = [part[0] for part in parts[1:]]
        if self._summaries:
            self._summaries[start:stop] = [unite(leaf.values(), no_check) for leaf in leaves]

    def expand(self, text: bytes, kind: str, check: Check) -> Iterator[tuple[bytes, Posting]]:
        """The values that an `Affix` other than a fuzzy word matches, with their postings, in no particular order."""
        if kind == "wildcard":
            pattern = Wildcard(text)
            for at in self._leaves_with_prefix(pattern.prefix):
                candidates = self._matches_in(at, pattern.infix, "infix")
                yield from (each for each in candidates if pattern.matches(each[0], check))
                check()
        else:
            for at in self._leaves_with_prefix(text if kind == "prefix" else b""):
                yield from self._matches_in(at, text, kind)
                check()

    def with_prefix(self, prefix: bytes, check: Check) -> BitMap:
        """The documents with a value that starts with `prefix`. Requires summaries."""
        leaves = self._leaves_with_prefix(prefix)
        edges = [posting for at in {leaves[0], leaves[-1]} for _, posting in self._matches_in(at, prefix, "prefix")]
        return unite([*edges, *self._summaries[leaves.start + 1 : leaves.stop - 1]], check)

    def _leaves_with_prefix(self, prefix: bytes) -> range:
        last = bisect_right(self._bounds, prefix, key=lambda bound: bound[: len(prefix)])
        return range(bisect_right(self._bounds, prefix), last + 1)

    def _matches_in(self, at: int, text: bytes, kind: str) -> list[tuple[bytes, Posting]]:
        leaf = self._leaves[at]
        return list(compress(leaf.items(), map(_MATCHES[kind], leaf, repeat(text))))

    def values_of(self, among: BitMap, check: Check) -> Iterator[bytes]:
        """Each value that a document of `among` has, in order. Requires summaries."""
        for leaf, present in self.leaves_with(among, check):
            for value in sorted(leaf):
                posting = leaf[value]
                if posting in present if isinstance(posting, int) else as_bitmap(posting).intersect(present):
                    yield value

    def leaves_with(self, among: BitMap, check: Check) -> Iterator[tuple[dict[bytes, Posting], BitMap]]:
        """Each leaf that has documents of `among`, in order, with those documents. Requires summaries."""
        for leaf, summary in zip(self._leaves, self._summaries, strict=True):
            if present := summary & among:
                yield leaf, present
            check()

    def release(self) -> Iterator[None]:
        while self._leaves:
            del self._leaves[-4:], self._summaries[-4:]
            yield
