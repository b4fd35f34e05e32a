"""The limits of an aggregation, and the accounting that enforces them.

A merge has no time limit, so the merging node refuses one that needs too many operations. An *operation* is about a
microsecond of work, such as evaluating one operator for one row.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, NamedTuple

from respkv.replies import errors
from respkv.replies.reply import RespError

if TYPE_CHECKING:
    from respkv.keyspace.suspension import Check

ARGUMENTS_MAX: Final = 2000
NAME_BYTES_MAX: Final = 1024
EXPRESSION_BYTES_MAX: Final = 64 << 10
EXPRESSION_TOKENS_MAX: Final = 4000  # of all expressions of a request
EXPRESSION_DEPTH_MAX: Final = 64
STRING_BYTES_MAX: Final = 1 << 20  # of a function's argument or result
ROWS_MAX: Final = 10_000
VALUES_MAX: Final = 200_000  # the properties of rows, and the values that reducers collect
RESULT_BYTES_MAX: Final = 32 << 20
MERGE_OPERATIONS_MAX: Final = 300_000
CURSOR_IDLE_MS_MAX: Final = 300_000

_BYTES_PER_OPERATION: Final = 64
_OPERATIONS_PER_CHECK: Final = 500


class Limits(NamedTuple):
    """The limits that are higher with a cursor."""

    rows: int = ROWS_MAX
    values: int = VALUES_MAX
    size_bytes: int = RESULT_BYTES_MAX
    merge_operations: int = MERGE_OPERATIONS_MAX


LIMITS: Final = Limits()
CURSOR_LIMITS: Final = Limits(rows=200_000, values=1_000_000, size_bytes=64 << 20, merge_operations=10_000_000)


def exceeded(limit: str, remedy: str) -> RespError:
    return errors.KnownError.AGGREGATION_LIMIT.error(limit, remedy)


class Budget:
    """Accounts for the work and memory of one request on one shard or on the merging node, and calls `check`."""

    def __init__(self, check: Check, operations_max: int = sys.maxsize, limits: Limits = LIMITS) -> None:
        self.check = check
        self.limits = limits
        self._operations_max = operations_max
        self._operations = 0
        self._next_check = _OPERATIONS_PER_CHECK
        self._values = 0
        self._bytes = 0

    def check_rows(self, count: int) -> None:
        if count > self.limits.rows:
            remedy = "narrow the query, or use WITHCURSOR" if self.limits == LIMITS else "narrow the query"
            raise exceeded(f"{self.limits.rows} rows or groups", remedy)

    def spend(self, operations: int, size_bytes: int = 0) -> None:
        """Accounts for `operations`, and for processing `size_bytes`."""
        self._operations += operations + size_bytes // _BYTES_PER_OPERATION
        if self._operations <= self._next_check:
            return
        if self._operations > self._operations_max:
            raise exceeded(
                f"{self._operations_max} operations to merge the results of the shards",
                "use fewer groups, reducers or steps after the first GROUPBY, SORTBY or LIMIT",
            )
        self._next_check = min(self._operations + _OPERATIONS_PER_CHECK, self._operations_max)
        self.check()

    def hold(self, size_bytes: int, values: int = 0) -> None:
        """Accounts for memory and values that are kept. Negative amounts release them."""
        self._bytes += size_bytes
        self._values += values
        if self._bytes > self.limits.size_bytes:
            raise exceeded(f"{self.limits.size_bytes} bytes", "narrow the query or load fewer fields")
        if self._values > self.limits.values:
            raise exceeded(f"{self.limits.values} loaded or collected values", "narrow the query")
