"""Copy-on-write views of the entries in leaves of the keydir."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from respkv.storage.bitcask.packed_leaf import Leaf


class FrozenValues:
    """A copy-on-write view of the values in some leaves. A leaf is copied only when it is read or about to
    change."""

    def __init__(self, leaves: Iterable[Leaf]) -> None:
        self._shared = {id(leaf): leaf for leaf in leaves}
        self._copies: list[Iterable[int]] = []

    @property
    def shares_leaves(self) -> bool:
        return bool(self._shared)

    def preserve(self, leaf: Leaf) -> None:
        """Copies the values of `leaf` if they are still needed. Call it before the leaf changes."""
        if self._shared.pop(id(leaf), None) is not None:
            self._copies.append(_copy_values(leaf))

    def release(self) -> None:
        """Stops preserving leaves. May be called from any thread."""
        self._shared = {}

    def __iter__(self) -> Iterator[int]:
        """Yields each value once, and frees the copies as it goes."""
        while self._copies or self._shared:
            yield from self._copies.pop() if self._copies else _copy_values(self._shared.popitem()[1])


def _copy_values(leaf: Leaf) -> Iterable[int]:
    return tuple(leaf.values()) if isinstance(leaf, dict) else leaf.values()


def preserve(readers: list[FrozenValues], leaf: Leaf) -> None:
    """Lets the views in `readers` copy a leaf that is about to change, and removes from that list the views
    that no longer share any leaf."""
    for reader in readers:
        reader.preserve(leaf)
    readers[:] = [reader for reader in readers if reader.shares_leaves]
