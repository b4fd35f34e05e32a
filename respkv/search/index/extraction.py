"""Finds a field's values in a document's content, and checks their types."""

from __future__ import annotations

import math
from typing import Any, Final

from respkv.keyspace.suspension import Check, map_in_chunks

# The limits bound the parts of indexing a document that cannot be suspended.
VALUES_MAX: Final = 100_000
"""The most tags, numbers, positions and vectors that one document may have, and the most strings in one field."""
STRINGS_BYTES_MAX: Final = 8 << 20
"""The most bytes that one document may have in one TAG or TEXT field."""
VECTORS_MAX: Final = 10_000
"""The most vectors that one document may have in one field."""

_JSON_TYPES: Final[dict[type, str]] = {
    dict: "an object",
    list: "an array",
    str: "a string",
    int: "a number",
    float: "a number",
    bool: "a boolean",
}


class NotIndexable(Exception):
    """A document cannot be indexed, and is left out of the index. The only argument is the reason."""


class TooLarge(NotIndexable):
    """A document exceeds a limit that Redis lacks, so a result without it would be incomplete."""


def check_count(count: int) -> None:
    if count > VALUES_MAX:
        raise TooLarge(f"the document has more than {VALUES_MAX} values")


def scalars(found: list[Any]) -> list[Any]:
    """The values in what a path or a hash field yields: a single array stands for its elements, and null for none."""
    if len(found) == 1 and type(found[0]) is list:
        found = found[0]
    check_count(len(found))
    return [value for value in found if value is not None]


def strings(found: list[Any], *, accepts_booleans: bool) -> list[bytes]:
    if len(found) == 1 and type(found[0]) is bytes and len(found[0]) <= STRINGS_BYTES_MAX:  # a hash field
        return found
    texts = []
    size = 0
    for value in scalars(found):
        if type(value) is bool and accepts_booleans:
            value = b"true" if value else b"false"
        elif type(value) is str:
            value = encode(value[: STRINGS_BYTES_MAX + 1])
        elif type(value) is not bytes:
            raise NotIndexable(f"Invalid JSON type: expected a string, but found {_JSON_TYPES[type(value)]}")
        size += len(value)
        if size > STRINGS_BYTES_MAX:
            raise TooLarge(f"the field is longer than {STRINGS_BYTES_MAX} bytes")
        texts.append(value)
    return texts


def numbers(found: list[Any], check: Check) -> list[float]:
    values = found if type(found[0]) is bytes else scalars(found)
    return [_number(values[0])] if len(values) == 1 else map_in_chunks(_number, values, check)


def _number(value: Any) -> float:
    if type(value) not in (bytes, int, float):
        raise NotIndexable(f"Invalid JSON type: expected a number, but found {_JSON_TYPES[type(value)]}")
    try:
        # Unlike Redis, Python accepts underscores and surrounding spaces.
        is_malformed = type(value) is bytes and (len(value) > 5000 or b"_" in value or value != value.strip())
        number = math.nan if is_malformed else float(value)
    except (ValueError, OverflowError):
        number = math.nan
    if math.isnan(number):
        shown = value[:64].decode(errors="backslashreplace") if type(value) is bytes else "too large"
        raise NotIndexable(f"Invalid numeric value: '{shown}'")
    return number


def vectors(found: list[Any]) -> list[Any]:
    """The unparsed vectors in what a path or a hash field yields. A single array of arrays stands for its elements."""
    if len(found) == 1 and type(found[0]) is list and found[0] and type(found[0][0]) is list:
        found = found[0]
    if len(found) > VECTORS_MAX:
        raise TooLarge(f"the field has more than {VECTORS_MAX} vectors")
    present = [value for value in found if value is not None]
    for value in present:
        if type(value) not in (bytes, list):
            raise NotIndexable(f"Invalid JSON type: expected an array, but found {_JSON_TYPES[type(value)]}")
    return present


def encode(text: str) -> bytes:
    """Encodes text as UTF-8. Surrogate escapes become the invalid bytes that they stand for."""
    return text.encode(errors="surrogateescape")


def fold(text: bytes) -> bytes:
    """Converts UTF-8 to lower case, with one form of the Greek sigma. Invalid bytes stay as they are."""
    if text.isascii():
        return text.lower()
    # Unlike `casefold`, this keeps letters such as the German sharp s, as Redis does and the stemmers expect.
    return encode(text.decode(errors="surrogateescape").lower().replace("\u03c2", "\u03c3"))
