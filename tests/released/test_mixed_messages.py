"""The messages that current leaders put in the log, beside the nodes and tools of the latest release."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from tests.released.change_feed import changes
from tests.released.version import CURRENT, Program, cluster, restart
from tests.support.archiving import archiving
from tests.support.cluster import STABLE_LEADERS, NodeProcess, TestCluster
from tests.support.wire import Wire

ANNOUNCE = "local n = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'news', n) return n"


def announce(node: NodeProcess) -> list[bytes]:
    """Returns the message that a subscriber must get."""
    return [b"message", b"news", b"%d" % node.call("EVAL", ANNOUNCE, "1", "count")]


def check_messages(nodes: TestCluster) -> None:
    """Each node leads in turn, and publishes for the clients of all."""
    with ExitStack() as stack:
        subscribers = [stack.enter_context(Wire(node.port)) for node in nodes.nodes]
        for each in subscribers:
            each("SUBSCRIBE news")
        for leader in nodes.nodes:
            nodes.transfer_leadership(leader)
            sent = [announce(node) for node in nodes.nodes]
            assert [each.replies(len(sent)) for each in subscribers] == [sent] * len(subscribers)


def test_messages_arrive_once_through_an_upgrade_and_a_rollback(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    destination = DirectoryDestination(tmp_path / "archive", creates=True)
    with cluster(tmp_path / "data", released, **STABLE_LEADERS) as nodes:
        first, second, old = nodes.nodes
        for node in (first, second):
            restart(nodes, node, CURRENT)
        with archiving(destination, first) as archiver:
            archiver.wait()
            check_messages(nodes)
            archiver.wait()
        with Wire(first.port) as subscriber:  # no replay has the messages of a released leader
            subscriber("SUBSCRIBE news")
            old.kill()
            with pytest.raises(EOFError):
                subscriber.reply()
        CURRENT.run(old)
        nodes.start()
        check_messages(nodes)
        with Wire(first.port) as subscriber:
            subscriber("SUBSCRIBE news")
            old.kill()
            assert announce(second) == subscriber.reply()
        released.run(old)
        nodes.start()
        restart(nodes, second, released)
        check_messages(nodes)
        restart(nodes, first, released)
        assert announce(first)[-1] == b"29"
        nodes.assert_replicas_equal()
    lines = changes(released, tmp_path / "archive")[1]
    assert lines == changes(CURRENT, tmp_path / "archive")[1]
    assert sum(line.get("key") == "count" for line in lines) == 9
