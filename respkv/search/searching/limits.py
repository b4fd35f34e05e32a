"""The limits of a search. They also bound the work of the client's node, which cannot suspend a command."""

from __future__ import annotations

from typing import Final

from respkv import errors
from respkv.reply import RespError

ARGUMENTS_MAX: Final = 50_000
FIELDS_MAX: Final = 1000  # in RETURN, and in INFIELDS
FILTERS_MAX: Final = 100
RESULTS_MAX: Final = 10_000
"""The last position that a page may reach. LIMIT may ask for more as long as fewer documents match."""
RESULT_BYTES_MAX: Final = 64 << 20
FIELD_OVERHEAD_BYTES: Final = 256
"""What each field counts toward `RESULT_BYTES_MAX` besides its name and value, which bounds the number of fields."""
SURPLUS_MAX: Final = 1000
"""The most contenders that a shard returns beyond the end of the page."""
SORTED_TEXT_BYTES_MAX: Final = 1024
"""How much of a TEXT field that is not SORTABLE decides its order."""


def exceeded(limit: str, remedy: str) -> RespError:
    return errors.generic(f"The search exceeds the limit of {limit}; {remedy}")


def too_large() -> RespError:
    return exceeded(f"{RESULT_BYTES_MAX} bytes", "use a lower LIMIT, or RETURN fewer fields")


def check_position(end: int) -> None:
    if end > RESULTS_MAX:
        raise exceeded(f"{RESULTS_MAX} results, including the offset of LIMIT", "narrow the query")
