"""What a shard is asked for in one pass for a deep page (`respkv.search.searching.paging`).

It is outside that package, so that decoding a header loads no third-party library.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from respkv.search.index.scoring import Statistics

_Count = Annotated[int, msgspec.Meta(ge=0)]


class Excerpt(msgspec.Struct, frozen=True, array_like=True):
    """The defaults are those of the first pass.

    Attributes:
        positions: the first position and the one after the last, in the shard's order. None asks for a sample.
        with_content: whether the hits have their fields.
        misses: how often writes have moved the page out of the excerpts.
    """

    positions: tuple[_Count, _Count] | None = None
    with_content: bool = False
    misses: _Count = 0
    statistics: Statistics | None = None
