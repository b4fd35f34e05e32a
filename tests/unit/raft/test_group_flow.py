"""Raft replication: flow control, retransmission, and snapshots for followers that are too far behind."""

from __future__ import annotations

from collections.abc import Callable

from respkv.raft import replication
from respkv.raft.configuration import UNKNOWN
from respkv.raft.messages import APPEND
from tests.unit.raft.world import World, WorldNode, applied


def test_lost_appends_are_sent_again_without_a_new_link(world, leader) -> None:
    world.settle(0.2)
    world.intercept = lambda source, target, message: not (message[0] == APPEND and message[7])
    index = world.write(*[b"%d" % n for n in range(10)])
    world.run(0.15)
    assert leader.group.commit < index
    world.intercept = lambda source, target, message: True
    world.run_until(lambda: leader.group.commit == index)
    world.settle()
    assert all(applied(node) == [b"%d" % n for n in range(10)] for node in world.nodes.values())


def test_lost_appends_are_sent_again_even_if_they_fill_the_window(make: Callable[..., World]) -> None:
    world = make(3, replication_window_bytes=1000)
    leader = world.leader()
    world.settle(0.2)
    world.intercept = lambda source, target, message: not (message[0] == APPEND and message[7])
    index = world.write(b"x" * 2000)
    world.run(1.2 * replication.LOST_AFTER_S)  # and once more
    assert leader.group.commit < index
    world.intercept = lambda source, target, message: True
    world.run_until(lambda: leader.group.commit == index, 2 * replication.LOST_AFTER_S)


def test_the_retransmission_timeout_is_bounded_and_reset_by_a_new_link() -> None:
    window = replication._Window()
    window.add(1, 100, 0.0)
    asked = [now for now in range(400) if window.has_timed_out(now)]
    assert asked == [5, 15, 35, 75, 135, 195, 255, 315, 375]
    window.clear()
    window.add(1, 100, 1000.0)
    assert [now for now in range(1000, 1012) if window.has_timed_out(now)] == [1005]


def leave_c_behind_the_base(world: World) -> WorldNode:
    """Returns the leader."""
    leader = world.leader()
    world.isolate("c")
    world.write(*[b"%d" % n for n in range(50)], on=leader)
    world.run(0.4)
    leader.group.log.trim(leader.group.applied - 3)
    world.heal()
    world.run(0.4)
    return leader


def test_a_follower_behind_the_base_needs_a_snapshot_and_continues_after_it(make: Callable[..., World]) -> None:
    leader = leave_c_behind_the_base(world := make(3))
    assert leader.group.leader
    assert leader.group.needs_snapshot == {"c"}
    assert len(applied(world.nodes["c"])) == 0
    world.supply_snapshots()
    world.write(b"more", on=leader)
    world.settle(0.5)
    assert leader.group.needs_snapshot == set()
    assert applied(world.nodes["c"]) == applied(leader)


def test_a_delivered_snapshot_is_not_wanted_again_before_the_follower_responds(make: Callable[..., World]) -> None:
    leader = leave_c_behind_the_base(world := make(3))
    world.supply_snapshots()
    leader.group.snapshot_delivered("c", leader.group.applied)
    leader.group.replicator.heartbeat()
    assert leader.group.needs_snapshot == set()
    world.write(b"more", on=leader)
    world.settle(0.5)
    assert applied(world.nodes["c"]) == applied(leader)


def test_a_snapshot_that_contradicts_the_log_replaces_it(world) -> None:
    world.leader()
    world.settle(0.3)
    log = world.followers()[0].group.log
    world.followers()[0].group.installed(log.last_index + 5, 9, UNKNOWN)
    assert list(log) == [(b"\x01", log.base_index, 9)]


def test_a_restart_with_a_trimmed_journal_resumes_after_the_applied_index(world) -> None:
    world.leader()
    world.write(*[b"%d" % n for n in range(30)])
    world.settle(0.5)
    for node in world.nodes.values():
        node.trim()
    world.settle(0.2)
    for node in world.nodes.values():
        node.crash()
    for node in world.nodes.values():
        node.start()
        assert node.group.applied == node.history[-1][0] >= node.group.log.base_index
    world.write(b"after")
    world.settle()
    assert all(applied(node) == [*[b"%d" % n for n in range(30)], b"after"] for node in world.nodes.values())
