"""JSON documents, as commands read and change them. The module `document_pages` describes how they are stored."""

from __future__ import annotations

from functools import partial
from typing import Any

from respkv.documents.codec import Json, Printer, serialize
from respkv.documents.paths import Location
from respkv.keyspace.collections.document_pages import APPEND, PUT, REMOVE, SPLICE, Document
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.values import JSON


class DocumentValue(Collection):
    """A JSON document. Any JSON value is one, including `null` and `{}`, so no change deletes the key.

    Every location must exist, except that `put` may name a new member of an object. Inserted values become part of the
    document, so the caller must not use them again. The caller also checks the limits on size and depth, and if the
    document or the values may be large, passes a `respkv.documents.codec.printer` as `to_text`.
    """

    __slots__ = ()
    type = JSON
    encoding_names = ("raw",)
    root: Document

    @classmethod
    def page_of(cls, key: bytes, items: Json | bytes) -> Page:
        """`items` is a JSON value, which is copied, or the result of `serialize` for one."""
        text = items if isinstance(items, bytes) else serialize(items)
        return Document(JSON, key, len(text), text)

    @property
    def size_bytes(self) -> int:
        """The length of `text()`."""
        return self.root.size_bytes

    def is_larger_than(self, bytes_max: int) -> bool:
        return self.size_bytes > bytes_max

    def text(self) -> bytes:
        """The document as compact JSON. Needs no parsing or serializing unless the document has changed in part."""
        root = self.root
        if not root.text:
            self.content()
            root.image(partial(self._db.before_parsing, 0))
            self._db.pages.recount(root)
        return root.text

    def exported(self) -> bytes:
        return self.text()

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        return 0, [self.text()]

    def content(self) -> Json:
        """The parsed document, which the caller must not modify. Later changes may modify it in place."""
        root = self.root
        if not root.expansion:
            root.parse(self._db.before_parsing)
            self._db.pages.recount(root)
        value: Json = root.value
        return value

    def put(self, location: Location, value: Json, to_text: Printer = serialize) -> None:
        """Replaces the value at `location`, or adds it to an object as the last member."""
        if not location:
            text = to_text(value)
            self._change()
            self.root.replace(text)
            self._db.retain(self.key, len(text))
            return
        parent, step = self._at(location[:-1]), location[-1]
        if isinstance(parent, dict) and step not in parent:
            growth_bytes = len(to_text(step)) + len(b":") + len(to_text(value)) + bool(parent)
        else:
            growth_bytes = len(to_text(value)) - len(to_text(parent[step]))
        self._operate(to_text, growth_bytes, PUT, location, value)

    def remove(self, location: Location, to_text: Printer = serialize) -> None:
        """Removes the value at `location`, which is not the root, from its object or array."""
        parent, step = self._at(location[:-1]), location[-1]
        name_bytes = len(to_text(step)) + len(b":") if isinstance(parent, dict) else 0
        self._operate(to_text, -(name_bytes + len(to_text(parent[step])) + (len(parent) > 1)), REMOVE, location)

    def splice(
        self, location: Location, start: int, removed: int, items: list[Json], to_text: Printer = serialize
    ) -> None:
        """Replaces `removed` elements of the array at `location`, from index `start` on, with `items`."""
        array = self._at(location)
        taken = array[start : start + removed]
        growth_bytes = len(to_text(items)) - len(to_text(taken))
        if len(taken) < len(array):  # a comma separates a range from the other elements
            growth_bytes += bool(items) - bool(taken)
        self._operate(to_text, growth_bytes, SPLICE, location, start, removed, items)

    def append(self, location: Location, text: str, to_text: Printer = serialize) -> None:
        """Appends `text` to the string at `location`."""
        self.content()
        self._operate(to_text, len(to_text(text)) - len(b'""'), APPEND, location, text)

    def _at(self, location: Location) -> Any:
        value: Any = self.content()
        for step in location:
            value = value[step]
        return value

    def _operate(self, to_text: Printer, growth_bytes: int, code: int, location: Location, *arguments: Any) -> None:
        self._change()
        if self.root.loan is not None:
            self.root.unshare(self._db.before_parsing)
        self.root.change(to_text, growth_bytes, code, location, *arguments)
        if growth_bytes > 0:
            self._db.retain(self.key, growth_bytes)
