"""Reads the index definitions that Redis's search module stores as module metadata in an RDB file.

The metadata is a sequence of integers, doubles and strings. After a count, each index has its name, flags, fields, key
rule, stop words, synonyms, idle timeout and aliases. Most strings end with a zero byte.

A later encoding version is read like the newest known one, and is unreadable unless every value fits that layout.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, TypeVar

from respkv.admin.transfer.foreign import Conversion
from respkv.keyspace.rdb import BadFormat, modules
from respkv.keyspace.rdb.strings import Reader
from respkv.search.declaring import counted

T = TypeVar("T")

TYPE_NAME: Final = "ft_index0"

# The encoding versions that changed the layout. 20 is that of RediSearch 2.4, 23 of 2.8 and 2.10, and 25 of Redis 8.4.
_OLDEST, _HAS_PATHS, _HAS_MULTI, _HAS_COORDINATES, _HAS_INDEX_ALL, _HAS_EPSILON = 17, 18, 21, 23, 24, 25
_TEXT, _TAG, _VECTOR, _GEOSHAPE = 0x01, 0x08, 0x10, 0x20
_TYPES: Final = {_TEXT: b"TEXT", 2: b"NUMERIC", 4: b"GEO", _TAG: b"TAG", _VECTOR: b"VECTOR", _GEOSHAPE: b"GEOSHAPE"}
_SORTABLE, _UNNORMALIZED, _KNOWN_FIELD_BITS = 0x01, 0x20, 0x3EF
_FIELD_OPTIONS: Final = {
    0x02: b"NOSTEM", 0x08: b"PHONETIC", 0x40: b"WITHSUFFIXTRIE", 0x100: b"INDEXEMPTY", 0x200: b"INDEXMISSING",
    _SORTABLE: b"SORTABLE", _UNNORMALIZED: b"UNF", 0x04: b"NOINDEX",
}  # fmt: skip
_OPTIONS_WITHOUT_BIT: Final = {0x01: b"NOOFFSETS", 0x02: b"NOFIELDS", 0x10: b"NOFREQS", 0x40: b"NOHL"}
_HAS_STOPWORDS, _HAS_SYNONYMS, _IS_TEMPORARY = 0x08, 0x100, 0x200
_FLAT, _HNSW, _TIERED, _SVS = range(4)
_COMPONENTS: Final = b"FLOAT32 FLOAT64 BFLOAT16 FLOAT16 INT8 UINT8".split()
_METRICS: Final = b"L2", b"IP", b"COSINE"
_EF_RUNTIME_DEFAULT: Final = 10
_LANGUAGES: Final = (
    b"english arabic basque catalan chinese danish dutch finnish french german greek hindi hungarian italian "
    b"indonesian irish lithuanian nepali norwegian portuguese romanian russian spanish swedish tamil turkish armenian "
    b"serbian yiddish".split()
)


def convert(source: Reader) -> Conversion | None:
    """Reads the metadata, starting at its module ID. Returns None if its layout is unknown."""
    version = source.length() & modules.VERSION_MASK
    metadata, conversion = _Metadata(modules.values(source), version), Conversion()
    try:
        metadata.take(int)  # whether it precedes the keys
        for _ in range(metadata.take(int)):
            metadata.read_index(conversion)
    except BadFormat:
        return None
    return None if metadata.values or version < _OLDEST else conversion


class _Metadata:
    """The values that have not been read yet. Every method raises BadFormat if they do not fit."""

    def __init__(self, values: list[int | float | bytes], version: int) -> None:
        self.values = deque(values)
        self._version = version

    def take(self, kind: type[T]) -> T:
        if not self.values or not isinstance(value := self.values.popleft(), kind):
            raise BadFormat
        return value

    def _skip(self, count: int) -> None:
        for _ in range(count):
            self.take(int)

    def _string(self) -> bytes:
        return self.take(bytes).removesuffix(b"\0")

    def _strings(self) -> list[bytes]:
        return [self._string() for _ in range(self.take(int))]

    def _choice(self, choices: Sequence[bytes]) -> bytes:
        return choices[number] if (number := self.take(int)) < len(choices) else b"%d" % number

    def read_index(self, conversion: Conversion) -> None:
        name, flags = self._string(), self.take(int)
        schema = [word for _ in range(self.take(int)) for word in self._field()]
        words = [b"ON", self._string(), b"PREFIX", *counted(self._strings())]
        for option in (b"FILTER", b"LANGUAGE_FIELD", b"SCORE_FIELD", b"PAYLOAD_FIELD"):
            words += [option, self._string()] if self.take(int) else []
        words += b"SCORE", b"%r" % self.take(float), b"LANGUAGE", self._choice(_LANGUAGES)
        if self._version >= _HAS_INDEX_ALL and self.take(int):
            words += b"INDEXALL", b"ENABLE"
        words += [option for bit, option in _OPTIONS_WITHOUT_BIT.items() if not flags & bit]
        if flags & _HAS_STOPWORDS:
            words += b"STOPWORDS", *counted(self._strings())
        synonyms = [(self._string(), self._strings()) for _ in range(self.take(int) if flags & _HAS_SYNONYMS else 0)]
        timeout_ms, aliases = self.take(int), self._strings()
        if flags & _IS_TEMPORARY:
            words += b"TEMPORARY", b"%d" % (timeout_ms // 1000)
        if synonyms:
            conversion.refuse(name, "synonyms are not supported by respkv", aliases)
        else:
            conversion.add(name, [*words, b"SCHEMA", *schema], aliases)

    def _field(self) -> list[bytes]:
        name = self._string()
        identifier = self._string() if self._version >= _HAS_PATHS and self.take(int) else name
        kind, options, _sort_position = self.take(int), self.take(int), self.take(int)
        if kind not in _TYPES or options & ~_KNOWN_FIELD_BITS:
            raise BadFormat
        words = [identifier, b"AS", name, _TYPES[kind]]
        if kind == _TEXT:
            self._skip(1)
            words += b"WEIGHT", b"%r" % self.take(float)
        elif kind == _TAG:
            words += [b"CASESENSITIVE"] if self.take(int) & 1 else []
            words += [b"SEPARATOR", separator] if (separator := self._string()) else []
        elif kind == _VECTOR:
            words += self._vector()
        elif kind == _GEOSHAPE:
            self._skip(self._version >= _HAS_COORDINATES)
        if not options & _SORTABLE:
            options &= ~_UNNORMALIZED
        return words + [option for bit, option in _FIELD_OPTIONS.items() if options & bit]

    def _vector(self) -> list[bytes]:
        _size_bytes, algorithm = self.take(int), self.take(int)
        if algorithm == _TIERED:
            algorithm, _threshold = self.take(int), self.take(int)
        words = [b"TYPE", self._choice(_COMPONENTS), b"DIM", b"%d" % self.take(int)]
        words += b"DISTANCE_METRIC", self._choice(_METRICS)
        self._skip(self._version >= _HAS_MULTI)
        has_capacity = self._version < _HAS_EPSILON
        if algorithm == _FLAT:
            self._skip(2 * has_capacity)
            return [b"FLAT", *counted(words)]
        if algorithm == _SVS:
            self._skip(5)
            self.take(float)
            return [b"SVS-VAMANA"]
        self._skip(has_capacity)
        words += b"M", b"%d" % self.take(int), b"EF_CONSTRUCTION", b"%d" % self.take(int)
        if (ef_runtime := self.take(int)) != _EF_RUNTIME_DEFAULT:  # like FT.CREATE without it, use respkv's default
            words += b"EF_RUNTIME", b"%d" % ef_runtime
        if self._version >= _HAS_EPSILON:
            words += b"EPSILON", b"%r" % self.take(float)
        return [b"HNSW", *counted(words)]
