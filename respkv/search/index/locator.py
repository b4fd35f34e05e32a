"""Finds the fields that a document may have, without visiting the others."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


class Locator:
    """A tree of the names that lead to each field: a hash field's name, or those with which a JSON path begins."""

    __slots__ = ("_children", "_positions")

    def __init__(self) -> None:
        self._positions: list[int] = []
        self._children: dict[str | bytes, Locator] = {}

    def add(self, names: Iterable[str | bytes], position: int) -> None:
        node = self
        for name in names:
            node = node._children.setdefault(name, Locator())
        node._positions.append(position)

    def positions_in(self, content: Any) -> list[int]:
        """The ascending positions of the fields whose names exist in `content`."""
        found, pending = list(self._positions), [(self._children, content)]
        for children, value in pending:
            for name in children.keys() & value.keys() if type(value) is dict else ():  # iterates over the smaller
                child = children[name]
                found += child._positions
                if child._children:
                    pending.append((child._children, value[name]))
        found.sort()
        return found
