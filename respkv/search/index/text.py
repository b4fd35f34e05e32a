"""The index of a TEXT field.

Changed texts wait until there are enough of them or a query needs them, and are then added to the postings
together, because numpy is slow on the few terms of one document.

A field that is not SORTABLE keeps the *head* of each text: its first bytes, and its length if that is all of it.
Sorting by such a field reads only the documents whose heads are tied.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, count, filterfalse
from typing import Any, Final

import msgspec
from pyroaring import BitMap

from respkv.documents.codec import serialize
from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, np, to_array
from respkv.search.index import extraction
from respkv.search.index.column import Column
from respkv.search.index.dictionary import Dictionary
from respkv.search.index.extraction import encode, fold
from respkv.search.index.fields import NOTHING, STEP_VALUES, Analyzed, FieldIndex, in_steps
from respkv.search.index.language import Language
from respkv.search.index.layers import CODE, Layers, Lookup
from respkv.search.index.postings import Postings, no_check, size_of
from respkv.search.schema import TextField

# Terms are in lower case and have no control characters, so these cannot be confused with one.
_BETWEEN_STRINGS: Final = b"X"
_AFTER_STEM: Final = b"\0"
EMPTY: Final = b"\2"
"""The term of an empty string in a field with INDEXEMPTY."""

_TERMS_TOGETHER: Final = 20_000
_STEMMED_BYTES_MIN: Final = 4  # Redis's default for MINSTEMLEN
_HEAD_TEXT_BYTES: Final = 31
_HEAD: Final = np.dtype(f"S{_HEAD_TEXT_BYTES + 1}")

_WAITING_BYTES_MIN: Final = 1 << 12
_WAITING_BYTES_MAX: Final = 1 << 17  # about 9,000 terms, all of which may be new to the dictionary
_WAITING_DIVISOR: Final = 16
_TEXT_BYTES: Final = 41
_RECORD_BYTES: Final = 10  # with a share of the outdated ones


class _Exported(msgspec.Struct, array_like=True):
    """The texts of several documents. `positions`, `sizes` and `text_bytes` are arrays of the type `CODE`."""

    terms: list[bytes]
    positions: bytes
    sizes: bytes
    text_bytes: bytes
    sort_values: list[bytes | None]


class TextIndex(FieldIndex):
    """`lengths` has each document's number of terms, counting repetitions, and `length` is their sum."""

    field: TextField

    def __init__(self, field: TextField, language: Language) -> None:
        super().__init__(field)
        self.layers = Layers()
        self.lengths = Column(CODE, 0)
        self.length = 0
        self.sort_values = Column() if field.sortable else Column(_HEAD, b"")
        self._text_bytes = Column(CODE, 0)  # the memory of each document's sequence and records
        self.columns = [self.lengths, self.sort_values, self._text_bytes, *self.layers.columns]
        self._no_text: Analyzed = ([], None if field.sortable else b""), ()
        self._waiting: dict[int, list[bytes]] = {}
        self._waiting_bytes = 0
        self._language = language
        self._terms = Dictionary(summarized=False)
        # An ordered set of "stem NUL term", for each term that differs from its stem.
        self._inflections = Postings(summarized=False)

    @property
    def memory_bytes(self) -> int:
        return self._object_bytes + self.layers.bitmap_bytes + self._terms.memory_bytes + self._inflections.memory_bytes

    @property
    def terms(self) -> int:
        return len(self._terms.numbers) - len(self.codes_of([_BETWEEN_STRINGS]))

    @property
    def records(self) -> int:
        return self.layers.records - int(self.layers.having.items[self.codes_of([_BETWEEN_STRINGS])].sum())

    # --- changes

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        field = self.field
        texts = extraction.strings(found, accepts_booleans=False)
        if not field.sortable:
            sort_value: bytes | None = _head(found[0])
        else:
            sort_value = (texts[0] if field.unnormalized else fold(texts[0])) if texts else None
        terms: list[bytes] = []
        for text in () if field.no_index else texts:
            if terms:
                terms.append(_BETWEEN_STRINGS)
                check()
            terms += [EMPTY] if field.index_empty and not text else self._language.terms(text, check)
        distinct = set(terms[:_TERMS_TOGETHER])
        for start in range(_TERMS_TOGETHER, len(terms), _TERMS_TOGETHER):
            check()
            distinct.update(terms[start : start + _TERMS_TOGETHER])
        distinct.discard(_BETWEEN_STRINGS)
        return (terms, sort_value), distinct

    def put(self, number: int, analyzed: Analyzed) -> None:
        if self.is_overdue:
            self.post_waiting()
        (terms, sort_value), distinct = self._no_text if analyzed is NOTHING else analyzed
        previous = self.sort_values.replace(number, sort_value)
        if self.field.sortable:
            self._object_bytes += size_of(sort_value) - size_of(previous)
        text_bytes = _TEXT_BYTES + CODE.itemsize * len(terms) + _RECORD_BYTES * len(distinct) if terms else 0
        previous_bytes = self._text_bytes.replace(number, text_bytes)
        self._object_bytes += text_bytes - previous_bytes
        self._waiting[number] = terms
        self._waiting_bytes += _TEXT_BYTES + text_bytes + previous_bytes

    @property
    def is_overdue(self) -> bool:
        """Only a small part may wait, because `memory_bytes` follows the dictionary, which `post_waiting` updates."""
        return self._steps is not None or self._waiting_bytes > min(
            _WAITING_BYTES_MAX, _WAITING_BYTES_MIN + self._object_bytes // _WAITING_DIVISOR
        )

    @property
    def needs_steps(self) -> bool:
        """Whether `post_waiting` may take too long to run without a check."""
        return self._steps is not None or self._waiting_bytes > 2 * _WAITING_BYTES_MAX

    def post_waiting(self, check: Check = no_check) -> None:
        """Adds the waiting texts to the postings. Call it before `layers`, the lengths or the terms are read."""
        while self._steps is not None or self._waiting:
            if self._steps is None:
                self._steps, self._waiting, self._waiting_bytes = self._post(self._waiting), {}, 0
            super().post_waiting(check)

    def _post(self, waiting: dict[int, list[bytes]]) -> Iterator[bool]:
        numbers = sorted(waiting)
        texts = [waiting[number] for number in numbers]
        distinct: defaultdict[bytes, int] = defaultdict(count().__next__)
        positions, codes = [np.empty(0, CODE)], [np.empty(0, CODE)]
        for chunk in in_steps(chain.from_iterable(texts), _TERMS_TOGETHER):
            positions.append(np.fromiter(map(distinct.__getitem__, chunk), CODE))
            yield len(chunk) == _TERMS_TOGETHER
        for chunk in in_steps(distinct):
            codes.append(self._assign_codes(chunk))
            yield len(chunk) == STEP_VALUES
        sequences = np.concatenate(codes)[np.concatenate(positions)]
        yield from self._replace(np.array(numbers), sequences, np.array(list(map(len, texts))))

    def _replace(self, numbers: Array, codes: Array, sizes: Array) -> Iterator[bool]:
        lengths = sizes
        for marker in self.codes_of([_BETWEEN_STRINGS]):
            owners = sizes.cumsum().searchsorted(np.flatnonzero(codes == marker), "right")
            lengths = sizes - np.bincount(owners, minlength=len(sizes))
        self.length += int(lengths.sum()) - int(self.lengths.reserve(numbers[-1] + 1)[numbers].sum())
        self.lengths.items[numbers] = lengths
        for unused in in_steps(self.layers.replace(numbers, codes, sizes)):
            yield len(unused) == STEP_VALUES
            self._inflections.remove(self._with_stems(map(self._terms.remove, unused)), 0)

    def _assign_codes(self, terms: Iterable[bytes]) -> Array:
        """The codes of distinct terms. New ones are added to the dictionary."""
        codes = self._terms.postings.get_each(terms)
        if None in codes:
            created = {at: term for at, term in enumerate(terms) if codes[at] is None}
            for at, term in created.items():
                codes[at] = self._terms.add(term)
            self._inflections.add(self._with_stems(created.values()), 0)
            self.layers.having.reserve(self._terms.end)
        return np.array(codes, CODE)

    def _with_stems(self, terms: Iterable[bytes]) -> list[bytes]:
        if self.field.no_stem:
            return []
        stems = [(self._language.stem(term), term) for term in terms if len(term) >= _STEMMED_BYTES_MIN]
        return [stem + _AFTER_STEM + term for stem, term in stems if stem != term]

    def release(self) -> Iterator[None]:
        yield from super().release()
        for part in (self.layers, self._terms, self._inflections):
            yield from part.release()

    # --- saving

    def export_bytes(self, numbers: Array) -> Array:
        sizes: Array = self._text_bytes.items[numbers].astype(np.intp) // 3  # the records are not exported
        sizes += [size_of(value) for value in self.sort_values.items[numbers].tolist()]
        return sizes

    def export(self, numbers: Array) -> _Exported:
        """Terms are exported by name, because a code may be given to another term before the export ends."""
        self.post_waiting()
        text, sizes = self.layers.concatenated(numbers)
        codes, positions = np.unique(text, return_inverse=True)
        return _Exported(
            self._terms.strings.items[codes].tolist(),
            positions.astype(CODE).tobytes(),
            sizes.astype(CODE).tobytes(),
            self._text_bytes.items[numbers].tobytes(),
            self.sort_values.items[numbers].tolist(),
        )

    def restore(self, numbers: Array, data: msgspec.Raw, check: Check) -> None:
        exported = msgspec.msgpack.decode(data, type=_Exported)
        self.post_waiting()
        codes = np.concatenate([np.empty(0, CODE), *map(self._assign_codes, in_chunks(exported.terms, check))])
        sizes, text_bytes = np.frombuffer(exported.sizes, CODE), np.frombuffer(exported.text_bytes, CODE)
        self._steps = self._replace(numbers, codes[np.frombuffer(exported.positions, CODE)], sizes.astype(np.intp))
        self.post_waiting(check)
        self._text_bytes.set_each(numbers, text_bytes)
        self._object_bytes += int(text_bytes.sum())
        self.sort_values.set_each(numbers, exported.sort_values)
        if self.field.sortable:
            self._object_bytes += sum(map(size_of, exported.sort_values))

    # --- queries

    def length_without(self, hidden: BitMap | None) -> int:
        return self.length - (int(self.lengths.items[to_array(hidden)].sum()) if hidden and self.length else 0)

    def look_up(self, terms: Iterable[bytes]) -> Lookup | None:
        """Returns None if no document has any of `terms`."""
        codes = self._terms.postings.get_each(terms) if self.layers.records else []
        return Lookup(self.layers, codes) if codes.count(None) < len(codes) else None

    def codes_of(self, terms: Iterable[bytes]) -> list[int]:
        """The codes of those of `terms` that a document has."""
        return [code for code in self._terms.postings.get_each(terms) if code is not None]

    def with_phrase(self, terms: list[bytes], among: BitMap, check: Check) -> BitMap:
        codes = self.codes_of(terms)
        return self.layers.with_phrase(np.array(codes), among, check) if len(codes) == len(terms) else BitMap()

    def expand(self, text: bytes, kind: str, check: Check, distance: int) -> Iterator[bytes]:
        """The terms that an `Affix` matches."""
        matches_empty = not text.strip(b"*") if kind == "wildcard" else kind == "fuzzy" and len(text) <= distance
        terms = filterfalse({EMPTY, _BETWEEN_STRINGS}.__contains__, self._terms.expand(text, kind, check, distance))
        return chain([EMPTY], terms) if matches_empty else terms

    def terms_of(self, number: int) -> set[bytes]:
        return set(self._terms.strings.items[self.layers.concatenated(np.array([number]))[0]].tolist())

    def is_between_strings(self, codes: Array) -> Array:
        return np.isin(codes, self.codes_of([_BETWEEN_STRINGS]))

    def stemmed_forms(self, codes: list[int]) -> list[bytes]:
        """The term of each code, or for an inflection its stem with a mark."""
        terms = self._terms.strings.items[codes].tolist()
        stems = {term: stem for stem, _, term in (each.partition(_AFTER_STEM) for each in self._with_stems(terms))}
        return [stems[term] + _AFTER_STEM if term in stems else term for term in terms]

    def inflections(self, stem: bytes, check: Check) -> list[bytes]:
        """The terms that have this stem and differ from it."""
        if not self._inflections.values:
            return []
        prefix = stem + _AFTER_STEM
        return [value[len(prefix) :] for value, _ in self._inflections.expand(prefix, "prefix", check)]

    def is_short(self, number: int) -> bool:
        """Whether a document's text is missing, or fits into its head."""
        head: bytes = self.sort_values.items.item(number)
        return not head or head[-1] <= 1 + _HEAD_TEXT_BYTES


def _head(value: Any) -> bytes:
    """Heads compare like the texts that `respkv.search.loading` gives for the values. That of null is empty."""
    if value is None:
        return b""
    if type(value) is not bytes:
        value = encode(value[: _HEAD.itemsize]) if type(value) is str else serialize(value)
    text: bytes = value[: _HEAD.itemsize]
    return text[:_HEAD_TEXT_BYTES].ljust(_HEAD_TEXT_BYTES, b"\0") + bytes([1 + len(text)])
