"""`respkv status` and `respkv top` explain why the leaders of real nodes are together."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.support.cluster import running_cluster, wait_until

# The low threshold keeps the leaders together for 25 s after the last script, while the tools start.
TUNABLES = Tunables(placement_lasting_s=3, placement_backoff_s=1, placement_tenure_min_s=1, placement_busy_per_s=1)
SCRIPT = "for i = 1, 50 do for k = 1, #ARGV do redis.call('INCR', ARGV[k]) end end"


@pytest.mark.slow
def test_the_tools_explain_gathered_leaders(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=3, shards=3, tunables=TUNABLES, ELECTION_TIMEOUT_MS="2000") as cluster:
        n1 = cluster["n1"]
        keys = [cluster.keys_of_shard(shard, 1)[0] for shard in range(3)]

        def has_gathered() -> bool:
            n1.call("EVAL", SCRIPT, "0", *keys)
            return cluster.leaders() == dict.fromkeys(range(3), "n1")

        for command in (["status"], ["top", "--once", "--every", "0"]):
            wait_until(has_gathered, "the leaders have gathered")
            result = n1.operate(*command)
            assert result.returncode == 0
            assert "note: n1 leads shards 1, 2 together with shard 0, because" in " ".join(result.stdout.split())
        wait_until(has_gathered, "the leaders have gathered")
        document = json.loads(n1.operate("status", "--json").stdout)
        assert (document["healthy"], len(document["notes"])) == (True, 1)
