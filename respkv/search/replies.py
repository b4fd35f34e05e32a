"""The RESP3 reply that FT.SEARCH and FT.AGGREGATE share."""

from __future__ import annotations

from typing import Final

from respkv.replies.reply import Reply, Simple

FIELDS: Final = Simple(b"extra_attributes")
VALUES: Final = Simple(b"values")

_FORMAT, _RESULTS, _TOTAL = map(Simple, (b"format", b"results", b"total_results"))
_EMPTY: Final[dict[Reply, Reply]] = {
    Simple(b"attributes"): [],
    _FORMAT: Simple(b"STRING"),
    _RESULTS: [],
    _TOTAL: 0,
    Simple(b"warning"): [],
}


def resp3_reply(total: int, results: list[Reply], *, expands: bool = False) -> Reply:
    reply = _EMPTY | {_RESULTS: results, _TOTAL: total}
    return reply | {_FORMAT: Simple(b"EXPAND")} if expands else reply
