"""Limits the memory of a Lua runtime without ever failing an allocation inside lupa.

Lua reports a failed allocation with `longjmp`. If that happens while lupa converts an argument or a result, the jump
skips the code that releases the GIL, and the process deadlocks. There are therefore two limits:

- The *Lua memory limit* is checked at every call from Lua into Python, and periodically in between. Exceeding it ends
  the script.
- The *allocator ceiling*, which is higher, stops allocations between two checks.

Python passes values to Lua only below the limit. The headroom between the limit and the ceiling covers what Lua
allocates as a side effect, such as a larger string table or stack. The arguments of a call from Lua are converted
before Python can check anything. That only takes slots in the Lua registry, the table in which lupa keeps the objects
that Python references, and those slots are allocated in advance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

SMALL_BYTES: Final = 64 << 10
"""A value up to this size fits into the headroom and needs no check of its own."""

_SLOT_BYTES: Final = 16  # of a Lua table
_SMALL_TABLE_ITEMS: Final = 1_000
_ARGUMENTS_MAX: Final = 8_250  # of one call: what `unpack` returns, and the registers of a function
_SPARE_REFERENCES: Final = 1_000


class OutOfMemory(Exception):
    """A script needs more than the limit."""


def string_bytes(values: Iterable[object]) -> int:
    """The total length of the strings among `values`."""
    size = 0
    for value in values:
        if type(value) is bytes:
            size += len(value)
    return size


class Memory:
    """Limits the memory of `lua`, a lupa runtime, to `limit_bytes`.

    The runtime must have been created with `max_memory=0`, which makes lupa count allocations without limiting them.
    `before_large_value` is called before Python passes Lua more than `SMALL_BYTES` at once.
    """

    def __init__(self, lua: Any, limit_bytes: int, before_large_value: Callable[[], object]) -> None:
        self.used_bytes = lua.get_memory_used
        self.limit_bytes = limit_bytes
        self._before_large_value = before_large_value
        self._lua = lua
        self._configured_bytes = limit_bytes
        self._spare_references = 0
        self.note_reference()

    def allow_extra(self, extra_bytes: int) -> None:
        """Sets the limit to the constructor's `limit_bytes` plus `extra_bytes`. Passing 0 restores the original."""
        self.limit_bytes = self._configured_bytes + extra_bytes
        self._set_ceiling()

    def _set_ceiling(self) -> None:
        self._lua.set_max_memory(self.limit_bytes + self._configured_bytes // 2)

    @contextmanager
    def without_ceiling(self) -> Iterator[None]:
        """Lifts the allocator's ceiling. No script may run while it is lifted."""
        self._lua.set_max_memory(0)
        try:
            yield
        finally:
            self._set_ceiling()

    def collect(self) -> None:
        """Collects garbage, which Lua 5.1 does not do when an allocation fails."""
        with self.without_ceiling():  # the collector allocates when it shrinks the string table
            self._lua.gccollect()

    def fits(self, more_bytes: int) -> bool:
        used_bytes: int = self.used_bytes()
        return used_bytes + more_bytes <= self.limit_bytes

    def require(self, more_bytes: int) -> None:
        """Checks that `more_bytes` fit below the limit, collecting garbage if necessary. Raises OutOfMemory."""
        if self.used_bytes() + more_bytes > self.limit_bytes:
            self.collect()
            if not self.fits(more_bytes + self._configured_bytes // 64):  # or it would collect all the time
                raise OutOfMemory
        if more_bytes > SMALL_BYTES:
            self._before_large_value()

    def table_from(self, items: Any) -> Any:
        """A Lua table with the contents of a list or dict. Raises OutOfMemory."""
        values = [*items, *items.values()] if type(items) is dict else items
        self.require(string_bytes(values) + _SLOT_BYTES * len(values))
        if len(values) <= _SMALL_TABLE_ITEMS:
            return self._lua.table_from(items)
        with self.without_ceiling():
            table = self._lua.table_from(items)
        self.require(0)
        return table

    def note_reference(self) -> None:
        """Records that Python holds one more Lua object, and keeps enough registry slots free for call arguments."""
        self._spare_references -= 1
        if self._spare_references < 0:
            self._spare_references = _SPARE_REFERENCES
            with self.without_ceiling():
                registry_filler = [self._lua.table() for _ in range(_ARGUMENTS_MAX + _SPARE_REFERENCES)]
                registry_filler.clear()
