"""An array that grows with the numbers that index it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from respkv.search.arrays import Array, np

_RELEASED_TOGETHER: Final = 20_000


class Column:
    """One item per document number or code, which is `empty` until it is set.

    `items` is replaced when the column grows. The garbage collector does not visit the objects in it.
    """

    def __init__(self, dtype: Any = object, empty: Any = None) -> None:
        self.items: Array = np.empty(0, dtype)
        self._empty = empty

    def reserve(self, size: int) -> Array:
        """Returns `items`, with room for at least `size` of them."""
        items = self.items
        if size > len(items):
            self.items = np.full(size + size // 4 + 16, self._empty, items.dtype)
            self.items[: len(items)] = items
        return self.items

    def replace(self, number: int, item: Any) -> Any:
        """Sets an item, and returns the previous one as a Python object."""
        items = self.items if number < len(self.items) else self.reserve(number + 1)
        previous = items.item(number)
        items[number] = item
        return previous

    def set_each(self, numbers: Array, items: Array | list[Any]) -> None:
        """Sets the items of ascending `numbers`."""
        if isinstance(items, list):  # numpy would take tuples for rows, and strip NULs from strings
            items = np.fromiter(items, self.items.dtype, len(items))
        self.reserve(numbers[-1] + 1)[numbers] = items

    def release(self) -> Iterator[None]:
        if self.items.dtype == object:
            for start in range(0, len(self.items), _RELEASED_TOGETHER):
                self.items[start : start + _RELEASED_TOGETHER] = None
                yield
        self.items = self.items[:0].copy()
