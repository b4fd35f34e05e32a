"""Tests what can happen while an execution is suspended: it is abandoned, settings change, or a script is killed."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import redis

from respkv.keyspace.collections.pages import Page
from respkv.keyspace.suspension import ReadTooSlow
from respkv.keyspace.usage import LFU_INIT, Frequency
from respkv.shard.protocol.runs import Ops, sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.executor import CommandAborted, CommandHitCorruption
from respkv.storage.errors import Damaged
from respkv.storage.record import Record
from tests.support.cluster import NodeProcess, wait_until
from tests.support.one_leader import leading
from tests.support.running import Wire, stable_cluster

ENDLESS = "while true do end"
SLOW = "for i = 1, 3e7 do end"


@pytest.mark.parametrize("name", [b"RPUSH", b"SADD", b"ZADD", b"HSET"])
def test_an_execution_abandoned_at_any_suspension_point_leaves_nothing_visible(tmp_path: Path, name: bytes) -> None:
    """The command makes a small collection large, so that `Db.end` is suspended too, before it reaches `queue`."""
    runs = [Ops([[name, b"key", *(b"%d" % number for number in range(10, 3010))], [b"RPUSH", b"queue", b"new"]])]
    with leading(tmp_path) as leader:
        leader.apply(Ops([[name, b"key", b"1", b"2"], [b"RPUSH", b"queue", b"old"]]))
        machine, before = leader.machine, leader.read([b"DUMP", b"key"])
        suspender, ticks = machine.suspender, itertools.count()
        for resumptions in itertools.count():
            suspender.now = lambda: float(next(ticks))  # every check suspends
            if suspender.begin(lambda: leader.run(*runs)) or any(suspender.resume() for _ in range(resumptions)):
                break
            suspender.abandon()
            suspender.now = lambda: 0.0
            assert machine.read([b"LRANGE", b"queue", b"0", b"-1"]) == [b"old"]
            assert machine.read([b"DUMP", b"key"]) == before
            assert leader("DUMP key") == [before]
        assert resumptions > 1


@pytest.mark.parametrize("line", ["object freq k", "OBJECT FREQ k", "ttl k", "type k", "exists k", "expiretime k"])
@pytest.mark.parametrize("database", [0, 1])
def test_inspecting_a_key_does_not_count_as_an_access(tmp_path: Path, line: str, database: int) -> None:
    args = sent_by(database, b"", line.encode().split())
    with leading(tmp_path) as leader:
        leader.apply(Ops([sent_by(database, b"", [b"SET", b"k", b"v"])]))
        leader.machine.db.usage = usage = Frequency()
        usage.log_factor = 0  # every access counts
        leader.read(args)
        leader.apply(Ops([args, exec_args([], [args])]))
        assert leader.read(sent_by(database, b"", [b"OBJECT", b"FREQ", b"k"])) == LFU_INIT


def test_a_large_value_is_read_in_chunks_for_get_in_lower_case(tmp_path: Path) -> None:
    with leading(tmp_path) as leader:
        leader.put(b"k", bytes(9 << 20))
        value = leader.machine.large_value([b"get", b"k"])
        assert value is not None
        value.close()


@pytest.mark.parametrize("line", ["MGET k", "GETRANGE k 0 1", "DUMP k", "STRLEN k"])
def test_the_event_loop_runs_before_a_very_large_string_is_loaded(
    tmp_path: Path, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("respkv.keyspace.view.SLOW_LOAD_BYTES", 1 << 20)
    with leading(tmp_path) as leader:
        leader.put(b"k", bytes(9 << 20))
        with pytest.raises(ReadTooSlow):
            leader.machine.read(line.encode().split())
        assert not leader.machine.suspender.begin(lambda: leader(line))
        assert any(leader.machine.suspender.resume() for _ in range(3))


@pytest.mark.parametrize(
    ("fault", "expected"),
    [(ValueError("a bug"), CommandAborted), (Damaged(Path("file"), 0, "checksum"), CommandHitCorruption)],
)
@pytest.mark.parametrize(
    ("lines", "position"),
    [
        (["INCR n", "RPUSH queue new", "RPUSH other new", "LLEN queue"], 1),
        (["INCR n", "EVAL redis.call('rpush','queue','new') 0", "GET n"], 1),
    ],
    ids=["command", "undeclared key"],
)
def test_a_failure_while_a_collection_is_encoded_fails_only_its_command(
    tmp_path: Path, fault: Exception, expected: type[CommandAborted], lines: list[str], position: int
) -> None:
    record = Page.record

    def failing(page: Page, expire_ms: int = 0) -> Record:
        if page.key == b"queue":
            raise fault
        return record(page, expire_ms)

    with leading(tmp_path) as leader:
        leader("RPUSH queue old")
        with patch.object(Page, "record", failing), pytest.raises(expected) as failure:
            leader(*lines)
        assert failure.value.position == position
        assert leader("LRANGE queue 0 -1", "EXISTS n other") == [[b"old"], 0]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with stable_cluster(tmp_path_factory.mktemp("suspended"), nodes=1, shards=1) as cluster:
        yield cluster.nodes[0]


@pytest.mark.parametrize("read", ["XRANGE s - +", "XREVRANGE s + -", "XINFO STREAM s FULL COUNT 0"])
def test_a_large_reply_of_a_slow_execution_leaves_the_stream_unchanged(node: NodeProcess, read: str) -> None:
    """The reply refers to the entries in the page cache, and is encoded and freed while the execution is suspended."""
    with Wire(node.port) as wire:
        wire("DEL s")
        assert wire(script("for i = 1, 20000 do redis.call('XADD', 's', i, 'field', i) end")) is None
        wire.send("SET before read", read)  # a read after a write is executed in the write's batch
        assert wire.reply() == b"OK"
        assert wire.reply()
        assert wire("XRANGE s - +") == [[b"%d-0" % i, [b"field", b"%d" % i]] for i in range(1, 20001)]


def script(text: str, *args: bytes) -> list[bytes]:
    return [b"EVAL", text.encode(), b"0", *args]


def wait_for_script(node: NodeProcess, last_word: bytes) -> None:
    def runs() -> bool:
        running = node.call("FUNCTION", "STATS")[1]
        return running is not None and running[3][-1] == last_word

    wait_until(runs, "the script runs")


@pytest.mark.parametrize(("before", "after"), [("allkeys-lfu", "noeviction"), ("noeviction", "allkeys-lfu")])
def test_the_eviction_policy_can_change_during_a_script(node: NodeProcess, before: str, after: str) -> None:
    node.call("CONFIG", "SET", "maxmemory-policy", before)
    node.call("SET", "k", "v")
    with Wire(node.port) as wire:
        wire.send(script(ENDLESS, b"endless"))
        wait_for_script(node, b"endless")
        node.call("CONFIG", "SET", "maxmemory-policy", after)
        node.call("SCRIPT", "KILL")
        assert "killed" in str(wire.reply())
    if after == "allkeys-lfu":
        assert node.call("OBJECT", "FREQ", "k") >= 0
    assert node.call("SET", "k", "w") == b"OK"


def test_notifications_enabled_during_a_script_omit_its_discarded_writes(node: NodeProcess) -> None:
    with Wire(node.port) as wire, node.client() as client, client.pubsub() as events:
        events.subscribe("__keyevent@0__:set")
        assert events.get_message(timeout=60)["type"] == "subscribe"
        wire.send(script("while true do redis.call('SET', 'discarded', 1) end", b"writer"))
        wait_for_script(node, b"writer")
        client.config_set("notify-keyspace-events", "EA")
        wait_for_script(node, b"writer")
        client.script_kill()
        wire.reply()
        client.set("kept", 1)
        assert events.get_message(timeout=60)["data"] == b"kept"
        client.config_set("notify-keyspace-events", "")


def test_a_lower_busy_threshold_applies_to_the_running_script(node: NodeProcess) -> None:
    node.call("CONFIG", "SET", "busy-reply-threshold", "0")
    with Wire(node.port) as wire, node.client() as client:
        wire.send(script(ENDLESS, b"endless"))
        wait_for_script(node, b"endless")
        client.config_set("busy-reply-threshold", 1)
        with pytest.raises(redis.ResponseError, match="BUSY"):
            client.set("k", "v")
        client.script_kill()
        wire.reply()
    node.call("CONFIG", "SET", "busy-reply-threshold", "5000")


def test_the_second_slow_script_of_a_transaction_can_be_killed(node: NodeProcess) -> None:
    with Wire(node.port) as wire:
        wire.send("MULTI", script(SLOW, b"first"), script(ENDLESS, b"second"), "EXEC")
        wait_for_script(node, b"second")
        node.call("SCRIPT", "KILL")
        assert "killed" in str([wire.reply() for _ in range(4)][-1])


@pytest.mark.parametrize("name", [b"EVAL", b"EVAL_RO"])
def test_a_script_that_called_info_can_be_killed(node: NodeProcess, name: bytes) -> None:
    with Wire(node.port) as wire:
        wire.send([name, *script(f"redis.call('INFO') {ENDLESS}", b"info")[1:]])
        wait_for_script(node, b"info")
        node.call("SCRIPT", "KILL")
        assert "killed" in str(wire.reply())


def test_a_script_can_call_command_info(node: NodeProcess) -> None:
    assert node.call("EVAL", "return #redis.call('COMMAND', 'INFO')", "0") == node.call("COMMAND", "COUNT")


def test_a_slow_script_does_not_run_unchecked_on_a_follower(tmp_path: Path) -> None:
    """After READONLY, the caller forwards a slow script to the leader, which can suspend and kill it."""
    with leading(tmp_path) as leader, pytest.raises(ReadTooSlow):
        leader.machine.read([b"EVAL_RO", b"for i = 1, 1e9 do end", b"0"], stale=True)
