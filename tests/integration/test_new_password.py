"""`respkv status` passes at each step of a rolling restart that introduces a password."""

import pytest

from tests.support.cluster import running_cluster, wait_until


@pytest.mark.slow
def test_the_status_includes_members_that_have_no_password_yet(tmp_path):
    with running_cluster(tmp_path, shards=1) as cluster:
        first = cluster.nodes[0]
        assert first.stop() == 0
        first.options["REQUIREPASS"] = "a-long-enough-password"
        first.start()
        wait_until(lambda: first.operate("status").returncode == 0, "the status passes")
