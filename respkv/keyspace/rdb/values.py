"""Values of every type in the RDB format: a code that identifies the type and the encoding, followed by the data.

| code       | type       | data                                                   | Redis    |
| ---------- | ---------- | ------------------------------------------------------ | -------- |
| 0          | string     | a string                                               |          |
| 1          | list       | count, strings                                         |          |
| 2          | set        | count, strings                                         |          |
| 3          | sorted set | count, pairs of member and score as text               | to 3.2   |
| 4          | hash       | count, pairs of field and value                        |          |
| 5          | sorted set | count, pairs of member and score (f64)                 | 4.0      |
| 7          | module     | see the modules `documents` and `bloom_filters`        |          |
| 9          | hash       | a zipmap                                               | to 2.4   |
| 10         | list       | a ziplist                                              | to 3.0   |
| 11         | set        | an intset                                              |          |
| 12         | sorted set | a ziplist                                              | to 6.2   |
| 13         | hash       | a ziplist                                              | to 6.2   |
| 14         | list       | count, ziplists                                        | to 6.2   |
| 16         | hash       | a listpack                                             | 7.0      |
| 17         | sorted set | a listpack                                             | 7.0      |
| 18         | list       | count, nodes: 1 and a string, or 2 and a listpack      | 7.0      |
| 20         | set        | a listpack                                             | 7.2      |
| 15, 19, 21 | stream     | see `respkv.keyspace.rdb.streams`                      | 5.0      |
| 26, 27     | stream     | see `respkv.keyspace.rdb.streams`                      | 8.6      |
| 22         | hash       | count, triples of field, value and expiry (i64)        | Valkey 9 |
| 24         | hash       | base (i64), count, triples of delay, field and value   | 7.4      |
| 25         | hash       | base (i64), a listpack of fields, values and expiries  | 7.4      |

We read all of these. We write 0, 1, 2, 4 and 5, which every Redis since 4.0 reads, 7 for a module, 19 or 27 for a
stream, and 24 for a hash with field expiries. Expiries are Unix times in milliseconds; "no expiry" is 0, or -1 in code
22. A delay is encoded as a length: the expiry is `base + delay - 1`, and a delay of 0 means no expiry. Numbers are
little endian.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from math import isnan
from operator import call
from struct import Struct
from typing import Any, Final, NamedTuple

from respkv.keyspace.collections.data_types import DATA_TYPES
from respkv.keyspace.rdb import modules, streams
from respkv.keyspace.rdb.bloom_filters import decode_filter, encode_filter
from respkv.keyspace.rdb.documents import decode_document, encode_document
from respkv.keyspace.rdb.packed import intset, listpack, reserve, unpack, ziplist, zipmap
from respkv.keyspace.rdb.strings import BadFormat, Reader, encode_length, encode_string, encode_strings
from respkv.keyspace.suspension import checked
from respkv.keyspace.values import BLOOM, HASH, JSON, LIST, SET, SORTED_SET, STREAM, STRING, TypeTable

STRING_CODE: Final = 0
EXPIRING_HASH: Final = 24
SINGLE_STRINGS: Final = frozenset((STRING_CODE, *range(9, 14), 16, 17, 20))
"""The codes whose data is one string."""

_SCORE: Final = Struct("<d")
_TIME: Final = Struct("<q")
_EXPIRY_MAX: Final = (1 << 46) - 1  # the latest expiry of a hash field
_STRINGS_OF_ITEMS: Final = {1: 1, 2: 1, 4: 2, 14: 1}
"""The number of strings per item, for the codes whose data is a count followed by strings."""
_SORTED_SET_CODE: Final = 5
_NODES_CODE: Final = 18
_SHARED_CODE_MAX: Final = 21  # Redis and Valkey assign higher codes independently
_TEXT_SCORES: Final = {253: b"nan", 254: b"inf", 255: b"-inf"}  # special values of the length byte
_PLAIN, _PACKED = 1, 2
VALKEY_VERSION: Final = 80
"""The first RDB version that belongs to Valkey."""


class ExpiryTooLate(BadFormat):
    """A hash field expires later than Redis and respkv allow; Valkey allows that. The whole value has been read."""


class Value(NamedTuple):
    """A decoded value. `content` is `bytes` for a string, a list for a list or set, a dict for a hash or sorted set,
    `[metadata, entries, consumer group state]` for a stream, compact JSON text for a document, and a header and a
    bitmap for a Bloom filter."""

    type: int  # see `respkv.keyspace.values`
    content: Any
    expiries: dict[bytes, int] = {}  # noqa: RUF012 - never modified. Hash field -> Unix time in ms


class Codec(NamedTuple):
    """The RDB format of one data type.

    Attributes:
        encode: returns the code and the data for a value's content.
        decode_module: for a module type, decodes what follows the module ID, given the encoding version. Redis's own
            types have several codes each, which `_READERS` lists.
    """

    encode: Callable[[Any], tuple[int, bytes]]
    decode_module: Callable[[Reader, int], Any] | None = None


def encode_value(value_type: int, content: Any, expiries: dict[bytes, int] | None = None) -> tuple[int, bytes]:
    """Returns a value's RDB type code and its RDB encoding.

    `content` is a string's bytes, a document's text, a stream's `[metadata, entries, consumer group state]`, or an
    iterable of a collection's items. For a hash these are (field, value) pairs, and for a sorted set (member, score)
    pairs. `expiries` holds the field expiries of a hash.
    """
    if expiries:
        base = min(expiries.values())
        parts = [
            encode_length(expiries[field] - base + 1 if field in expiries else 0)
            + encode_string(field)
            + encode_string(value)
            for field, value in content
        ]
        return EXPIRING_HASH, _TIME.pack(base) + _counted(parts)
    return CODECS[value_type].encode(content)


def _counted(parts: list[bytes]) -> bytes:
    return encode_length(len(parts)) + b"".join(parts)


def _encode_hash(pairs: Iterable[tuple[bytes, bytes]]) -> tuple[int, bytes]:
    parts = encode_strings(chain.from_iterable(pairs))
    return 4, encode_length(len(parts) // 2) + b"".join(parts)


def _encode_sorted_set(pairs: Iterable[tuple[bytes, float]]) -> tuple[int, bytes]:
    return _SORTED_SET_CODE, _counted([encode_string(member) + _SCORE.pack(score) for member, score in pairs])


def decode_value(code: int, source: Reader) -> Value:
    """Decodes the value that follows `code`. The result may be an empty collection, which is not a valid key in Redis.
    Raises `BadFormat`, also for duplicate members."""
    read_rows = _EXPIRING_HASHES[source.version >= VALKEY_VERSION].get(code)
    if read_rows is not None:
        return _with_expiries(read_rows(source))
    if code == modules.CODE:
        return _module_value(source)
    if code not in _READERS:
        raise BadFormat
    value_type, read = _READERS[code]
    return Value(value_type, read(source))


def _module_value(source: Reader) -> Value:
    module_id = source.length()
    value_type = MODULE_TYPES.get(modules.name_of(module_id))
    if value_type is None or (decode := CODECS[value_type].decode_module) is None:
        raise BadFormat
    return Value(value_type, decode(source, module_id & modules.VERSION_MASK))


def type_of(payload: bytes) -> int | None:
    """The type code of the value with which `payload` starts, without decoding it; None if it is not supported."""
    if not payload:
        return None
    code = payload[0]
    if code in _READERS:
        return _READERS[code][0]
    if code == modules.CODE:
        with suppress(BadFormat):
            module_id = Reader(payload, 1, len(payload), version=0, available_bytes=0).length()
            return MODULE_TYPES.get(modules.name_of(module_id))
    return HASH if any(code in codes for codes in _EXPIRING_HASHES) else None


def is_known_code(code: int, version: int) -> bool:
    """Whether `code` is in this module's table, for the server that writes the RDB `version`."""
    if code in _READERS:
        return code <= _SHARED_CODE_MAX or version < VALKEY_VERSION
    return code == modules.CODE or code in _EXPIRING_HASHES[version >= VALKEY_VERSION]


def skip_value(code: int, source: Reader) -> None:
    """Skips the value that follows `code`, decoding as little of it as possible."""
    if code in SINGLE_STRINGS:
        source.skip_string()
    elif code in streams.CODES:
        streams.skip_stream(source, streams.CODES[code])
    elif code in _STRINGS_OF_ITEMS:
        source.skip_strings(_STRINGS_OF_ITEMS[code] * source.length())
    elif code == _SORTED_SET_CODE:
        source.skip_strings(source.length(), _SCORE.size)
    elif code == _NODES_CODE:
        for _ in range(source.length()):
            source.length()
            source.skip_string()
    else:
        decode_value(code, source)


def _members(members: list[bytes], source: Reader) -> list[bytes]:
    if len(set(checked(members, source.check))) != len(members):
        raise BadFormat
    return members


def _pairs(words: list[bytes]) -> dict[bytes, bytes]:
    """Builds a dict from alternating fields and values, and rejects duplicate fields."""
    rest = iter(words)
    found = dict(zip(rest, rest, strict=False))
    if 2 * len(found) != len(words):
        raise BadFormat
    return found


def _scores(members: list[bytes], scores: Iterable[float]) -> dict[bytes, float]:
    found = dict(zip(members, scores, strict=True))
    if len(found) != len(members) or any(map(isnan, found.values())):
        raise BadFormat
    return found


def _score(text: bytes) -> float:
    try:
        return float(text)
    except ValueError:
        raise BadFormat from None


def _text_score(source: Reader) -> float:
    length = source.byte()
    return _score(_TEXT_SCORES.get(length) or source.take(length))


def _hash(source: Reader) -> dict[bytes, bytes]:
    return _pairs(source.strings(2))


def _with_expiries(rows: list[tuple[bytes, bytes, int]]) -> Value:
    """Builds a hash from triples of field, value and expiry. An expiry of 0 or less means none."""
    content = {field: value for field, value, _ in rows}
    if len(content) != len(rows):
        raise BadFormat
    if any(at_ms > _EXPIRY_MAX for _, _, at_ms in rows):
        raise ExpiryTooLate
    return Value(HASH, content, {field: at_ms for field, _, at_ms in rows if at_ms > 0})


def _time(source: Reader) -> int:
    return int(_TIME.unpack(source.take(_TIME.size))[0])


def _hash_of_valkey(source: Reader) -> list[tuple[bytes, bytes, int]]:
    return [(source.string(), source.string(), _time(source)) for _ in source.items()]


def _hash_with_delays(source: Reader) -> list[tuple[bytes, bytes, int]]:
    base, rows = _time(source), []
    for _ in source.items():
        delay = source.length()
        rows.append((source.string(), source.string(), base + delay - 1 if delay else 0))
    return rows


def _packed_hash_with_expiries(source: Reader) -> list[tuple[bytes, bytes, int]]:
    _time(source)
    words = unpack(source, listpack)
    try:
        return list(zip(words[::3], words[1::3], map(int, words[2::3]), strict=True))
    except ValueError:
        raise BadFormat from None


def _old_sorted_set(source: Reader) -> dict[bytes, float]:
    pairs = [(source.string(), _text_score(source)) for _ in source.items()]
    return _scores([member for member, _ in pairs], [score for _, score in pairs])


def _sorted_set(source: Reader) -> dict[bytes, float]:
    rows, size = checked(source.strings(1, _SCORE.size), source.check), _SCORE.size
    return _scores([row[:-size] for row in rows], [_SCORE.unpack(row[-size:])[0] for row in rows])


def _packed_scores(words: list[bytes]) -> dict[bytes, float]:
    try:
        return _scores(words[::2], map(float, words[1::2]))
    except ValueError:
        raise BadFormat from None


def _ziplists(source: Reader) -> list[bytes]:
    nodes = [reserve(source, ziplist) for _ in range(source.length())]
    return list(chain.from_iterable(map(call, nodes)))


def _nodes(source: Reader) -> list[bytes]:
    nodes = [_node(source) for _ in range(source.length())]
    return list(chain.from_iterable(map(call, nodes)))


def _node(source: Reader) -> Callable[[], list[bytes]]:
    """Reads one quicklist node and returns a function that parses it, so that size limits are checked first."""
    kind = source.length()
    if kind == _PACKED:
        return reserve(source, listpack)
    if kind == _PLAIN and (item := source.string()):
        return lambda: [item]
    raise BadFormat


CODECS: Final = TypeTable({
    STRING: Codec(lambda string: (STRING_CODE, encode_string(string))),
    LIST: Codec(lambda items: (1, _counted(encode_strings(items)))),
    SET: Codec(lambda members: (2, _counted(encode_strings(members)))),
    SORTED_SET: Codec(_encode_sorted_set),
    HASH: Codec(_encode_hash),
    STREAM: Codec(streams.encode_stream),
    JSON: Codec(lambda text: (modules.CODE, encode_document(text)), decode_document),
    BLOOM: Codec(encode_filter, decode_filter),
})  # fmt: skip
MODULE_TYPES: Final = {DATA_TYPES[code].name: code for code, codec in CODECS.items() if codec.decode_module}
"""The type codes of the supported module types, by name."""

_READERS: Final[dict[int, tuple[int, Callable[[Reader], Any]]]] = {
    STRING_CODE: (STRING, Reader.string),
    1: (LIST, Reader.strings),
    2: (SET, lambda source: _members(source.strings(), source)),
    3: (SORTED_SET, _old_sorted_set),
    4: (HASH, _hash),
    5: (SORTED_SET, _sorted_set),
    9: (HASH, lambda source: _pairs(unpack(source, zipmap))),
    10: (LIST, lambda source: unpack(source, ziplist)),
    11: (SET, lambda source: unpack(source, intset)),
    12: (SORTED_SET, lambda source: _packed_scores(unpack(source, ziplist))),
    13: (HASH, lambda source: _pairs(unpack(source, ziplist))),
    14: (LIST, _ziplists),
    16: (HASH, lambda source: _pairs(unpack(source, listpack))),
    17: (SORTED_SET, lambda source: _packed_scores(unpack(source, listpack))),
    18: (LIST, _nodes),
    20: (SET, lambda source: _members(unpack(source, listpack), source)),
    **{code: (STREAM, partial(streams.decode_stream, version=version)) for code, version in streams.CODES.items()},
}
_EXPIRING_HASHES: Final = (  # for Redis and for Valkey, whose codes differ from 22 on
    {EXPIRING_HASH: _hash_with_delays, 25: _packed_hash_with_expiries},
    {22: _hash_of_valkey},
)
