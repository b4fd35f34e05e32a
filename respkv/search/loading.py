"""The values of a document as RETURN and LOAD give them.

Up to dialect 2, a JSON path gives its first value, and a string has no quotes. From dialect 3 on, it gives a JSON array
of all its values. A number outside such an array is formatted as in Redis, unless that could round it.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from respkv.documents.codec import DOCUMENT_BYTES_MAX, Json, Printer, printer, serialize_each
from respkv.documents.lazy_free import is_held
from respkv.documents.paths import compile_path
from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.contents import LargeHash
from respkv.search.schema import Definition, NumericField

ARRAYS_DIALECT: Final = 3
_NUMBER_DIGITS_MAX: Final = 12  # that Redis prints of a fraction


def load(definition: Definition, content: Any, name: bytes, dialect: int, check: Check) -> bytes | None:
    """The value of a field of the index, a hash field or a JSONPath; None if the document has none.

    Raises RespError if the path is malformed.
    """
    if not definition.on_json:
        field = definition.field_named(name)
        value: bytes | None = content.get(name if field is None else field.identifier)
        return value
    if not (values := _values(definition, content, name, check)):
        return None
    if dialect < ARRAYS_DIALECT:
        return _text(values[0], printer_for(content, check))
    return _array(values, content, check)


class Absent(Enum):
    """Distinguishes a value that the document lacks from a JSON null."""

    VALUE = 0


def returned(
    definition: Definition, content: Any, name: bytes, dialect: int, check: Check
) -> bytes | float | Absent | None:
    """Like `load`, but a short number is not formatted yet, and None is a JSON null."""
    field = definition.field_named(name)
    if not definition.on_json:
        text: bytes | None = content.get(name if field is None else field.identifier)
        if text is None:
            return Absent.VALUE
        return _number(text) if isinstance(field, NumericField) else text
    if not (values := _values(definition, content, name, check)):
        return Absent.VALUE
    value = values[0]
    if dialect >= ARRAYS_DIALECT:
        # Redis takes the only value of a SORTABLE field from the index, which has no array around it.
        if not (getattr(field, "sortable", False) and len(values) == 1 and not isinstance(value, list)):
            return Absent.VALUE if value == [] else _array(values, content, check)
        if value is None:
            return Absent.VALUE
        if isinstance(value, bool):
            return b"true" if value else b"false"
    text = _text(value, printer_for(content, check))
    return _number(text) if text and isinstance(value, int | float) else text


def _number(text: bytes) -> bytes | float:
    try:
        return float(text) if len(text) <= _NUMBER_DIGITS_MAX else text
    except ValueError:  # a NOINDEX field may hold any text
        return text


def expanded(definition: Definition, content: Json, name: bytes, check: Check, charge: Callable[[int], None]) -> Any:
    """All values of a JSON field or path as FORMAT EXPAND gives them, or `Absent.VALUE`.

    `charge` gets the length of each element, and raises to stop: a path can select one large value many times.
    """

    def expand(value: Any) -> Any:
        value = value.encode() if isinstance(value, str) else value
        charge(len(value) if isinstance(value, bytes) else 0)
        if isinstance(value, list):
            return [expand(each) for chunk in in_chunks(value, check) for each in chunk]
        if isinstance(value, dict):
            return {expand(key): expand(each) for chunk in in_chunks(value.items(), check) for key, each in chunk}
        return expanded_number(float(value)) if isinstance(value, int | float) else value

    values = _values(definition, content, name, check)
    return expand(values) if values and values[0] != [] else Absent.VALUE


def expanded_number(number: float) -> int | float:
    return int(number) if number.is_integer() and abs(number) < 1 << 63 else number


def load_all(definition: Definition, content: Any, dialect: int, check: Check) -> dict[bytes, bytes]:
    """All fields of a hash, or the whole of a JSON document under the name `$`."""
    if not definition.on_json:
        return content.read_all() if isinstance(content, LargeHash) else dict(content)
    text = printer_for(content, check)(content)
    return {b"$": b"[%b]" % text if dialect >= ARRAYS_DIALECT else text}


def _values(definition: Definition, content: Json, name: bytes, check: Check) -> list[Json]:
    field = definition.field_named(name)
    if field is None and not name.startswith(b"$"):
        return []
    return compile_path(name if field is None else field.identifier).values(content, check)


def _array(values: list[Json], content: Json, check: Check) -> bytes:
    return b"[%b]" % b",".join(serialize_each(values, _size_bound(content), check))


def printer_for(content: Json, check: Check) -> Printer:
    """Returns a printer for the values in the document `content`."""
    return printer(_size_bound(content), check)


def _size_bound(content: Json) -> int:
    """The size to pass to `printer`. `Contents` holds every large document."""
    return DOCUMENT_BYTES_MAX if is_held(content) else 0


def _text(value: Json, to_text: Printer) -> bytes | None:
    if value is None:
        return None
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bool) or (isinstance(value, float) and value.is_integer() and abs(value) < 1 << 63):
        return b"%d" % value
    return to_text(value)
