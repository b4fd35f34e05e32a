"""The interface through which commands read and change hashes.

A large hash is a B+ tree whose leaf pages hold its fields.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from respkv.fileio.checksum import crc32
from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.pages import earliest
from respkv.keyspace.collections.tree import Root, TreeNode, count_items
from respkv.keyspace.collections.values import Mapping
from respkv.keyspace.values import HASH, ReadNeedsLog
from respkv.replies.reply_limit import Meter

_PAGE_COST: Final = 50  # visiting and writing a page costs as much as examining this many fields


class HashValue(Mapping):
    """A hash. Its fields may have expiries (`respkv.keyspace.collections.timers`)."""

    __slots__ = ()
    type = HASH
    encoding_names = ("listpack", "hashtable")

    def _page(self, field: bytes) -> Fields:
        root: Any = self.root
        page: Fields = self._descend(0, crc32(field))[1] if type(root) is Root else root
        return page

    def get(self, field: bytes) -> bytes | None:
        """The value of `field`; None if it is absent. Outside a write transaction, raises `ReadNeedsLog` for an expired
        field, so that the read is repeated through the Raft log."""
        root: Any = self.root
        page = self._page(field) if type(root) is Root else root
        value: bytes | None = page.data.get(field)
        if page.expiries and self._has_expired(page.expiries, field):
            if self._db.batch is None:
                raise ReadNeedsLog
            return None
        return value

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        """The last items are the expiries of the fields."""
        position, pairs = self.scan(position, count)
        return position, pairs if position or not self.root.due_ms else [*pairs, *self.expiries()]

    def put_all(self, words: Sequence[bytes]) -> int:
        """Sets fields and returns how many are new. `words` holds alternating fields and values."""
        root: Any = self.root
        if type(root) is Root or root.expiries:
            return sum(map(self.put, words[::2], words[1::2]))
        self._change()
        data, rest, bytes_max = root.data, iter(words), self._db.encodings.hash_bytes
        count = len(data)
        for field in rest:
            if len(data.get(field, b"")) > bytes_max:
                root.was_large = True
            root.put(field, next(rest))
        return len(data) - count

    def listed_items(self) -> dict[bytes, bytes]:
        """All fields and values, for a reply. Raises RespError at the reply size limit."""
        root: Any = self.root
        if type(root) is not Root:
            return dict(root.data)
        items: dict[bytes, bytes] = {}
        meter = Meter(self._db.tunables)
        for page, _ in self._pages(root, 0):
            meter.add_strings(page.data)
            meter.add_strings(page.data.values())
            items.update(page.data)
        return items

    def listed_values(self) -> list[bytes]:
        """All values, for a reply. Raises RespError at the reply size limit."""
        values, meter = list[bytes](), Meter(self._db.tunables)
        for data in self.by_page():
            meter.add_strings(data.values())
            values += data.values()
        return values

    def expire_at_ms(self, field: bytes) -> int:
        """When `field` expires; 0 if it has no expiry."""
        page = self._page(field)
        return page.expiries.get(field, 0) if page.expiries else 0

    def expire(self, field: bytes, at_ms: int) -> None:
        """Sets the expiry of an existing field; 0 removes it."""
        self._change()
        path, page = self._descend(0, crc32(field))
        page.expire(field, at_ms)
        count_items(path, 0)

    def replace(self, field: bytes, value: bytes) -> None:
        """Sets the value of `field` and, unlike HSET, keeps its expiry."""
        at_ms = self.expire_at_ms(field)
        self.put(field, value)
        if at_ms > self._db.now_ms:
            self.expire(field, at_ms)

    def expiries(self) -> Iterator[tuple[bytes, int]]:
        """Yields each field that has an expiry, with that time."""
        root: Any = self.root
        for page in [root] if isinstance(root, Fields) else (page for page, _ in self._pages(root, 0)):
            yield from (page.expiries or {}).items()

    def remove_expired(self, fields_max: int) -> tuple[int, int]:
        """Examines about `fields_max` fields and removes the expired ones. Returns the number removed and the work
        done: the fields examined, plus `_PAGE_COST` for each page visited."""
        self._change()
        root: Any = self.root
        if isinstance(root, Root):
            removed, examined = self._remove_expired(root, root.tops[0], fields_max)
            root.due_ms = root.tops[0].due_ms
        else:
            removed, examined = self._remove_from(root)
        self._removed()
        return removed, examined

    def _remove_expired(self, root: Root, node: TreeNode, fields_max: int) -> tuple[int, int]:
        """Does `remove_expired` for the subtree of `node`, starting with the child with the earliest field expiry."""
        removed = examined = 0
        now_ms = self._db.now_ms
        for _, at in sorted((due_ms, at) for at, due_ms in enumerate(node.child_due_ms) if 0 < due_ms <= now_ms):
            if examined >= fields_max:
                break
            child: Any = self._db.pages.child(root, 0, node, at)
            is_node = isinstance(child, TreeNode)
            here = self._remove_expired(root, child, fields_max - examined) if is_node else self._remove_from(child)
            count_items([(node, at)], -here[0])
            node.child_due_ms[at], node.changed[at] = child.due_ms, -1  # -1 writes it even if its count is unchanged
            removed, examined = removed + here[0], examined + here[1]
        node.due_ms = earliest(node.child_due_ms)
        return removed, examined

    def _remove_from(self, page: Fields) -> tuple[int, int]:
        removed, examined = page.remove_due(self._db.now_ms)
        return removed, examined + _PAGE_COST
