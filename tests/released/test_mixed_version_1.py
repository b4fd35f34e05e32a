"""A rolling upgrade and a rollback of a cluster that the latest release still runs at cluster version 1."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.released.checks import assert_reads, cluster_versions, use_newest_features
from tests.released.load import wait_for_round, writing_collections
from tests.released.version import CURRENT, RELEASES, Program, cluster, restart
from tests.released.workload import contents
from tests.support.cluster import STABLE_LEADERS


@pytest.mark.campaign
@pytest.mark.parametrize("upgraded", [("n1", "n2", "n3"), ("n3", "n2")], ids=" ".join)
def test_the_release_serves_all_writes_after_a_rollback(
    released: Program, upgraded: tuple[str, ...], tmp_path: Path
) -> None:
    """n1 leads shard 0, whose leader raises the version."""
    first = RELEASES["0.1.0"]
    with cluster(first.unpack("cluster", tmp_path), released, **STABLE_LEADERS) as nodes:
        nodes.transfer_leadership(nodes["n1"])
        assert cluster_versions(nodes.nodes) == {1}
        prefixes = [nodes.keys_of_shard(shard, 1)[0] for shard in nodes.shard_ids]
        reads = []
        with writing(nodes.nodes, 1) as writers, writing_collections(nodes.nodes, prefixes) as collection_writers:
            for program in (CURRENT, released):
                for node in map(nodes.__getitem__, upgraded):
                    restart(nodes, node, program)
                    wait_for_progress(writers)
                    wait_for_round(collection_writers)
                    if program is CURRENT:
                        reads += use_newest_features(nodes, node)
        check(nodes, writers)
        for node in nodes.nodes:
            for writer in collection_writers:
                writer.check(node)
            assert_reads(node, reads)
            with node.client() as client:
                assert contents(client)["keys"].items() >= first.contents()["cluster"]["keys"].items()
