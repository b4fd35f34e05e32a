"""Keeps large parsed values from blocking the event loop when they are freed or garbage collected.

Freeing a document at the size limit takes up to a second. Its large arrays and objects are therefore *held values*:
this module keeps a reference to each, and empties it in steps once that is the only one left. So it does not matter
who drops a value, or whether an exception does.
"""

from __future__ import annotations

import ctypes
import gc
from collections import deque
from collections.abc import Iterator
from sys import getrefcount
from typing import Any, Final

_CHILDREN_PER_STEP: Final = 16  # each is small, or else held itself
_held: Final[dict[int, Any]] = {}  # by `id`; one for the process, like the heap
_UNUSED_REFERENCES: Final = 2  # that of `_held`, and the argument of `getrefcount`
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def hold(container: list[Any] | dict[str, Any]) -> None:
    """Holds a large array or object, and hides it from the garbage collector."""
    _held[id(container)] = container
    _untrack(container)


def is_held(value: object) -> bool:
    return id(value) in _held


def untrack(values: list[Any]) -> None:
    """Hides JSON values and their descendants from the garbage collector. They contain no cycles."""
    while containers := [*filter(gc.is_tracked, values)]:
        deque(map(_untrack, containers), maxlen=0)
        values = gc.get_referents(*containers)


def free_unused() -> Iterator[None]:
    """Frees the held values that nothing else refers to, and yields after each short step."""
    has_freed = True
    while has_freed:  # a parent may have been held after its child
        has_freed = False
        for key in [*_held]:
            if key in _held and getrefcount(_held.get(key)) == _UNUSED_REFERENCES:
                yield from _empty(_held[key])
                del _held[key]
                has_freed = True
            yield


def _empty(container: Any) -> Iterator[None]:
    while container:
        if type(container) is list:
            del container[-_CHILDREN_PER_STEP:]
        else:
            for _ in range(min(len(container), _CHILDREN_PER_STEP)):
                container.popitem()
        yield
