"""*Folding* replaces a chain with one base record of the same value.

A delta leaves what it deletes or overwrites in the earlier records of its chain, which compaction must keep. The tree
of a large sorted set also keeps a removed member for as long as that is the lower bound of a page. All replicas must
have the same records, so the leader folds, and the log carries the result like any other write.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nsmallest
from typing import Final

from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.rank_pages import Ranks
from respkv.keyspace.collections.tree import Path, Root, TreeNode, count_items
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.db import Db
from respkv.keyspace.system import PAGES_BUCKET, page_key
from respkv.keyspace.values import BLOOM, SORTED_SET, STRING, TREE_FLAG
from respkv.storage.engine import Reader

EXAMINED_PAGES_MAX: Final = 1024
FOLDED_PAGES_MAX: Final = 64
_BY_SCORE: Final = 1  # the tree order whose bounds are members

_Place = tuple[int, int, tuple[int, ...]]
"""A page's number, its tree order, and the index of the child to take at each level."""


def has_value_deltas(engine: Reader, key: bytes) -> bool:
    """Whether `key` has a delta that changes more than its expiry."""
    return engine.has_deltas(key) and any(engine.sizes_of_deltas(key))


def fold_keys(db: Db, keys: list[bytes]) -> list[int]:
    """Folds the strings and root pages under the stored `keys`, and removes those that have expired.

    Returns the applied index and the shard time.
    """
    for key in db.hidden.exclude(keys):
        if db.remove_expired(key):
            continue
        if db.type_of(key) == STRING:
            text, expire_at_ms = db.string_and_expiry(key)
            assert text is not None
            db.set_string(key, text, expire_at_ms, raw=db.is_raw(key))
        elif (value := _collection(db, key)) is not None:
            db.open_collection(key, value)
            value.root.base_bytes = 0
    return [db.wait_for_engine().applied, db.now_ms]


def fold_tree(db: Db, collection_id: bytes, first: int) -> int:
    """Folds some pages of a large collection, from page number `first` on. Here 0 stands for the root.

    Returns the number at which to continue, or 0 at the end. Concurrent writes do not make it miss a page, because a
    page keeps its number, and a new one gets a higher number.
    """
    name = db.written.get(page_key(collection_id, 0), PAGES_BUCKET)
    if name is None or db.hidden.covers(name.value) or db.remove_expired(name.value):
        return 0
    value = _collection(db, name.value)
    if value is None or not isinstance(value.root, Root) or value.root.collection_id != collection_id:
        return 0
    return _Tree(db, value, value.root).fold(first)


def _collection(db: Db, key: bytes) -> Collection | None:
    """A Bloom filter is left out, because nothing is ever removed from one."""
    return None if db.type_of(key) & ~TREE_FLAG == BLOOM else db.any_collection(key, whole=False)


class _Tree:
    """Folds the pages of one large collection. Loading a page may evict others, so each is found from the root."""

    def __init__(self, db: Db, value: Collection, root: Root) -> None:
        self._db = db
        self._value = value
        self._root = root

    def fold(self, first: int) -> int:
        root, folded = self._root, 0
        if not first:
            is_changed = self._is_ranked(_BY_SCORE) and self._tighten(_BY_SCORE, ())
            if is_changed or has_value_deltas(self._db.wait_for_engine(), root.key):
                self._db.open_collection(root.key, self._value)
                root.base_bytes = 0
        found = (place for order, top in enumerate(root.tops) for place in self._places(order, top, (), first))
        places = nsmallest(EXAMINED_PAGES_MAX, found)
        for number, order, steps in places:
            if folded == FOLDED_PAGES_MAX:
                return number
            is_changed = (
                self._is_ranked(order) and len(steps) <= root.tops[order].height and self._tighten(order, steps)
            )
            if is_changed or has_value_deltas(self._db.wait_for_engine(), page_key(root.collection_id, number)):
                self._open(order, steps).base_bytes = 0
                folded += 1
        return places[-1][0] + 1 if len(places) == EXAMINED_PAGES_MAX else 0

    def _is_ranked(self, order: int) -> bool:
        return order == _BY_SCORE and self._root.type == SORTED_SET | TREE_FLAG

    def _places(self, order: int, node: TreeNode, steps: tuple[int, ...], first: int) -> Iterator[_Place]:
        for at, number in enumerate(node.numbers):
            if number >= first:
                yield number, order, (*steps, at)
            if node.height:
                child = self._db.pages.child(self._root, order, node, at)
                assert isinstance(child, TreeNode)
                yield from self._places(order, child, (*steps, at), first)

    def _descend(self, order: int, steps: tuple[int, ...]) -> tuple[Path, Page]:
        """Returns the path to the first leaf page at or below the page at `steps`, and that leaf."""
        path: Path = []
        page: Page = self._root.tops[order]
        while isinstance(page, TreeNode):
            path.append((page, steps[len(path)] if len(path) < len(steps) else 0))
            page = self._db.pages.child(self._root, order, *path[-1])
        return path, page

    def _open(self, order: int, steps: tuple[int, ...]) -> Page:
        """Marks the page at `steps` as changed, which keeps it cached, and returns it."""
        self._db.open_collection(self._root.key, self._value)
        path, leaf = self._descend(order, steps)
        count_items(path, 0)
        return path[len(steps)][0] if len(steps) < len(path) else leaf

    def _tighten(self, order: int, steps: tuple[int, ...]) -> bool:
        """Raises each bound of the node at `steps` to the first member below it. Returns whether one has changed."""
        is_changed = False
        for at in range(len(self._descend(order, steps)[0][len(steps)][0])):
            path, leaf = self._descend(order, (*steps, at))
            assert isinstance(leaf, Ranks)
            if leaf.members and (bound := (leaf.scores[0], leaf.members[0])) != path[len(steps)][0].bounds[at]:
                node = self._open(order, steps)
                assert isinstance(node, TreeNode)
                node.bounds[at], is_changed = bound, True
        return is_changed
