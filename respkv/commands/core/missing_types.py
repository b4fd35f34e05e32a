"""The commands of the data types that Redis 8 has and respkv lacks."""

from __future__ import annotations

from typing import Final

_BY_PREFIX: Final = {
    b"cf": "cuckoo filters",
    b"cms": "count-min sketches",
    b"topk": "top-k sketches",
    b"tdigest": "t-digests",
    b"ts": "time series",
}
_VECTOR_SETS: Final = b"vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim"
_ARRAYS: Final = b"""arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset
    arnext arop arring arscan arseek arset"""
_BY_NAME: Final = dict.fromkeys(_VECTOR_SETS.split(), "vector sets") | dict.fromkeys(_ARRAYS.split(), "arrays")
_NAME_BYTES_MAX: Final = 32


def missing_type_of(name: bytes) -> str:
    """Returns the missing type to which the command `name` belongs, in the plural, or an empty string."""
    first, dot, _ = name[:_NAME_BYTES_MAX].lower().partition(b".")
    return (_BY_PREFIX if dot else _BY_NAME).get(first, "")
