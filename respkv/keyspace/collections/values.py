"""The base classes of the collections that commands use. They hide whether a collection is one page or a tree.

Commands get a collection from `Db`: `Db.collection` finds one, and `Db.changing` creates it if it is missing. A
collection that becomes empty deletes its key. Each type has its own module.

A *tree path* lists the nodes from the top of a tree to a leaf, each with the index of the child taken.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, filterfalse, islice
from typing import Any, ClassVar, Final, Protocol, TypeVar

from respkv.constants.tunables import Tunables
from respkv.fileio.checksum import crc32
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.pages import Bound, Page
from respkv.keyspace.collections.tree import Path, Root, TreeNode, count_items
from respkv.keyspace.suspension import CHUNK_ITEMS, Check, in_chunks
from respkv.keyspace.values import HASH, TREE_FLAG
from respkv.replies.reply_limit import Meter
from respkv.storage.batch import Batch

LOOKUPS_PER_CHECK: Final = 16
"""The number of tree lookups between two checks for whether to suspend a slow command. A check reads the clock."""
_LOOKUP_COST: Final = 4  # looking up a field in a large collection costs as much as iterating over this many

FieldFilter = Callable[[Iterable[bytes]], Iterable[bytes]]
"""Chooses the fields of a page that a scan returns."""
C = TypeVar("C", bound="Collection")


class PageSource(Protocol):
    """The part of `PageCache` that collections use."""

    check: Check
    lookups: int
    changed: dict[bytes, Page]

    def child(self, root: Root, order: int, node: TreeNode, at: int) -> Page: ...
    def empty(self, root: Root, node: TreeNode, at: int) -> Page: ...
    def recount(self, root: Page) -> None: ...


class CollectionOwner(Protocol):
    """The part of `Db` that collections and hash field expiry use."""

    now_ms: int
    tunables: Tunables
    encodings: Encodings

    @property
    def pages(self) -> PageSource: ...
    @property
    def batch(self) -> Batch | None: ...
    @property
    def written(self) -> Batch: ...
    def type_of(self, key: bytes) -> int: ...
    def expire_at_ms(self, key: bytes) -> int: ...
    def collection(self, kind: type[C], key: bytes, *, whole: bool = True) -> C | None: ...
    def open_collection(self, key: bytes, value: Collection) -> None: ...
    def set_collection(self, kind: type[Collection], key: bytes, items: Any, expire_at_ms: int) -> None: ...
    def retain(self, key: bytes | None, size: int) -> None: ...
    def before_parsing(self, text_bytes: int) -> None: ...
    def delete(self, key: bytes) -> bool: ...
    def notify(self, kind: int, event: bytes, key: bytes) -> None: ...


class Collection:
    """The collection stored under the unexpired key `key`. `root` is its only page, or the root of its tree."""

    __slots__ = ("_db", "_is_open", "key", "root")
    type: ClassVar[int]
    encoding_names: ClassVar[tuple[str, ...]]  # for OBJECT ENCODING: the only one, or the small and the large one
    may_be_empty: ClassVar[bool] = False
    content_trees: ClassVar[int] = 1  # any further tree is only an index

    def __init__(self, db: CollectionOwner, key: bytes, root: Page) -> None:
        self._db = db
        self._is_open = False
        self.key = key
        self.root = root

    def __len__(self) -> int:
        return len(self.root)

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        """Builds the page of a new collection `key` from `items`: list items, set members, a hash's dict of field to
        value, or a sorted set's dict of member to score."""
        raise NotImplementedError

    def content(self) -> Any:
        """All items, in the form that `page_of` accepts."""
        raise NotImplementedError

    def exported(self) -> Any:
        """All items, in the cheapest form that both `page_of` and `respkv.keyspace.rdb.dump` accept."""
        return self.content()

    def items(self) -> Iterable[tuple[bytes, Any]]:
        """The fields and values of a hash, set or sorted set. Lists and streams have none."""
        return ()

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        """Returns the next position and about `count` items for `respkv.keyspace.digest`. A scan starts and ends with
        position 0. Items are bytes if their order matters, and otherwise pairs of a field and its value."""
        raise NotImplementedError

    def is_larger_than(self, bytes_max: int) -> bool:
        """Whether the encoded items exceed `bytes_max`. Loads one page at a time, and stops at the limit.

        A collection of one page is not measured, because it is already in memory.
        """
        root, size = self.root, 0
        if not isinstance(root, Root):
            return False
        for order, top in enumerate(root.tops[: self.content_trees]):
            for page, _ in self._pages(root, order) if len(top) else ():
                size += len(page.image())
                if size > bytes_max:
                    return True
        return False

    def _change(self) -> None:
        """Registers the collection with the write transaction. Call this before every change."""
        if not self._is_open:
            self._is_open = True
            self._db.open_collection(self.key, self)

    def _removed(self) -> None:
        """Deletes the key if the collection has become empty. A later insert creates it again."""
        if not len(self.root):
            self._db.delete(self.key)
            self.root = self.page_of(self.key, ())
            self._is_open = False

    def _descend(self, order: int, target: Bound) -> tuple[Path, Any]:
        """Descends tree number `order` to the leaf page whose range contains the sort key `target`. Returns the path
        and the page; for a small collection, an empty path and its only page."""
        root: Any = self.root
        path: Path = []
        if not root.type & TREE_FLAG:
            return path, root
        pages = self._db.pages
        pages.lookups += 1
        if not pages.lookups % LOOKUPS_PER_CHECK:
            pages.check()
        node = root.tops[order]
        while True:
            at = bisect_right(node.bounds, target, 1) - 1
            path.append((node, at))
            child = root.newer.get(node.numbers[at])
            if child is None:
                child = pages.child(root, order, node, at)
            if not node.height:
                return path, child
            node = child

    # --- large collections

    def path_to(self, root: Root, order: int, position: int) -> tuple[Path, int]:
        """The path to the leaf page that holds the item at `position`, and the item's position within that page."""
        path: Path = []
        node: Any = root.tops[order]
        while True:
            at, position = node.find(position)
            path.append((node, at))
            if not node.height:
                return path, position
            child = root.newer.get(node.numbers[at])
            node = self._db.pages.child(root, order, node, at) if child is None else child

    def _pages(self, root: Root, order: int, start: int = 0) -> Iterator[tuple[Any, int]]:
        """Yields the leaf pages from the one that holds position `start` on, each with the offset at which to start
        reading it: that of `start` in the first page, and 0 in the others."""
        path, offset = self.path_to(root, order, start)
        yield self._db.pages.child(root, order, *path[-1]), offset
        while path:
            node, at = path.pop()
            if at + 1 == len(node):
                continue
            at += 1
            path.append((node, at))
            child = self._db.pages.child(root, order, node, at)
            while isinstance(child, TreeNode):
                path.append((child, 0))
                child = self._db.pages.child(root, order, child, 0)
            yield child, 0


class Mapping(Collection):
    """The base of hashes, sets and sorted sets: a map from fields to values, partitioned into pages by field
    checksum."""

    __slots__ = ()

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        return Fields(cls.type, key, dict(items))

    def content(self) -> Any:
        return self.items()

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        return self.scan(position, count)

    def get(self, field: bytes) -> Any:
        """The value of `field`; None if it is absent."""
        root: Any = self.root
        return (self._descend(0, crc32(field))[1] if type(root) is Root else root).data.get(field)

    def __contains__(self, field: bytes) -> bool:
        return self.get(field) is not None

    def put(self, field: bytes, value: Any) -> bool:
        """Sets `field` and returns whether it is new."""
        root: Any = self.root
        path, page = self._descend(0, crc32(field)) if type(root) is Root else (None, root)
        before = page.data.get(field)
        if before is True:  # a member of a set
            return False
        if not self._is_open:
            self._change()
        is_new = before is None
        if path:
            count_items(path, is_new)
        if not is_new:
            if type(before) is bytes and len(before) > self._db.encodings.hash_bytes:
                root.was_large = True
            is_new = bool(page.expiries) and self._has_expired(page.expiries, field)
        page.put(field, value)
        return is_new

    def _has_expired(self, expiries: dict[bytes, int], field: bytes) -> bool:
        """Whether `field` has expired, although it is not removed yet."""
        return 0 < expiries.get(field, 0) <= self._db.now_ms

    def pop(self, field: bytes) -> Any:
        """Removes `field` and returns its value; None if it is absent."""
        path, page = self._descend(0, crc32(field))
        value = page.data.get(field)
        if page.expiries and self._has_expired(page.expiries, field):
            return None
        if value is not None:
            self._change()
            root = self.root
            if not root.was_large:
                root.was_large = self._db.encodings.is_large_with(self.type, len(root), field, value)
            page.pop(field)
            if path:
                count_items(path, -1)
            if not page.data:
                self._removed()
        return value

    def items(self) -> Iterable[tuple[bytes, Any]]:
        """All fields and values, in no particular order. The collection must not change meanwhile."""
        root = self.root
        if isinstance(root, Root):
            return chain.from_iterable(map(dict.items, self.by_page()))
        assert isinstance(root, Fields)
        return root.data.items()

    def fields(self) -> Iterable[bytes]:
        root = self.root
        if isinstance(root, Root):
            return chain.from_iterable(self.by_page())
        assert isinstance(root, Fields)
        return root.data

    def by_page(self) -> Iterable[dict[bytes, Any]]:
        """The fields and values of each page, which the caller must not modify."""
        root: Any = self.root
        return (page.data for page, _ in self._pages(root, 0)) if type(root) is Root else (root.data,)

    def look_up(self, fields: Iterable[bytes]) -> dict[bytes, Any]:
        """A dict that includes those of `fields` that exist, and their values. The caller must not modify it.

        It visits each page once. The fields of one page of another collection are in few pages of this one.
        """
        root: Any = self.root
        found: dict[bytes, Any] = {} if type(root) is Root else root.data
        if type(root) is Root and (fields := list(fields)):
            self._look_up_below(root, root.tops[0], fields, found)
        return found

    def _look_up_below(self, root: Root, node: TreeNode, fields: list[bytes], found: dict[bytes, Any]) -> None:
        bounds, checksums = node.bounds, list(map(crc32, fields))
        first, last = bisect_right(bounds, min(checksums), 1), bisect_right(bounds, max(checksums), 1)
        by_child: dict[int, list[bytes]] = defaultdict(list)
        if first == last or (first + 1 == last and not node.height):  # trying both pages is faster than choosing one
            by_child = {first: fields, last: fields}
        else:
            for field, checksum in zip(fields, checksums, strict=True):
                by_child[bisect_right(bounds, checksum, first, last)].append(field)
        for following, wanted in sorted(by_child.items()):  # in order, so that cold pages are read ahead
            child: Any = self._db.pages.child(root, 0, node, following - 1)
            if node.height:
                self._look_up_below(root, child, wanted, found)
                continue
            data = child.data
            for field in filter(data.__contains__, wanted):
                found[field] = data[field]

    def intersection(self, others: list[Mapping], step: int = CHUNK_ITEMS) -> Iterator[list[bytes]]:
        """Yields lists of the fields that are also in all `others`. It looks up `step` fields at first,
        and then twice as many each time, up to `CHUNK_ITEMS`."""
        for data in self.by_page():
            rest = iter(data)
            while fields := list(islice(rest, step)):  # a page grows without bounds until it is written
                for other in others:
                    fields = list(filter(other.look_up(fields).__contains__, fields))
                    self._db.pages.check()
                    if not fields:
                        break
                yield fields
                step = min(2 * step, CHUNK_ITEMS)

    def difference(self, others: Iterable[Mapping | None]) -> dict[bytes, Any]:
        """The items whose fields are in none of `others`. Raises RespError at the reply size limit."""
        large: list[Mapping] = []
        small: list[Mapping] = []
        for other in filter(None, others):
            (large if type(other.root) is Root and len(other) * _LOOKUP_COST > len(self) else small).append(other)
        found: dict[bytes, Any] = {}
        meter = Meter(self._db.tunables)
        for data in self.by_page():
            for other in large:  # page by page, because little may remain
                data = {field: data[field] for field in filterfalse(other.look_up(data).__contains__, data)}
            meter.add_strings(data)
            found.update(data)
        for other in small:
            self._db.pages.check()
            for data in other.by_page():
                for field in found.keys() & data.keys():
                    del found[field]
        return found

    def listed_fields(self) -> Iterable[bytes]:
        """All fields for a reply, in Redis's order where it defines one. Raises RespError at the reply size limit."""
        root = self.root
        if not isinstance(root, Root):
            return self.fields()
        fields: list[bytes] = []
        meter = Meter(self._db.tunables)
        for page, _ in self._pages(root, 0):
            meter.add_strings(page.data)
            fields += page.data
        return fields

    def pick(self, rng: random.Random) -> bytes:
        """A uniformly random field."""
        root = self.root
        page: Any = root.tops[0] if isinstance(root, Root) else root
        while type(page) is TreeNode:
            page = self._db.pages.child(root, 0, page, page.pick(rng))  # type: ignore[arg-type]
        field: bytes = page.pick(rng)
        return field

    def pick_several(self, count: int, rng: random.Random) -> list[bytes]:
        """`count` distinct random fields, or all fields if there are fewer."""
        if count == 1:
            return [self.pick(rng)]
        total = len(self)
        if count >= total:
            return list(self.listed_fields())
        if isinstance(self.root, Root) and count * 8 < total:
            found: dict[bytes, None] = {}
            meter = Meter(self._db.tunables)
            while len(found) < count:
                if (field := self.pick(rng)) not in found:
                    found[meter.add(field)] = None
            return list(found)
        return rng.sample(list(self.fields()), count)

    def pick_repeatedly(self, count: int, rng: random.Random) -> list[bytes]:
        """`count` random fields, possibly repeated. Raises RespError at the reply size limit."""
        meter = Meter(self._db.tunables)
        if isinstance(self.root, Root) and count * 8 < len(self):
            return [meter.add(self.pick(rng)) for _ in range(count)]
        fields, found = list(self.fields()), []
        for piece in in_chunks(range(count), self._db.pages.check):
            picked = rng.choices(fields, k=len(piece))
            meter.add_strings(picked)
            found += picked
        return found

    def listed_scan(
        self, cursor: int, count: int, select: FieldFilter, *, with_values: bool
    ) -> tuple[int, list[bytes], list[Any]]:
        """Like `scan`, for a reply: in Redis's order where it defines one. Raises RespError at the reply size limit.

        Returns the next cursor, the fields that `select` chooses, and their values if `with_values` is set.
        """
        ordered = None if cursor else self._in_redis_order()
        fields, values, following, meter = list[bytes](), list[Any](), 0, Meter(self._db.tunables)
        for data, following in self._scanned(cursor, count) if ordered is None else [(ordered, 0)]:  # noqa: B007 - the last is used
            selected = list(select(data))
            meter.add_strings(selected)
            fields += selected
            if with_values:
                found = data.values() if len(selected) == len(data) else [data[field] for field in selected]
                if self.type == HASH:
                    meter.add_strings(found)
                values += found
        return following, fields, values

    def _in_redis_order(self) -> dict[bytes, Any] | None:
        """All items in Redis's order, if Redis would return them in one sorted SSCAN or ZSCAN reply (an intset or a
        listpack); otherwise None."""
        return None

    def scan(self, cursor: int, count: int) -> tuple[int, list[tuple[bytes, Any]]]:
        """Returns the next cursor (0 at the end) and about `count` items from `cursor` on. A small collection is
        returned whole.

        An item that exists from the first to the last call is returned at least once: the cursor is a lower bound for
        field checksums, which never change.
        """
        pages = list(self._scanned(cursor, count))
        return pages[-1][1], [item for data, _ in pages for item in data.items()]

    def _scanned(self, cursor: int, count: int) -> Iterator[tuple[dict[bytes, Any], int]]:
        """Yields the items of `scan` page by page, with the cursor after each page. Do not modify them."""
        while True:
            path, page = self._descend(0, cursor)
            data, first, following = page.data, 0, 0
            for node, at in path:
                bounds: list[Any] = node.bounds
                first = bounds[at] if at else first
                following = bounds[at + 1] if at + 1 < len(bounds) else following
            if cursor > first:  # the cursor is inside the page, as after a merge or in a small collection
                data = {field: value for field, value in data.items() if crc32(field) >= cursor}
            yield data, following
            cursor, count = following, count - len(data)
            if count <= 0 or not cursor:
                return
