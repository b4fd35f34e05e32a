"""Compiles paths, and finds their matches in a document.

A *static path* consists of single names and indexes, such as `$.a.b[0]`, and so has at most one match. Most paths are
static. In their usual spellings they are compiled without the grammar, and they are evaluated by direct look-ups.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, Final, TypeAlias

from respkv.documents.codec import Json
from respkv.documents.selectors import (
    NAME,
    Location,
    PathEvaluation,
    Selector,
    Steps,
    resolve,
    static_steps,
    static_values,
)
from respkv.replies import errors

__all__ = ["Location", "Match", "Path", "compile_path"]

Match: TypeAlias = tuple[Location, Any]

PATH_BYTES_MAX: Final = 8192
_PATHS_CACHED: Final = 512
_CACHED_TEXT_BYTES: Final = 128 << 10  # a compiled path takes up to 60 times the size of its text
_STEP: Final = re.compile(rf"""\.({NAME})|\.?\[(?:(-?[0-9]{{1,19}})|"([^"\\]*)"|'([^'\\]*)')\]""")


class Path:
    """A compiled path. Its methods raise RespError if the evaluation exceeds a limit, and call `check` regularly.

    Attributes:
        steps: the names and indexes of a static path, or else None. An index may be negative.
        is_root: whether the path is `$` or `.`.
    """

    __slots__ = ("_selectors", "is_legacy", "is_root", "steps")

    def __init__(self, selectors: tuple[Selector, ...], *, is_legacy: bool) -> None:
        self._selectors = selectors
        self.is_legacy = is_legacy
        self.is_root = not selectors
        self.steps = static_steps(selectors)

    def leading_names(self) -> Iterator[str]:
        """Yields the single names with which the path begins. It has no match in a document that lacks them."""
        for each in self._selectors:
            if not (isinstance(each, Steps) and len(each.steps) == 1 and isinstance(name := each.steps[0], str)):
                return
            yield name

    def values(self, document: Json, check: Callable[[], None]) -> list[Json]:
        """Returns the matching values, which are parts of `document` and not copies."""
        if self.steps is not None:
            return static_values(document, self.steps)
        values = [node[0] for node in PathEvaluation(document, check).nodes(self._selectors, document)]
        check()  # each pass over a million matches takes a tenth of a second
        return values

    def matches(self, document: Json, check: Callable[[], None]) -> list[Match]:
        """Like `values`, with the location of each. Locations may repeat, and one may be inside another."""
        if self.steps is not None:
            match = follow(document, self.steps)
            return [] if match is None else [match]
        evaluation = PathEvaluation(document, check)
        matches = [(evaluation.location(node), node[0]) for node in evaluation.nodes(self._selectors, document)]
        check()
        return matches


def follow(document: Json, steps: tuple[str | int, ...]) -> Match | None:
    """Returns the match of a static path, if it has one."""
    value: Any = document
    location = []
    for step in steps:
        if (found := resolve(value, step)) is None:
            return None
        location.append(found)
        value = value[found]
    return tuple(location), value


_compiled_bytes = 0  # the text of the paths that were compiled since the cache was last emptied


def _make_room(text_bytes: int) -> None:
    global _compiled_bytes
    _compiled_bytes += text_bytes
    if _compiled_bytes > _CACHED_TEXT_BYTES:
        _compiled_bytes = text_bytes
        compile_path.cache_clear()


@lru_cache(maxsize=_PATHS_CACHED)
def compile_path(text: bytes) -> Path:
    """Compiles a JSONPath or a legacy path. Raises RespError."""
    if len(text) > PATH_BYTES_MAX:
        raise errors.generic(f"invalid path: it is longer than {PATH_BYTES_MAX} bytes")
    try:
        path = text.decode()
    except UnicodeDecodeError:
        raise errors.generic("invalid path: it is not UTF-8") from None
    is_legacy = path[:2] not in ("$", "$.", "$[")
    if is_legacy:
        path = "$" if path == "." else f"${path}" if path.startswith(".") else f"$.{path}"
    selectors = _static_selectors(path)
    if selectors is None:
        from respkv.documents.grammar import parse_selectors  # not at start: lark takes long to import

        selectors = parse_selectors(path)
    _make_room(len(text))
    return Path(selectors, is_legacy=is_legacy)


def _static_selectors(path: str) -> tuple[Selector, ...] | None:
    """Parses a static path without spaces or escapes. Returns None for any other text."""
    selectors = []
    position = 1
    while position < len(path):
        if (step := _STEP.match(path, position)) is None:
            return None
        selectors.append(Steps((int(step[2]) if step[2] else step[step.lastindex or 0],)))
        position = step.end()
    return tuple(selectors)
