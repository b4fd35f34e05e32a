"""A node that is told to stop while it has no majority first answers the pops that it has in flight."""

from __future__ import annotations

import signal
from pathlib import Path

from respkv.constants.tunables import Tunables
from tests.support.cluster import running_cluster, wait_until
from tests.support.wire import Wire


def test_a_pop_outlasts_the_usual_wait_of_a_stopping_node(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, tunables=Tunables(node_stop_s=0.1)) as cluster:
        leader, followers = cluster.leader(0), cluster.followers(0)
        leader.call("RPUSH", "q", "a", "b")
        with Wire(leader.port) as worker:
            worker("PING")
            for each in followers:
                each.freeze()
            worker.send("LPOP q")
            wait_until(lambda: "cmdstat_lpop" in str(leader.call("INFO", "commandstats")), "the pop is submitted")
            leader.signal(signal.SIGTERM)
            wait_until(lambda: "pops_awaited" in leader.log(), "the usual wait has ended")
            for each in followers:
                each.thaw()
            is_served = worker.rest() == b"$1\r\na\r\n"
        wait_until(lambda: not leader.running, "the node has stopped")
        assert wait_until(lambda: followers[0].call("LLEN", "q")) == 2 - is_served
