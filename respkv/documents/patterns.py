"""The regular expressions of the filter operator `=~`, with limits on the time to compile and to match them."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from respkv import errors
from respkv.reply import RespError

PATTERN_LENGTH_MAX: Final = 1024
_UNROLLED_LENGTH_MAX: Final = 100_000
# A search cannot be suspended or report its duration. So it is tried with growing limits, and each counts as used.
_TIMEOUTS_US: Final = (20, 1000, 100_000)
_COMPILE_WORK: Final = 1000
_REPETITION: Final = re.compile(r"(\)?)(?:\+|\{(\d+))")
_VERBOSE_FLAG: Final = re.compile(r"\(\?[a-zA-Z01]*x")


def _too_complex() -> RespError:
    return errors.generic("the regular expression in the path is too complex; simplify it")


def contains_pattern(text: str, pattern: str, spend: Callable[[int], None]) -> bool:
    """Whether `pattern` matches somewhere in `text`. As in Redis, an invalid pattern matches nothing.

    `spend` accounts for work in microseconds. Raises RespError if the pattern exceeds a limit.
    """
    compilations = _compile.cache_info().misses
    compiled = _compile(pattern)
    if _compile.cache_info().misses != compilations:
        spend(_COMPILE_WORK + _unrolled_length(pattern))
    if compiled is None:
        return False
    for timeout_us in _TIMEOUTS_US:
        spend(timeout_us)
        try:
            return compiled.search(text, timeout=timeout_us / 1e6) is not None
        except (TimeoutError, MemoryError):
            pass
    raise _too_complex()


@lru_cache(maxsize=16)
def _compile(pattern: str) -> Any:
    import regex  # not at start: few paths need it

    if _VERBOSE_FLAG.search(pattern):  # its white space and comments would hide repetitions from _unrolled_length
        raise errors.generic("the flag x in regular expressions is not supported by respkv")
    if len(pattern) > PATTERN_LENGTH_MAX or _unrolled_length(pattern) > _UNROLLED_LENGTH_MAX:
        raise _too_complex()
    try:
        return regex.compile(pattern, cache_pattern=False)
    except RecursionError:
        raise _too_complex() from None
    except Exception:  # noqa: BLE001 - besides regex.error, bad flags and counts raise several built-in exceptions
        return None


def _unrolled_length(pattern: str) -> int:
    """An upper bound on the compiled size. The engine copies what is repeated, so nested repetitions multiply."""
    group_copies = atom_copies = 1
    for is_group, count in _REPETITION.findall(pattern):
        copies = int(count or 1) + 1
        if is_group:
            group_copies *= copies
        else:
            atom_copies = max(atom_copies, copies)
    return len(pattern) * group_copies * atom_copies
