"""The nodes of large collections find items by position and pick them uniformly, also while their children change."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.tree import END_SCAN_CHILDREN, TreeNode, count_items
from respkv.keyspace.values import SET


def node_of(counts: list[int]) -> TreeNode:
    places = list(range(len(counts)))
    return TreeNode(SET, b"", 0, list(places), list(places), list(counts), [0] * len(counts))


@pytest.mark.parametrize("children", [1, 3, 2 * END_SCAN_CHILDREN + 5])
def test_a_position_is_found_after_any_inserts_and_removals(children: int) -> None:
    rng = random.Random(children)
    node = node_of([4] * children)
    for _ in range(300):
        at = rng.choice((0, children - 1, rng.randrange(children)))
        count_items([(node, at)], rng.choice((-node.counts[at], -min(1, node.counts[at]), 2)))
        there = [(at, position) for at, count in enumerate(node.counts) for position in range(count)]
        for position in {0, len(there) // 2, len(there) - 1} if there else ():
            assert node.find(position) == there[position]
        assert node.find(node.items) == (children - 1, node.counts[-1])


def test_items_are_picked_uniformly() -> None:
    node, rng = node_of([1, 8, 3, 0, 4]), random.Random(1)
    node.pick(rng)
    for at, difference in ((1, -5), (3, 2), (2, -3), (4, -1)):
        count_items([(node, at)], difference)
        count = 400 * node.items
        picked = Counter(node.pick(rng) for _ in range(count))
        assert picked.keys() == {at for at, items in enumerate(node.counts) if items}
        assert all(300 < times / node.counts[at] < 500 for at, times in picked.items())


def test_children_of_a_merged_node_can_be_picked() -> None:
    node, rng = node_of([2, 2]), random.Random(1)
    node.pick(rng)
    node.absorb(node_of([2, 2]))
    assert {node.pick(rng) for _ in range(200)} == {0, 1, 2, 3}


def test_fields_of_a_page_are_picked_uniformly() -> None:
    page, rng = Fields(SET, b"", dict.fromkeys([b"a", b"b", b"c", b"d"], True)), random.Random(1)
    page.pick(rng)
    for change in (
        lambda: page.put(b"e", True),
        lambda: page.pop(page.pick(rng)),
        lambda: page.put(b"e", True),
        lambda: page.pop(next(iter(page.data))),
        lambda: page.put(b"f", True),
    ):
        change()
        picked = Counter(page.pick(rng) for _ in range(400 * len(page)))
        assert picked.keys() == page.data.keys()
        assert all(300 < times < 500 for times in picked.values())
