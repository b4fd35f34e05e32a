"""The values of a document as RETURN and LOAD give them.

Up to dialect 2, a JSON path gives its first value, and a string has no quotes. From dialect 3 on, it gives a JSON array
of all its values.
"""

from __future__ import annotations

from typing import Any, Final

from respkv.documents.codec import DOCUMENT_BYTES_MAX, Json, Printer, printer, serialize_each
from respkv.documents.lazy_free import is_held
from respkv.documents.paths import compile_path
from respkv.keyspace.suspension import Check
from respkv.search.contents import LargeHash
from respkv.search.schema import Definition

_ARRAYS_DIALECT: Final = 3


def load(definition: Definition, content: Any, name: bytes, dialect: int, check: Check) -> bytes | None:
    """The value of a field of the index, a hash field or a JSONPath; None if the document has none.

    Raises RespError if the path is malformed.
    """
    field = definition.field_named(name)
    identifier = name if field is None else field.identifier
    if not definition.on_json:
        value: bytes | None = content.get(identifier)
        return value
    if field is None and not name.startswith(b"$"):
        return None
    values = compile_path(identifier).values(content, check)
    if not values:
        return None
    if dialect < _ARRAYS_DIALECT:
        return _text(values[0], printer(_size_bound(content), check))
    return b"[%b]" % b",".join(serialize_each(values, _size_bound(content), check))


def load_all(definition: Definition, content: Any, dialect: int, check: Check) -> dict[bytes, bytes]:
    """All fields of a hash, or the whole of a JSON document under the name `$`."""
    if not definition.on_json:
        return content.read_all() if isinstance(content, LargeHash) else dict(content)
    text = printer(_size_bound(content), check)(content)
    return {b"$": b"[%b]" % text if dialect >= _ARRAYS_DIALECT else text}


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
