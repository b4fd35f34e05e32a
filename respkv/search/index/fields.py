"""What all field indexes have in common, and the indexes of TAG and VECTOR fields."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Any, Final, TypeVar

import msgspec
from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, np
from respkv.search.index import extraction
from respkv.search.index.column import Column
from respkv.search.index.extraction import NotIndexable, encode, fold
from respkv.search.index.postings import Postings, no_check, size_of, unite
from respkv.search.index.vectors import open_vectors
from respkv.search.jobs import Compute
from respkv.search.query.tree import Affix
from respkv.search.schema import AnyField, TagField, VectorField

Analyzed = tuple[Any, Collection[Any]]
"""A field of one document: what the field's columns need, or None, and the distinct values."""

NOTHING: Final[Analyzed] = (None, ())

STEP_VALUES: Final = 4000
"""The most tags or terms that one step adds or removes."""

_Item = TypeVar("_Item")
_Strings = bytes | tuple[bytes, ...]


def in_steps(items: Iterable[_Item], size: int = STEP_VALUES) -> Iterator[list[_Item]]:
    rest = iter(items)
    while chunk := list(islice(rest, size)):
        yield chunk


class Coerced(tuple[Any, Collection[Any]]):
    """The `Analyzed` of a JSON field whose first match is a boolean, null or an array, which a column cannot hold."""

    __slots__ = ()


class FieldIndex(ABC):
    """The index of one field.

    Attributes:
        missing: the documents without the field, if it is declared with INDEXMISSING.
        coerced: the documents in which the field is `Coerced`.
        columns: those that have an item for every document.
        sort_values: the column that orders the documents.
    """

    sort_values: Column

    def __init__(self, field: AnyField) -> None:
        self.field = field
        self.missing = BitMap()
        self.coerced = BitMap()
        self.columns: list[Column] = []
        self._object_bytes = 0  # of the objects that only the columns hold
        self._steps: Iterator[bool] | None = None  # the rest of a change; yields whether the step was a full one

    @property
    @abstractmethod
    def memory_bytes(self) -> int:
        """Excludes the arrays of `columns`."""

    @abstractmethod
    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        """Analyzes a hash field's value, or the matches of a JSON path. Raises NotIndexable."""

    @abstractmethod
    def put(self, number: int, analyzed: Analyzed) -> None:
        """Replaces what a document has in this field. `NOTHING` removes the document."""

    @property
    def is_overdue(self) -> bool:
        """Whether `put` has left so much work that `post_waiting` should do it before the next change."""
        return self._steps is not None

    def post_waiting(self, check: Check = no_check) -> None:
        """Does the work that `put` has left, in steps. Call it before the postings are read."""
        while self._steps is not None:
            if any(self._steps):
                check()  # another caller may continue meanwhile
            else:
                self._steps = None

    def release(self) -> Iterator[None]:
        for column in self.columns:
            yield from column.release()

    @abstractmethod
    def export_bytes(self, numbers: Array) -> Array:
        """About how much each document adds to an export."""

    @abstractmethod
    def export(self, numbers: Array) -> Any:
        """What the ascending `numbers` have in this field, in types that msgspec encodes."""

    @abstractmethod
    def restore(self, numbers: Array, data: msgspec.Raw, check: Check) -> None:
        """Adds new documents, given the encoded result of `export`."""


class TagIndex(FieldIndex):
    field: TagField

    def __init__(self, field: TagField) -> None:
        super().__init__(field)
        self.postings = Postings(summarized=True)
        self.sort_values = Column()
        self._strings = Column()  # as the document has them
        self.columns = [self.sort_values, self._strings]
        self._sorts_folded = field.sortable and not field.unnormalized and not field.case_sensitive

    @property
    def memory_bytes(self) -> int:
        return self.postings.memory_bytes + self._object_bytes

    @property
    def records(self) -> int:
        return self.postings.records

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        texts = extraction.strings(found, accepts_booleans=True)
        if not texts:
            return NOTHING
        if separator := self.field.separator:
            extraction.check_count(len(texts) + b"".join(texts).count(separator))
        strings = texts[0] if len(texts) == 1 else tuple(texts)
        return strings, self._tags_of(strings)

    def _tags_of(self, strings: _Strings) -> set[bytes]:
        field = self.field
        tags: Iterable[bytes] = (strings,) if isinstance(strings, bytes) else strings
        if field.separator:
            tags = map(bytes.strip, field.separator.join(tags).split(field.separator))
        distinct = set(tags if field.case_sensitive else map(fold, tags))
        if not field.index_empty:
            distinct.discard(b"")
        return distinct

    def put(self, number: int, analyzed: Analyzed) -> None:
        if self._steps is not None:
            self.post_waiting()
        strings, tags = analyzed
        previous_tags: Collection[bytes] = ()
        if number >= len(self._strings.items):
            self.sort_values.reserve(len(self._strings.reserve(number + 1)))
        column = self._strings.items
        if (previous := column[number]) == strings:
            return
        if previous is not None:
            previous_tags = self._tags_of(previous)
            self._object_bytes -= self._own_bytes(previous, previous_tags)
        if strings in tags:
            # The usual string is its own only tag. Columns and postings then share one object for all documents.
            other = self.postings.any_with(strings)
            if other is not None and column[other] == strings:
                strings = column[other]
            sort_value, tags = strings, (strings,) if len(tags) == 1 else tags
        else:
            self._object_bytes += self._own_bytes(strings, tags)
            sort_value = self._sort_value(strings)
        column[number], self.sort_values.items[number] = strings, sort_value
        if len(previous_tags) + len(tags) > STEP_VALUES:
            self._steps = self._post(number, previous_tags, tags)
            return
        if previous_tags:
            self.postings.remove(previous_tags, number)
        self.postings.add(tags, number)

    def _post(self, number: int, previous_tags: Collection[bytes], tags: Collection[bytes]) -> Iterator[bool]:
        for change, changed in ((self.postings.remove, previous_tags), (self.postings.add, tags)):
            for chunk in in_steps(changed):
                change(chunk, number)
                yield len(chunk) == STEP_VALUES

    def _sort_value(self, strings: _Strings | None) -> bytes | None:
        first = strings[0] if isinstance(strings, tuple) else strings
        return fold(first) if first and self._sorts_folded else first

    def _own_bytes(self, strings: _Strings | None, tags: Collection[bytes]) -> int:
        if strings in tags:
            return 0
        return size_of(strings) + (size_of(self._sort_value(strings)) if self._sorts_folded else 0)

    def release(self) -> Iterator[None]:
        yield from super().release()
        yield from self.postings.release()

    def export_bytes(self, numbers: Array) -> Array:
        return np.array([size_of(strings) for strings in self.export(numbers)])

    def export(self, numbers: Array) -> list[_Strings | None]:
        strings: list[_Strings | None] = self._strings.items[numbers].tolist()
        return strings

    def restore(self, numbers: Array, data: msgspec.Raw, check: Check) -> None:
        exported = msgspec.msgpack.decode(data, type=list[_Strings | None])
        self.sort_values.reserve(len(self._strings.reserve(numbers[-1] + 1)))
        equals: defaultdict[_Strings | None, list[int]] = defaultdict(list)
        for number, strings in zip(numbers.tolist(), exported, strict=True):
            equals[strings].append(number)
        for strings, (first, *others) in equals.items():
            if strings is not None:
                self.put(first, (strings, tags := self._tags_of(strings)))
                self.post_waiting(check)
                if others:
                    self._copy(first, others, tags, check)
            check()

    def _copy(self, source: int, numbers: list[int], tags: set[bytes], check: Check) -> None:
        """Gives new documents the strings of `source`, which has `tags`."""
        for column in self.columns:
            column.items[numbers] = column.items[source : source + 1]
        self._object_bytes += len(numbers) * self._own_bytes(self._strings.items[source], tags)
        for chunk in in_chunks(tags, check):
            for tag in chunk:
                self.postings.add_each([tag] * len(numbers), numbers)

    def matching(self, values: tuple[str | Affix, ...], check: Check) -> BitMap:
        postings = []
        for value in values:
            tag = encode(value if isinstance(value, str) else value.text)
            tag = tag if self.field.case_sensitive else fold(tag)
            if isinstance(value, str):
                postings.append(self.postings.get(tag))
            elif value.kind == "prefix":
                postings.append(self.postings.with_prefix(tag, check))
            else:
                postings.append(unite((each for _, each in self.postings.expand(tag, value.kind, check)), check))
        return unite([posting for posting in postings if posting is not None], check)


class VectorIndex(FieldIndex):
    """Its vectors are exported apart from the documents, together with their graphs."""

    def __init__(self, field: VectorField, compute: Compute) -> None:
        super().__init__(field)
        self.vectors = open_vectors(field, compute)

    @property
    def memory_bytes(self) -> int:
        return self.vectors.memory_bytes

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        parsed = []
        for value in extraction.vectors(found):
            try:
                parsed.append(self.vectors.parse(value))
            except ValueError as error:
                raise NotIndexable(str(error)) from None
            check()
        return None, parsed

    def put(self, number: int, analyzed: Analyzed) -> None:
        self.vectors.put(number, list(analyzed[1]))

    def release(self) -> Iterator[None]:
        return self.vectors.release()

    def export_bytes(self, numbers: Array) -> Array:
        return np.zeros_like(numbers)

    def export(self, numbers: Array) -> None:
        return None

    def restore(self, numbers: Array, data: msgspec.Raw, check: Check) -> None:
        pass
