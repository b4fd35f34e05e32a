"""The log events `shard_awaiting_outcome` and `shard_wait_ended`."""

from __future__ import annotations

from structlog.testing import capture_logs

from respkv.node.prepared_log import FIRST_S, REPEAT_S, PreparedLog

WAITING, ENDED = ("shard_awaiting_outcome", 1), ("shard_wait_ended", 1)


def events(watcher: PreparedLog, prepared_s: dict[int, float]) -> list[tuple[str, int]]:
    with capture_logs() as logs:
        watcher.poll(prepared_s)
    return [(each["event"], each["shard"]) for each in logs]


def test_only_a_long_wait_is_logged_and_it_is_repeated_rarely() -> None:
    watcher = PreparedLog()
    waits = [0, FIRST_S - 1, 0, FIRST_S, FIRST_S + REPEAT_S - 1, FIRST_S + REPEAT_S, 0.01, 0, FIRST_S]
    logged = [events(watcher, {1: waited_s, 2: 0.01}) for waited_s in waits]
    assert logged == [[], [], [], [WAITING], [], [WAITING], [ENDED], [], [WAITING]]


def test_the_wait_ends_when_the_node_stops_leading() -> None:
    watcher = PreparedLog()
    assert [events(watcher, each) for each in ({1: FIRST_S}, {}, {})] == [[WAITING], [ENDED], []]
