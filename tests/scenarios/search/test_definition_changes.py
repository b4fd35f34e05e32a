"""Changes to definitions, as cluster clients send them and during an upgrade."""

from __future__ import annotations

import pytest

from respkv.peers.capabilities import Capabilities
from tests.sim.cluster import Sim


@pytest.mark.slow
def test_of_a_change_that_is_sent_to_every_node_only_the_first_succeeds() -> None:
    """Jedis does that up to version 7, and gets the same from Redis 8."""
    with Sim(nodes=3, shards=3) as sim:
        for line, error in (("FT.CREATE i SCHEMA a TAG", "Index already exists"), ("FT.DROP i", "Unknown Index name")):
            replies = [sim.send(node, line, cluster_view=True).reply() for node in "abc"]
            assert (replies[0], str(replies[1]), str(replies[2])) == (b"OK", error, error)


def test_new_definitions_are_refused_below_cluster_version_4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Capabilities, "has_version", lambda _self, version: version < 4)
    with Sim(nodes=1) as sim:
        assert sim.call("a", "FT.CREATE i SCHEMA a TAG") == b"OK"
        lines = "FT.CREATE j SCHEMA a GEO", "FT.ALTER i SCHEMA ADD b GEO", "FT.ALTER i SKIPINITIALSCAN SCHEMA ADD b TAG"
        *_, replies = sim.connect("a").pipeline("MULTI", *lines, "EXEC")
        assert all("needs cluster version 4" in str(reply) for reply in replies)
