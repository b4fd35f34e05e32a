"""The regular expressions of the filter operator `=~`, with a limit on the CPU time to compile and to match them.

The `regex` library cannot enforce that limit. Compiling cannot be interrupted, and is quadratic in the expanded
repetitions. A search checks its timeout only every 256 operations, each of which may scan the whole text. So the node
itself tries only searches that are certain to be short, and leaves all others to `respkv.documents.matcher`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from time import thread_time_ns
from typing import Any, Final

from respkv.documents import matcher
from respkv.documents.pattern_syntax import SET_FLAGS, translate
from respkv.replies import errors

PATTERN_LENGTH_MAX: Final = 1024
_EXPANDED_LENGTH_MAX: Final = 2000
_SCAN_MAX: Final = 50_000  # the text's length times the pattern's, which bounds the cost of one operation
_TIMEOUT_S: Final = 0.001
_REPETITION: Final = re.compile(r"([)}]?)(?:\+|\{(\d+))")
# Full case folding and group calls add copies, and the flag x hides repetitions.
_UNCOMMON_GROUP: Final = re.compile(r"\(\?(?![:=!<>]|P[<=]|[ims]+[:)])")


def contains_pattern(text: str, pattern: str, spend: Callable[[int], None]) -> bool:
    """Whether `pattern` matches somewhere in `text`. As in Redis, a malformed pattern matches nothing.

    `spend` accounts for work in microseconds. Raises RespError if the pattern exceeds a limit or is unsupported.
    """
    found = None
    if len(pattern) <= PATTERN_LENGTH_MAX:
        began_ns = thread_time_ns()
        pattern = translate(pattern)
        found = _search_briefly(text, pattern)
        spend(1 + (thread_time_ns() - began_ns) // 1000)
        if found is None:
            found = matcher.search(text, pattern, spend)
    if found is None:
        raise errors.generic("the regular expression in the path is too complex; simplify it")
    return found


def _search_briefly(text: str, pattern: str) -> bool | None:
    """Returns None if the search is, or could be, slow."""
    compiled = _compile_small(pattern) if len(text) * len(pattern) <= _SCAN_MAX else None
    if compiled is not None:
        with suppress(TimeoutError, MemoryError):
            return compiled.search(text, timeout=_TIMEOUT_S) is not None
    return None


@lru_cache(maxsize=64)
def _compile_small(pattern: str) -> Any:
    """Returns None if the pattern is invalid, or could be slow to compile."""
    import regex  # not at start: few paths need it

    if _UNCOMMON_GROUP.search(pattern.removeprefix(SET_FLAGS)) or _expanded_length(pattern) > _EXPANDED_LENGTH_MAX:
        return None
    try:
        return regex.compile(pattern, cache_pattern=False)
    except Exception:  # noqa: BLE001 - besides regex.error, bad flags and counts raise several built-in exceptions
        return None
    finally:
        regex.purge()  # the library remembers the text of every pattern, even if it does not cache it


def _expanded_length(pattern: str) -> int:
    """An upper bound on the compiled size. The library copies what is repeated, so nested repetitions multiply."""
    group_copies = atom_copies = 1
    for is_group, count in _REPETITION.findall(pattern):
        copies = int(count or 1) + 1
        if is_group:
            group_copies *= copies
        else:
            atom_copies = max(atom_copies, copies)
    return len(pattern) * group_copies * atom_copies
