"""Hashes as commands see them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from respkv.fileio.checksum import crc32
from respkv.keyspace.collections.pages import Fields, earliest
from respkv.keyspace.collections.tree import Node, Root, count_items
from respkv.keyspace.collections.values import Mapping
from respkv.keyspace.values import HASH, InDoubt
from respkv.reply_limit import Meter

_PAGE_COST: Final = 50  # to look at a page and to write it takes as long as to look at so many fields


class HashValue(Mapping):
    """Fields with a value each. They may expire (`respkv.keyspace.collections.timers`)."""

    __slots__ = ()
    type = HASH

    def _page(self, field: bytes) -> Fields:
        root: Any = self.root
        page: Fields = self._way(0, crc32(field))[1] if type(root) is Root else root
        return page

    def get(self, field: bytes) -> bytes | None:
        """Raises `InDoubt` if it has expired and this is not a run."""
        page = self._page(field)
        value: bytes | None = page.data.get(field)
        if page.expiries and self._has_expired(page.expiries, field):
            if self._db.batch is None:
                raise InDoubt
            return None
        return value

    def listed_items(self) -> dict[bytes, bytes]:
        """All fields and values, for a reply. Raises RespError at the reply size limit."""
        root: Any = self.root
        if type(root) is not Root:
            return dict(root.data)
        items: dict[bytes, bytes] = {}
        meter = Meter()
        for page, _ in self._pages(root, 0):
            meter.add_strings(page.data)
            meter.add_strings(page.data.values())
            items.update(page.data)
        return items

    def expire_at_ms(self, field: bytes) -> int:
        """When a field expires; 0 if never."""
        page = self._page(field)
        return page.expiries.get(field, 0) if page.expiries else 0

    def expire(self, field: bytes, at_ms: int) -> None:
        """Lets a field that is there expire then; at 0: never."""
        self._change()
        path, page = self._way(0, crc32(field))
        page.expire(field, at_ms)
        count_items(path, 0)

    def replace(self, field: bytes, value: bytes) -> None:
        """`put`, which leaves the expiry as it is."""
        at_ms = self.expire_at_ms(field)
        self.put(field, value)
        if at_ms > self._db.now_ms:
            self.expire(field, at_ms)

    def expiries(self) -> Iterator[tuple[bytes, int]]:
        """The fields that will expire, and when."""
        root: Any = self.root
        for page in [root] if isinstance(root, Fields) else (page for page, _ in self._pages(root, 0)):
            yield from (page.expiries or {}).items()

    def remove_expired(self, fields_max: int) -> tuple[int, int]:
        """Looks at about so many fields, and removes those that have expired. Returns how many it has removed, and how
        many it has looked at; a page counts for some more."""
        self._change()
        root: Any = self.root
        if isinstance(root, Root):
            removed, looked = self._remove_expired(root, root.tops[0], fields_max)
            root.due_ms = root.tops[0].due_ms
        else:
            removed, looked = self._remove_from(root)
        self._removed()
        return removed, looked

    def _remove_expired(self, root: Root, node: Node, fields_max: int) -> tuple[int, int]:
        """The same below `node`. What has expired first goes first."""
        removed = looked = 0
        now_ms = self._db.now_ms
        for _, at in sorted((due_ms, at) for at, due_ms in enumerate(node.dues) if 0 < due_ms <= now_ms):
            if looked >= fields_max:
                break
            child: Any = self._db.pages.child(root, 0, node, at)
            is_node = isinstance(child, Node)
            here = self._remove_expired(root, child, fields_max - looked) if is_node else self._remove_from(child)
            count_items([(node, at)], -here[0])
            node.tell(at, child.due_ms)
            removed, looked = removed + here[0], looked + here[1]
        node.due_ms = earliest(node.dues)
        return removed, looked

    def _remove_from(self, page: Fields) -> tuple[int, int]:
        count = len(page)
        return page.remove_due(self._db.now_ms), count + _PAGE_COST
