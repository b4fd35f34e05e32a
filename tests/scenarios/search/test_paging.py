"""Deep pages on several shards."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim


@pytest.mark.slow
def test_a_deep_page_does_not_carry_the_documents_before_it() -> None:
    keys = [b"doc:%03d" % number for number in range(400)]
    with Sim(shards=3, tunables=Tunables(search_result_bytes_max=40_000)) as sim:
        wire = sim.connect("a")
        wire.pipeline("FT.CREATE docs SCHEMA t TEXT", *(f"HSET {key.decode()} t red-{'x' * 500}" for key in keys))
        search, page = "FT.SEARCH docs red LIMIT 390 1 HIGHLIGHT", [400, keys[390], [b"t", b"<b>red</b>-" + b"x" * 500]]
        assert wire(search) == page
        assert wire.pipeline("MULTI", search, "EXEC")[-1] == [page]
