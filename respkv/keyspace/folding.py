"""*Folding* replaces a chain with one base record of the same value.

A delta leaves what it deletes or overwrites in the earlier records of its chain, which compaction must keep. A page's
bound also keeps a prefix of a sorted set's removed member, with its score, or a removed group's or consumer's name.
All replicas must have the same records, so the leader folds, and the log carries the result like any other write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from heapq import nsmallest
from math import inf
from struct import Struct
from typing import Final

from respkv.keyspace.collections.pages import Bound, Page
from respkv.keyspace.collections.rank_pages import Ranks
from respkv.keyspace.collections.rows import FIRST, Rows
from respkv.keyspace.collections.tree import Path, Root, TreeNode, count_items
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.db import Db
from respkv.keyspace.system import PAGES_BUCKET, page_key
from respkv.keyspace.values import BLOOM, SORTED_SET, STREAM, STRING, TREE_FLAG
from respkv.storage.engine import Reader

EXAMINED_PAGES_MAX: Final = 1024
FOLDED_PAGES_MAX: Final = 64
_RENEWED: Final = 1  # the tree order whose bounds hold users' text: a sorted set's by score, or a stream's groups
_LEAST_BOUNDS: Final[dict[int, Bound]] = {SORTED_SET | TREE_FLAG: (-inf, b""), STREAM | TREE_FLAG: FIRST}
_SCORE: Final = Struct("<d")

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


def fold_tree(db: Db, collection_id: bytes, cursor: list[bytes]) -> list[bytes]:
    """Folds a part of a large collection. Returns the next `cursor`, which is empty at the start and at the end.

    Concurrent writes cannot make it miss anything. It first visits the bounds of a sorted set or stream in their own
    order, because splits and merges move them between pages; the cursor is then a score, if any, and a prefix. Next it
    visits the pages by number, 0 being the root: a page keeps its number, and a new one gets a higher number.
    """
    name = db.written.get(page_key(collection_id, 0), PAGES_BUCKET)
    if name is None or db.hidden.covers(name.value) or db.remove_expired(name.value):
        return []
    value = _collection(db, name.value)
    if value is None or not isinstance(value.root, Root) or value.root.collection_id != collection_id:
        return []
    tree = _Tree(db, value, value.root)
    first = _LEAST_BOUNDS.get(value.root.type | TREE_FLAG)
    if len(cursor) == 1 or first is None or not value.root.tops[_RENEWED].numbers:
        number = tree.fold(int(cursor[0]) if len(cursor) == 1 else 0)
        return [b"%d" % number] if number else []
    if cursor:
        first = (_SCORE.unpack(cursor[0])[0], cursor[1]) if cursor[0] else cursor[1]
    match tree.renew_bounds(first):
        case (score, prefix):
            return [_SCORE.pack(score), prefix]
        case bytes() as key:
            return [b"", key]
    return [b"0"]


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
        """Folds some pages from number `first` on. Returns the number at which to continue, or 0 at the end."""
        root, folded = self._root, 0
        if not first and has_value_deltas(self._db.wait_for_engine(), root.key):
            self._rewrite(0, ())
        found = (place for order, top in enumerate(root.tops) for place in self._places(order, top, (), first))
        places = nsmallest(EXAMINED_PAGES_MAX, found)
        for number, order, steps in places:
            if folded == FOLDED_PAGES_MAX:
                return number
            if has_value_deltas(self._db.wait_for_engine(), page_key(root.collection_id, number)):
                self._rewrite(order, steps)
                folded += 1
        return places[-1][0] + 1 if len(places) == EXAMINED_PAGES_MAX else 0

    def renew_bounds(self, first: Bound) -> Bound | None:
        """Renews the bounds above some leaves, from that of `first` on. Returns where to continue; None at the end."""
        for _ in range(FOLDED_PAGES_MAX):
            steps, following = self._find(first)
            for depth, at in enumerate(steps):
                self._renew_bound(steps[:depth], at)
            if following is None:
                return None
            first = following
        return first

    def _renew_bound(self, steps: tuple[int, ...], at: int) -> None:
        path, leaf = self._descend(_RENEWED, (*steps, at))
        assert isinstance(leaf, Ranks | Rows)
        old = path[len(steps)][0].bounds[at]
        if len(leaf) and (new := leaf.own_bound(old)) != old:
            node = self._rewrite(_RENEWED, steps)
            assert isinstance(node, TreeNode)
            node.bounds[at] = new

    def _find(self, target: Bound) -> tuple[tuple[int, ...], Bound | None]:
        """Returns the steps to the leaf whose range has `target`, and the bound of the next leaf."""
        node, steps, following = self._root.tops[_RENEWED], list[int](), None
        while True:
            steps.append(at := bisect_right(node.bounds, target, 1) - 1)
            if at + 1 < len(node):
                following = node.bounds[at + 1]
            if not node.height:
                return tuple(steps), following
            child = self._db.pages.child(self._root, _RENEWED, node, at)
            assert isinstance(child, TreeNode)
            node = child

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

    def _rewrite(self, order: int, steps: tuple[int, ...]) -> Page:
        """Has the page at `steps` written whole, which keeps it cached, and returns it. A top node is in the root."""
        self._db.open_collection(self._root.key, self._value)
        if not steps:
            self._root.base_bytes = 0
            return self._root.tops[order]
        path, leaf = self._descend(order, steps)
        count_items(path, 0)
        page = path[len(steps)][0] if len(steps) < len(path) else leaf
        page.base_bytes = 0
        return page
