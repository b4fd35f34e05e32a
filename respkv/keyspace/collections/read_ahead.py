"""Selects the pages of a large collection that are worth prefetching (`respkv.keyspace.prefetch`)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice, takewhile
from typing import Final

from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.prefetch import Lookup
from respkv.keyspace.system import PAGES_BUCKET, page_key
from respkv.storage.engine import Reader

_SCAN_PAGES_MIN: Final = 2
_GROWTH: Final = 4


def lookups_ahead(engine: Reader, root: Root, node: TreeNode, at: int, visits: int) -> list[Lookup]:
    """The lookups for the pages that a scan would need from child `at` of `node` on.

    A row of recently used leaf pages on one side of that child suggests a scan. The longer it is, the more are
    returned, so the number of times that a scan waits for the disk is logarithmic in its length.

    Many short commands can leave a long row too. So whole subtrees are read ahead only in proportion to `visits`, the
    number of pages that the current execution has visited.
    """
    lookups: list[Lookup] = []
    first, pages_max = sum(node.counts[:at]), visits // 2 if node.height else None
    for step, edge in ((-1, first), (1, first + node.counts[at])):
        scanned = list(takewhile(bool, islice(_recent_counts(root, node, at + step, step), pages_max)))
        if len(scanned) >= _SCAN_PAGES_MIN:
            end = edge - step * (node.counts[at] + _GROWTH * sum(scanned))
            lookups += range_lookups(engine, root, node, min(edge, end), max(edge, end))
    return lookups


def _recent_counts(root: Root, node: TreeNode, start: int, step: int) -> Iterator[int]:
    """Yields the item counts of the leaf pages from child `start` on, and 0 for a child that was not recently used."""
    for at in range(start, len(node) if step > 0 else -1, step):
        child = root.newer.get(node.numbers[at])
        if isinstance(child, TreeNode):
            yield from _recent_counts(root, child, 0 if step > 0 else len(child) - 1, step)
        else:
            yield 0 if child is None else max(1, node.counts[at])  # the write transaction may have emptied it


def range_lookups(engine: Reader, root: Root, node: TreeNode, start: int, stop: int) -> list[Lookup]:
    """The lookups for the pages below `node` that hold its items `[start:stop]`."""
    lookups: list[Lookup] = []
    for number, count in zip(node.numbers, node.counts, strict=True):
        if stop <= 0:
            break
        if count and start < count:
            if node.height:
                lookups.append(partial(_look_up_node, engine, root, number, start, stop))
            elif not _is_cached(root, number):
                lookups.append(partial(engine.fetch, page_key(root.collection_id, number)))
        start, stop = start - count, stop - count
    return lookups


def _look_up_node(engine: Reader, root: Root, number: int, start: int, stop: int) -> list[Lookup]:
    """Adds nothing to the page cache, because `root` may be outdated, and the page deleted."""
    node, key = root.newer.get(number), page_key(root.collection_id, number)
    if node is None and (records := engine.versions(key, PAGES_BUCKET)):
        node = TreeNode.load(records[0].type, key, records)
    return range_lookups(engine, root, node, start, stop) if isinstance(node, TreeNode) else []


def _is_cached(root: Root, number: int) -> bool:
    return number in root.newer or number in root.older
