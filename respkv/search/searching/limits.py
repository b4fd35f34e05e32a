"""The limits of a search. They also bound the time for decoding a shard result, which cannot be suspended."""

from __future__ import annotations

from typing import Final

from respkv.constants.tunables import Tunables
from respkv.replies import errors
from respkv.replies.reply import RespError

ARGUMENTS_MAX: Final = 50_000
FIELDS_MAX: Final = 1000  # in RETURN, in INFIELDS, and in HIGHLIGHT and SUMMARIZE
PAGE_DOCUMENTS_MAX: Final = 100_000
FILTERS_MAX: Final = 100
FIELD_OVERHEAD_BYTES: Final = 256
"""What each field, or element of an expanded one, counts toward the size of a result besides its name and value."""
SORTED_TEXT_BYTES_MAX: Final = 1024
"""How much of a TEXT field that is not SORTABLE decides its order."""


def exceeded(limit: str, remedy: str) -> RespError:
    return errors.generic(f"The search exceeds the limit of {limit}; {remedy}")


def too_large(tunables: Tunables) -> RespError:
    return exceeded(f"{tunables.search_result_bytes_max} bytes", "use a lower LIMIT, or RETURN fewer fields")


def check_fields(count: int, option: str) -> None:
    if count > FIELDS_MAX:
        raise exceeded(f"{FIELDS_MAX} fields in {option}", "name fewer fields")


def check_page(offset: int, end: int, tunables: Tunables) -> None:
    check_position(end, tunables)
    if end - offset > PAGE_DOCUMENTS_MAX:
        raise exceeded(f"{PAGE_DOCUMENTS_MAX} documents in one page", "use a lower LIMIT")


def check_position(end: int, tunables: Tunables) -> None:
    if end > tunables.search_results_max:
        raise exceeded(f"{tunables.search_results_max} results, including the offset of LIMIT", "narrow the query")
