"""Tests the slow log."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from respkv.acl.user import User
from respkv.commands.core.table import COMMANDS
from respkv.config import Config
from respkv.server.events.monitor import redacted
from respkv.server.metrics.slowlog import Slowlog, trimmed
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from tests.support.clock import ManualTime, stopped_clock


def test_the_newest_entries_are_kept_and_their_ids_never_repeat() -> None:
    log = Slowlog(3, stopped_clock())
    for number in range(5):
        log.add([b"GET", b"%d" % number], 0.5, "1.2.3.4:5", b"me")
    assert [(entry.id, entry.args[1]) for entry in log.newest(-1)] == [(4, b"4"), (3, b"3"), (2, b"2")]
    assert [entry.id for entry in log.newest(2)] == [4, 3]
    assert log.newest(0) == []
    log.clear()
    assert len(log) == 0
    log.add([b"PING"], 0.25, "1.2.3.4:5", b"me")
    entry = log.newest(1)[0]
    assert (entry.id, entry.micros, entry.address, entry.name) == (5, 250_000, b"1.2.3.4:5", b"me")


def test_reducing_the_length_keeps_the_newest_entries() -> None:
    log = Slowlog(5, stopped_clock())
    for number in range(5):
        log.add([b"%d" % number], 1.0, "", b"")
    log.resize(2)
    assert [entry.args for entry in log.newest(-1)] == [[b"4"], [b"3"]]
    log.resize(0)
    log.add([b"x"], 1.0, "", b"")
    assert len(log) == 0


def test_long_commands_are_trimmed_as_in_redis() -> None:
    shown = trimmed([b"MGET", *(b"%d" % i for i in range(1, 34))])
    assert len(shown) == 32
    assert shown[-2:] == [b"30", b"... (3 more arguments)"]
    assert trimmed([b"SET", b"k", b"A" * 129]) == [b"SET", b"k", b"A" * 128 + b"... (1 more bytes)"]
    assert trimmed([b"x"] * 32) == [b"x"] * 32
    assert trimmed([b"A" * 128]) == [b"A" * 128]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("AUTH user secret", "AUTH (redacted) (redacted)"),
        ("acl setuser me >secret", "acl setuser (redacted) (redacted)"),
        ("ACL LIST", "ACL LIST"),
        ("CONFIG SET timeout 1 MasterAuth secret", "CONFIG SET timeout 1 MasterAuth (redacted)"),
        ("config get requirepass", "config get requirepass"),
        ("HELLO 3 AUTH me secret SETNAME x", "HELLO 3 AUTH (redacted) (redacted) SETNAME x"),
        ("MIGRATE h 1 k 0 9 AUTH secret", "MIGRATE h 1 k 0 9 AUTH (redacted)"),
        ("MIGRATE h 1 k 0 9 AUTH2 me secret", "MIGRATE h 1 k 0 9 AUTH2 (redacted) (redacted)"),
        ("HELLO AUTH me secret", "HELLO AUTH (redacted) (redacted)"),
        ("CONFIG SET sentinel-password secret", "CONFIG SET sentinel-password (redacted)"),
        ("ACL DRYRUN me AUTH secret", "ACL DRYRUN me AUTH (redacted)"),
        ("CLUSTER RELAY n2 AUTH secret", "CLUSTER RELAY n2 AUTH (redacted)"),
        ("ACL DRYRUN me", "ACL DRYRUN me"),
        ("COMMAND GETKEYS MIGRATE h 1 k 0 9 AUTH secret", "COMMAND GETKEYS MIGRATE h 1 k 0 9 AUTH (redacted)"),
        ("SET auth secret", "SET auth secret"),
    ],
)
def test_secrets_are_redacted(line: str, shown: str) -> None:
    assert b" ".join(redacted(line.encode().split())).decode() == shown


def test_very_slow_commands_are_logged_by_name() -> None:
    time = ManualTime()
    timekeeper = Timekeeper(Stats(time.clock), time.clock)
    timekeeper.configure(Config())
    client: Any = SimpleNamespace(session=SimpleNamespace(address="1.2.3.4:5", name=b"me", database=0, user=User(b"u")))
    with capture_logs() as events:
        for seconds in (0.05, 0.25):
            timekeeper.took(client, COMMANDS[b"GET"], [b"GET", b"secret"], seconds)
        timing = timekeeper.executed([b"SET", b"secret", b"secret"], 2.0)
        assert timing is not None
        timekeeper.record("n2", timing)
    slow = {"event": "slow_command", "log_level": "warning"}
    assert events == [  # the arguments must not appear
        slow | {"command": "get", "took_ms": 250, "address": "1.2.3.4:5"},
        slow | {"command": "set", "took_ms": 2000, "address": "node n2"},
    ]
    assert len(timekeeper.slowlog) == 3
