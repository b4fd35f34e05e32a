"""Lets a slow query read one state of an index while the shard goes on applying writes."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import TYPE_CHECKING, Any, Final

from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check, Suspender
from respkv.keyspace.values import TREE_FLAG, ReadNeedsLog
from respkv.search.contents import Contents

if TYPE_CHECKING:
    from respkv.search.index import Index

KEPT_BYTES_MAX: Final = 16 << 20
_KEY_BYTES: Final = 300  # what keeping a document costs besides its value


class PinLost(ReadNeedsLog):
    """The pinned state is gone, so the query must run again while writes wait."""


class Pin:
    """A *pin* keeps an index from changing: written keys stay pending, and the pin keeps their earlier contents.

    `pending` follows the index's pending keys. `db` must have no write transaction, and `suspender` is the query's.

    Attributes:
        is_ready: the index has caught up, and no longer changes.
        is_lost: something else had to change the index.
    """

    def __init__(self, index: Index, pending: Container[bytes], db: Db, suspender: Suspender) -> None:
        self.is_ready = self.is_lost = False
        self._index = index
        self._pending = pending
        self._db = db
        self._contents = Contents(db.engine, self.before_parsing, db)
        self._suspender = suspender
        self._kept: dict[bytes, Callable[[], Any]] = {}
        self._room_bytes = KEPT_BYTES_MAX

    def check(self) -> None:
        self._suspender.check()
        if self.is_lost:
            raise PinLost

    def before_parsing(self, text_bytes: int) -> None:
        self._db.before_parsing(text_bytes, self._suspender)
        if self.is_lost:
            raise PinLost

    def keep(self, keys: Iterable[bytes]) -> None:
        """Takes the keys that one entry is about to write. It skips contents that would delay the entry for long."""
        engine, tunables = self._db.engine, self._db.tunables
        kept_max = len(self._kept) + tunables.index_pending_keys_max
        for key in keys if self.is_ready else ():
            if key in self._kept or key in self._pending or self._index.number_of(key) is None:
                continue
            if len(self._kept) >= kept_max or self._room_bytes <= 0:
                return
            measure = engine.measure(key, engine.bucket_of(key))
            size_bytes = tunables.large_string_bytes if measure is None else measure.value_bytes
            if size_bytes <= self._room_bytes and not engine.type_of(key) & TREE_FLAG:
                self._room_bytes -= size_bytes + _KEY_BYTES
                self._kept[key] = self._contents.load(key, lambda: None)

    def content(self, key: bytes, check: Check) -> Any:
        """Returns the content that the document `key` had when the pin became ready."""
        if key in self._kept:
            return self._kept[key]()

        def check_unchanged() -> None:
            check()
            if key in self._pending and key not in self._kept:
                raise PinLost

        check_unchanged()
        return self._kept[key]() if key in self._kept else self._contents.whole(key, check_unchanged)
