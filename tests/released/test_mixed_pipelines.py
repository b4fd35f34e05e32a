"""Pipelines give the replies of a single node, whichever release leads shard 0 and the other shards."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from tests.released.version import CURRENT, Program, cluster
from tests.scenarios.server.transcripts import on_one_shard
from tests.support.cluster import STABLE_LEADERS, wait_until
from tests.support.random_pipelines import transcript
from tests.support.wire import Wire

PIPELINES = 10


def test_random_pipelines_in_a_mixed_cluster(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released, start=False, **STABLE_LEADERS) as nodes:
        _, current, _ = nodes.nodes
        CURRENT.run(current)
        nodes.start()
        nodes.wait_preferred_leaders()
        for seed in range(2):
            found = transcript(seed, PIPELINES, partial(Wire, current.port), wait_until)
            assert found == on_one_shard(seed, PIPELINES)
            current.call("FLUSHALL")
            nodes.transfer_leadership(current)


def test_pipelined_pops_and_waits_in_a_mixed_cluster(released: Program, tmp_path: Path) -> None:
    key, jobs = b"{b}jobs", [b"1", b"2", b"3"]  # on shard 0
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released, start=False, **STABLE_LEADERS) as nodes:
        _, current, _ = nodes.nodes
        CURRENT.run(current)
        nodes.start()
        nodes.wait_preferred_leaders()
        for _ in range(2):
            with Wire(current.port) as client:
                replies = client.pipeline(*(each for job in jobs for each in ([b"RPUSH", key, job], "WAIT 1 0")))
                assert (replies[::2], min(replies[1::2]) >= 1) == ([1, 2, 3], True)
                assert client.pipeline(*[[b"BLPOP", key, b"0"]] * 3) == [[key, job] for job in jobs]
            nodes.transfer_leadership(current)
