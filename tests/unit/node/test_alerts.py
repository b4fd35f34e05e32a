"""The log events `no_majority`, `shard_awaiting_outcome` and `shard_wait_ended`."""

from __future__ import annotations

import socket

import pytest
from structlog.testing import capture_logs

from respkv.cluster.topology import Node, Topology
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.net.resolver import LookupFailed
from respkv.node.alerts import PREPARED_FIRST_S, REPEAT_S, MajorityLog, PreparedLog
from respkv.peers.link_failures import LinkFailure, connect_failure, tls_failure

FIRST_S = DEFAULT_TUNABLES.no_majority_log_after_s
TOPOLOGY = Topology.build([Node(f"n{i}", f"10.0.0.{i}", 1, 2, 3) for i in (1, 2, 3)], shards=1, replicas=3)
WAITING, ENDED = ("shard_awaiting_outcome", 1), ("shard_wait_ended", 1)


def test_only_a_lasting_loss_is_logged_and_it_is_repeated_rarely() -> None:
    watcher = MajorityLog("n1", DEFAULT_TUNABLES)

    def events(now: float, *peers: str) -> list[object]:
        with capture_logs() as logs:
            watcher.poll(TOPOLOGY, {}, peers, {}, now)
        return [(each["shards"], each["unreachable"]) for each in logs]

    assert events(0) == events(1, "n2") == events(100) == events(99 + FIRST_S) == []
    assert events(100 + FIRST_S) == [([0], ["n2", "n3"])]
    assert events(101 + FIRST_S) == []
    assert events(100 + FIRST_S + REPEAT_S) == [([0], ["n2", "n3"])]


REFUSED = connect_failure(ConnectionRefusedError(111, ""))
NO_RESOLVER = connect_failure(LookupFailed(socket.EAI_AGAIN, "cannot resolve"))
NO_RECORD = connect_failure(LookupFailed(socket.EAI_NONAME, "cannot resolve"))
NO_TLS = tls_failure(ConnectionResetError())


@pytest.mark.parametrize(
    ("n2", "n3", "first", "suggests_recovery"),
    [
        (REFUSED, REFUSED, "start or reconnect", True),
        (NO_RECORD, NO_RECORD, "check the host name", True),
        (NO_RESOLVER, NO_RESOLVER, "check this machine's name servers", False),
        (NO_TLS, REFUSED, "check tls-cluster", False),
    ],
)
def test_the_remedy_follows_the_cause(n2: LinkFailure, n3: LinkFailure, first: str, suggests_recovery: bool) -> None:
    watcher = MajorityLog("n1", DEFAULT_TUNABLES)
    with capture_logs() as logs:
        for now in (0, FIRST_S):
            watcher.poll(TOPOLOGY, {}, (), {"n2": n2, "n3": n3}, now)
    [event] = logs
    assert event["reason"] == f"n2: {n2.reason}; n3: {n3.reason}"
    assert event["remedy"].startswith(first)
    assert ("respkv recover" in event["remedy"]) == suggests_recovery


def prepared_events(watcher: PreparedLog, prepared_s: dict[int, float]) -> list[tuple[str, int]]:
    with capture_logs() as logs:
        watcher.poll(prepared_s)
    return [(each["event"], each["shard"]) for each in logs]


def test_only_a_long_wait_is_logged_and_it_is_repeated_rarely() -> None:
    watcher = PreparedLog()
    first_s = PREPARED_FIRST_S
    waits = [0, first_s - 1, 0, first_s, first_s + REPEAT_S - 1, first_s + REPEAT_S, 0.01, 0, first_s]
    logged = [prepared_events(watcher, {1: waited_s, 2: 0.01}) for waited_s in waits]
    assert logged == [[], [], [], [WAITING], [], [WAITING], [ENDED], [], [WAITING]]


def test_the_wait_ends_when_the_node_stops_leading() -> None:
    watcher = PreparedLog()
    assert [prepared_events(watcher, each) for each in ({1: PREPARED_FIRST_S}, {}, {})] == [[WAITING], [ENDED], []]
