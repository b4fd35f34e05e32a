"""The headers of search requests have the fields that 0.9.0 sends and reads."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from respkv.commands.search.headers import AskVersion, CheckAccess, Header, Page, Query, Rescore, header_of, with_header
from respkv.search.excerpt import Excerpt
from respkv.search.index.scoring import Statistics
from tests.support.one_shard import OneShard

ARGS = [b"FT.AGGREGATE", b"i", b"*"]
STATISTICS = Statistics(1.0, True, 3, ((2.0, 9),), {b"1=a": 2})
STATISTICS_HEX = "95cb3ff0000000000000c3039192cb40000000000000000981c403313d6102"


@pytest.mark.parametrize(
    ("header", "released"),
    [
        (Query(b"i"), "91c40169"),
        (Query(b"i", protocol=3), "94c40169c0c003"),
        (Query(b"i", protocol=2, version=7), "95c40169c0c00207"),
        (Query(b"i", version=-2), "95c40169c0c0c0fe"),
        (Rescore(b"i", STATISTICS, 5), f"93c40169c41f{STATISTICS_HEX}05"),
        (Rescore(b"i", STATISTICS, 5, version=7), f"95c40169c41f{STATISTICS_HEX}05c007"),
        (Page(b"i"), "92c40169c400"),
        (Page(b"i", version=7), "95c40169c400c0c007"),
        (Page(b"i", Excerpt((4, 8), True, 1, STATISTICS), 5), f"93c40169c4267794920408c301{STATISTICS_HEX}05"),
        (AskVersion(b"i"), "95c40169c0c0c0ff"),
        (CheckAccess(b"i"), "93c40169c0ff"),
    ],
)
def test_a_header_has_the_released_fields(header: Header, released: str) -> None:
    part = [b"FT.AGGREGATE", b"\0part" + bytes.fromhex(released), b"*"]
    assert header_of(part) == header
    fields = msgspec.msgpack.decode(bytes.fromhex(released))  # 0.9.0 omits trailing nulls, but reads them
    part[1] = b"\0part" + msgspec.msgpack.encode(fields + [None] * (5 - len(fields)))
    assert with_header(ARGS, header) == part
    assert header_of(part) == header


@pytest.mark.parametrize("name", [b"i", b"\0part", b"\0part\x92\xc4\x01i\xc4\x01x", b"\0part\x92\xc4\x01i\xc4\x01w"])
def test_anything_else_is_the_name_of_an_index(name: bytes) -> None:
    assert header_of([b"FT.SEARCH", name]) is None


def test_access_is_granted_with_the_released_reply(tmp_path: Path) -> None:
    shard, request = OneShard(tmp_path), CheckAccess(b"i")
    with shard.engine:
        assert not request.is_granted(shard(with_header(ARGS, request)))
        shard("FT.CREATE i SCHEMA t TAG")
        reply = shard(with_header(ARGS, request))
    assert request.is_granted(reply)
    assert reply.text.startswith("TRYAGAIN index ")
