"""The form in which a hint passes its rows to the loading of a keydir."""

from __future__ import annotations

from array import array
from typing import Final, NamedTuple

SLICE_ROWS: Final = 1000


class HintRows(NamedTuple):
    """Up to `SLICE_ROWS` consecutive records of the file with this `number`, in columns.

    Attributes:
        names: the concatenated keys, which have these `lengths`.
        extents: the locations without the file number.
        fields: each record's `expire_ms`, or `TOMBSTONE_FIELD` or `CLEAR_FIELD`.
    """

    number: int
    names: bytes | bytearray
    lengths: array[int]
    extents: array[int]
    fields: array[int]
