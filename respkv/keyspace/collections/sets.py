"""The interface through which commands read and change sets."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.values import Mapping
from respkv.keyspace.values import SET


class SetValue(Mapping):
    """A set, represented as a mapping from each member to `True`."""

    __slots__ = ()
    type = SET
    encoding_names = ("intset", "hashtable")

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        return Fields(cls.type, key, dict.fromkeys(items, True))

    def content(self) -> Any:
        return self.fields()

    def listed_fields(self) -> Iterable[bytes]:
        return self._as_intset() or super().listed_fields()

    def _in_redis_order(self) -> dict[bytes, Any] | None:
        members = self._as_intset()
        return dict.fromkeys(members, True) if members else None

    def _as_intset(self) -> list[bytes] | None:
        return self._db.encodings.as_intset(self.fields(), len(self))

    def add(self, member: bytes) -> bool:
        """Adds `member` and returns whether it is new."""
        return self.put(member, True)
