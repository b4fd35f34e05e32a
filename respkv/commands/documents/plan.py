"""`Plan`: the changes of one command to one document, validated before the first is made."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from respkv.documents.codec import (
    DOCUMENT_BYTES_MAX,
    Json,
    check_depth,
    copy_of,
    printer,
    too_large,
)
from respkv.documents.paths import Location
from respkv.documents.selectors import Budget
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import MODULE

ABSENT: Final[Any] = object()
"""The value of a member or a document that does not exist."""

_CHANGE_WORK: Final = 5
_BYTES_PER_WORK: Final = 64


class Plan:
    """Changes to the document at `key`. Each location refers to the document as the earlier changes leave it.

    The methods raise RespError beyond the limits on depth and work. The size may exceed its limit until `check_size`,
    by as much as later changes could remove.
    Values are copied when they are applied, so one value may be planned for many locations. `argument_bytes` is the
    size of the text from which they were parsed.

    Attributes:
        to_text: prints a part of the document or of those values.
    """

    def __init__(self, db: Db, key: bytes, argument_bytes: int = 0) -> None:
        self.budget = Budget(db.suspender.check)
        self._db, self._key = db, key
        self._document = db.collection(DocumentValue, key)
        self._size_bytes = 0 if self._document is None else self._document.size_bytes
        self._removable_bytes = self._stored_bytes = self._size_bytes
        self.to_text = printer(self._size_bytes + argument_bytes, db.suspender.check)
        self._changes: list[tuple[str, Location, tuple[Any, ...]]] = []
        self._draft: list[Any] = []  # the result of `content`, in a list so that the root has a parent too
        self._drafted = 0
        self._copies: dict[int, Any] = {}  # the containers of the draft that the document does not share, by id

    @property
    def exists(self) -> bool:
        return self._document is not None or bool(self._changes)

    @property
    def growth_bytes(self) -> int:
        return self._size_bytes - self._stored_bytes

    def content(self) -> Any:
        """The document after the planned `put` and `remove` calls, or `ABSENT`. The caller must not modify it."""
        if not self._draft:
            self._draft = [ABSENT if self._document is None else self._document.content()]
        for method, location, arguments in self._changes[self._drafted :]:
            parent: Any = self._draft
            step: str | int = 0
            for following in location:
                if id(parent[step]) not in self._copies:
                    self.budget.spend(1 + len(parent[step]) // _BYTES_PER_WORK)
                    parent[step] = copy = parent[step].copy()
                    self._copies[id(copy)] = copy
                parent, step = parent[step], following
            if method == "put":
                parent[step] = arguments[0]
            else:
                assert method == "remove"
                del parent[step]
        self._drafted = len(self._changes)
        return self._draft[0]

    def put(self, location: Location, value: Json, replaced: Json) -> None:
        """Replaces the value `replaced`, or adds a member if that is `ABSENT`."""
        growth_bytes = self._measure(value, len(location) or None)  # `parse` has checked a whole document
        if not location:
            growth_bytes -= self._size_bytes
        elif replaced is ABSENT:
            growth_bytes += self._measure(location[-1]) + len(b":,")
        else:
            growth_bytes -= self._measure(replaced)
        self._add(growth_bytes, "put", location, value)

    def remove(self, location: Location, removed: Json) -> None:
        name_bytes = self._measure(location[-1]) if isinstance(location[-1], str) else 0
        self._add(-name_bytes - self._measure(removed), "remove", location)

    def splice(self, location: Location, start: int, removed: int, items: list[Json]) -> None:
        growth_bytes = self._measure(items, len(location)) - 1 if items else 0  # one comma instead of two brackets
        self._add(growth_bytes, "splice", location, start, removed, items)

    def append(self, location: Location, text: str) -> None:
        self._add(self._measure(text) - len(b'""'), "append", location, text)

    def _measure(self, value: Json, depth: int | None = None) -> int:
        """Returns the printed size of `value`. If `depth` is given, it must fit below that many arrays and objects."""
        text = self.to_text(value)
        self.budget.spend(len(text) // _BYTES_PER_WORK)
        if depth is not None:
            check_depth(text, depth, self._db.suspender.check)
        return len(text)

    def _add(self, growth_bytes: int, method: str, location: Location, *arguments: Any) -> None:
        self.budget.spend(_CHANGE_WORK)
        self._size_bytes += growth_bytes
        if self._size_bytes - self._removable_bytes > DOCUMENT_BYTES_MAX:
            raise too_large()
        self._changes.append((method, location, arguments))

    def check_size(self) -> None:
        if self._size_bytes > DOCUMENT_BYTES_MAX:
            raise too_large()
        self._removable_bytes = self._size_bytes

    def apply(self, event: bytes) -> bool:
        """Checks the size, makes the changes and emits the keyspace event `event`. Returns whether there were any."""
        self.check_size()
        db, document, to_text = self._db, self._document, self.to_text
        for method, location, arguments in self._changes:
            if document is None:
                db.set_collection(DocumentValue, self._key, to_text(arguments[0]))
                document = db.collection(DocumentValue, self._key)
            else:
                copies = [copy_of(each, to_text, db.before_parsing) for each in arguments]
                getattr(document, method)(location, *copies, to_text)
            db.suspender.check()
        if self._changes:
            db.notify(MODULE, event, self._key)
        return bool(self._changes)


def outermost(matches: dict[Location, Any], budget: Budget) -> Iterator[tuple[Location, Any]]:
    """Yields the matches that are not inside another one."""
    depths = set(map(len, matches))
    for location, value in matches.items():
        budget.spend(len(depths))
        if not any(location[:depth] in matches for depth in depths if depth < len(location)):
            yield location, value
