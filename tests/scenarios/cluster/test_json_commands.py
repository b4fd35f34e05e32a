"""The JSON commands through a server: on several shards, in transactions and scripts, and with notifications."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.shard.cross_shard.messages import CHUNK_ARGUMENTS
from tests.scenarios.cluster.rounds import Node
from tests.sim.cluster import Sim
from tests.support.replies import error


def call(node: Node, command: Any, mode: str = "alone") -> Any:
    words = command.split() if isinstance(command, str) else command
    if mode == "MULTI":
        return node.send("MULTI", words, "EXEC").replies(3)[-1][0]
    return node.send(["EVAL", "return redis.pcall(unpack(ARGV))", 0, *words] if mode == "script" else words).reply()


@pytest.mark.parametrize("mode", ["alone", "MULTI", "script"])
def test_mset_and_mget_span_shards(node: Node, mode: str) -> None:
    a, b, c, text = node.a, node.b, node.c, node.key(1, "text")
    call(node, f"SET {text} 1")
    assert call(node, f'JSON.MSET {c} $ {{}} {a} $ {{"n":1}} {b} . [] {c} $.n 3', mode) == b"OK"
    assert call(node, f"JSON.MGET {c} missing {b} {text} {a} $.n", mode) == [b"[3]", None, b"[]", None, b"[1]"]
    assert call(node, f"JSON.MGET {c} {b} {a} n", mode) == [b"3", None, b"1"]
    assert "invalid path" in error(call(node, f"JSON.MGET {a} {b} $[", mode))
    for last, message in {
        f"{b} $ x": "invalid JSON",
        f"{b} $.x.y 1": "Path does not exist",
        f"{text} $ 1": "WRONGTYPE",
        f"{b} $": "wrong number of arguments",
    }.items():
        assert message in error(call(node, f"JSON.MSET {a} $ 0 {c} $ 0 {last}", mode))
        assert call(node, f"JSON.MGET {a} {b} {c} .") == [b'{"n":1}', b"[]", b'{"n":3}']


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["alone", "MULTI"])
def test_a_long_command_is_not_cut_within_its_arguments(node: Node, mode: str) -> None:
    numbers = [b"%d" % number for number in range(CHUNK_ARGUMENTS + 1)]
    assert call(node, ["JSON.MSET", *(word for each in numbers for word in (each, "$", each))], mode) == b"OK"
    assert call(node, ["JSON.MGET", *numbers, "."], mode) == numbers


def test_a_failed_mset_does_not_fail_the_rest_of_its_transaction(node: Node) -> None:
    wire = node.send(
        "MULTI", f"JSON.SET {node.b} $ [1]", f"JSON.MSET {node.b} $[0] 2 {node.c} $.x 2",
        f"JSON.MSET {node.c} $ 3 {node.b} $[0] 3", f"JSON.MGET {node.b} {node.c} .", "EXEC",
    )  # fmt: skip
    created, refused, *rest = wire.replies(6)[-1]
    assert "must be created at the root" in error(refused)
    assert (created, rest) == (b"OK", [b"OK", [b"[3]", b"3"]])


def test_a_change_inside_a_watched_document_aborts_the_transaction(node: Node) -> None:
    wire = node.send(f"JSON.SET {node.b} $ [1]", f"WATCH {node.b}")
    wire.replies(2)
    call(node, f"JSON.NUMINCRBY {node.b} $[0] 1")
    assert wire.pipeline("MULTI", f"JSON.DEL {node.b}", "EXEC")[-1] is None


def test_a_script_gets_the_replies_of_its_own_protocol(node: Node) -> None:
    call(node, f'JSON.SET {node.b} $ {{"n":1,"s":""}}')
    add = "local reply = redis.call('JSON.NUMINCRBY', KEYS[1], ARGV[1], 1) return {type(reply), reply}"
    assert call(node, ["EVAL", add, 1, node.b, "n"]) == [b"string", b"2"]
    assert call(node, ["EVAL", f"redis.setresp(3) {add}", 1, node.b, "n"]) == [b"table", [3]]
    assert "does not contains a number" in error(call(node, ["EVAL", add, 1, node.b, "s"]))
    assert "Write commands are not allowed" in error(call(node, ["EVAL_RO", add, 1, node.b, "n"]))


@pytest.mark.parametrize(("classes", "is_notified"), [("Ed", True), ("EA", True), ("Eg$lshzxet", False)])
def test_notifications_have_the_class_of_modules(node: Node, classes: str, is_notified: bool) -> None:
    call(node, f"CONFIG SET notify-keyspace-events {classes}")
    subscriber = node.send("PSUBSCRIBE __keyevent@0__:*")
    subscriber.reply()
    call(node, f"JSON.MSET {node.b} $ [] {node.c} $ []")
    call(node, f"JSON.ARRAPPEND {node.b} $ 1")
    node.sim.run(1)
    subscriber.send("PING")
    events = [
        (each[2].partition(b":")[2].decode(), each[3].decode()) for each in iter(subscriber.reply, [b"pong", b""])
    ]
    expected = {("json.mset", node.b), ("json.mset", node.c), ("json.arrappend", node.b)}
    assert sorted(events) == (sorted(expected) if is_notified else [])


def test_a_forwarded_reply_has_the_form_of_the_clients_protocol() -> None:
    with Sim(nodes=3, shards=1) as sim, sim.connect("b") as wire:
        wire("JSON.SET k $ [1.5]")
        commands = ("JSON.NUMINCRBY k $[0] 1", "JSON.TYPE k", "JSON.NUMINCRBY k . 1")
        assert b"".join(map(wire.raw, commands)).startswith(b"$5\r\n[2.5]\r\n$5\r\narray\r\n-ERR Path does not exist")
        wire.raw("HELLO 3")
        assert b"".join(map(wire.raw, commands)) == b"*1\r\n,3.5\r\n*1\r\n$5\r\narray\r\n*1\r\n_\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("step", ["prepare_committed", "decision_committed"])
def test_mset_is_atomic_if_the_coordinator_is_lost(step: str) -> None:
    with Sim(nodes=3, shards=3) as sim:
        keys = [sim.keys_of_shard(shard)[0] for shard in range(3)]
        wire = sim.send("b", "JSON.MSET " + " ".join(f"{key} $ 1" for key in keys))
        sim.run_until(step)
        sim.kill(sim.leader(0))
        reply = wire.reply()
        sim.run(10)
        found = sim.call("c", f"JSON.MGET {' '.join(keys)} .")
        assert found == [b"1"] * 3 or (reply != b"OK" and found == [None] * 3)
