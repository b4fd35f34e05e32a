"""Packing and unpacking the pages of large lists."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from respkv.keyspace.collections.list_pages import ListPage
from respkv.keyspace.collections.pages import decode_items
from respkv.keyspace.values import LIST


def packed_page() -> ListPage:
    page = ListPage(LIST, b"key", [b"%d" % number for number in range(50)])
    page.pack()
    return page


def test_a_page_that_was_only_read_is_not_encoded_again() -> None:
    page = packed_page()
    image = page.image()
    page.unpack()
    page.pack()
    assert page.image() is image


@pytest.mark.parametrize(
    "change",
    [
        lambda page: page.splice(3, 1, [b"new"], None),
        lambda page: page.replay([3, 1, [b"new"]]),
        lambda page: page.absorb(ListPage(LIST, b"other", [b"new"])),
    ],
)
def test_the_image_follows_a_change(change: Callable[[ListPage], None]) -> None:
    page = packed_page()
    page.unpack()
    change(page)
    assert b"new" in decode_items(page.image())
    page.pack()
    assert b"new" in decode_items(page.image())
