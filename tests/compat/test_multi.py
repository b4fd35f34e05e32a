"""Tests MULTI on a node: byte-for-byte equality with redis-server, and behavior that is specific to respkv."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from respkv.cluster.topology import Node, Topology
from respkv.commands.core.table import COMMANDS
from respkv.keyspace.hash_slot import slot_of
from respkv.replies.reply import RespError
from respkv.server.commands.transactions import WATCHED_MAX
from respkv.server.session.request import Request
from respkv.server.session.transaction import COMMANDS_MAX, Transaction
from tests.support.cluster import running_redis
from tests.support.running import respkv
from tests.support.wire import Wire

needs_redis = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

CONVERSATIONS = """
MULTI | SET k 1 | INCR k | GET k | EXEC | GET k
MULTI | EXEC
MULTI extra
EXEC | EXEC extra | DISCARD | DISCARD extra | WATCH | UNWATCH extra | UNWATCH
MULTI | SET k 1 | DISCARD | GET k | EXEC
MULTI | MULTI | SET k 1 | EXEC
MULTI | WATCH k | SET k 1 | EXEC
MULTI | MULTI extra | SET k 1 | EXEC
MULTI | NOSUCH a b | SET k 1 | EXEC | GET k
MULTI | SET k | SET k 1 | EXEC | GET k
MULTI | CLIENT NOSUCH | SET k 1 | EXEC | GET k
MULTI | SET k 1 | NOSUCH | DISCARD | GET k
MULTI | SET k x | INCR k | APPEND k y | EXEC | GET k
MULTI | SET k 1 EX 0 | SET k 1 NX XX | LCS k | GET k | EXEC
MULTI | SHUTDOWN NOSAVE | SET k 1 | EXEC
MULTI | PING | ECHO hi | SET k 1 | PING text | DBSIZE | SELECT 0 | GET k | EXEC
MULTI | SET k 1 | DBSIZE | KEYS * | RANDOMKEY | SCAN 0 | FLUSHALL | DBSIZE | GET k | EXEC
MULTI | SCAN x | KEYS k | FLUSHDB nonsense | EXEC
MULTI | FLUSHALL | FLUSHDB ASYNC | EXEC | DBSIZE
MULTI | CLIENT SETNAME me | CLIENT GETNAME | CLIENT SETNAME | EXEC | CLIENT GETNAME
MULTI | CLIENT SETNAME you | CLIENT GETNAME | CONFIG GET nosuch | CONFIG SET nosuch 1 | EXEC | CLIENT GETNAME
MULTI | UNWATCH | EXEC
MULTI | WAIT 0 0 | OBJECT HELP extra | EXEC
MULTI | OBJECT ENCODING k | SET k abc | OBJECT ENCODING k | STRLEN k | EXEC
MULTI | get k | gEt k | set k 2 | Get k | exec
MULTI | HELLO 3 | GET absent | HELLO 2 | GET absent | EXEC | GET absent
MULTI | GET absent | HELLO 4 | EXEC
MULTI | RESET | EXEC | GET k
WATCH k | SET k 1 | MULTI | GET k | EXEC | MULTI | GET k | EXEC
WATCH k k | WATCH k | MULTI | SET k 1 | EXEC | GET k
WATCH k | GET k | UNWATCH | SET k 1 | MULTI | GET k | EXEC
WATCH k | SET k 1 | MULTI | DISCARD | MULTI | GET k | EXEC
WATCH k | SET k 1 | MULTI | NOSUCH | EXEC | MULTI | GET k | EXEC
WATCH k | SET k 1 | RESET | MULTI | GET k | EXEC
WATCH k | MULTI | SET k 1 | EXEC | SET k 2 | MULTI | GET k | EXEC
WATCH absent | DEL absent | MULTI | PING | EXEC
WATCH absent | FLUSHALL | MULTI | PING | EXEC
SET k 1 | WATCH k | FLUSHALL | MULTI | PING | EXEC
SET k 1 | WATCH k | SET k 1 NX | EXPIRE k nonsense | MULTI | PING | EXEC
SET k 1 | WATCH k | EXPIRE k 100 | MULTI | PING | EXEC
SET k 1 | WATCH k | SET k 2 | SET k 1 | MULTI | PING | EXEC
SET k 1 | WATCH k | MULTI | CLIENT SETNAME no | EXEC | CLIENT GETNAME
WATCH k | SET k 1 | MULTI | CLIENT SETNAME no | SET k 2 | EXEC | CLIENT GETNAME | GET k
SETBIT k 7 1 | MULTI | BITCOUNT k | GETRANGE k 0 -1 | BITFIELD k GET u8 0 INCRBY u8 0 9 | BITCOUNT k | EXEC
MULTI | SET k 1 | RENAME k l | COPY l k | MSETNX a 1 b 2 | LCS k l | BITOP AND x k l | EXEC | GET l
MULTI | MSET a 1 b 2 c 3 | INCR a | RENAME b c | MGET a b c | DEL a c | EXEC | DBSIZE
MULTI | SET a x | INCR a | SET b 1 | RENAME c a | MSET a 1 b | EXEC | MGET a b c
MULTI | SET a 1 | SET b 1 | NOSUCH | EXEC | MGET a b
MULTI | SET a 1 | HELLO 3 | MGET a b c | SET b 1 | HELLO 2 | MGET a b c | EXEC
WATCH a b | SET b 1 | MULTI | SET c 1 | CLIENT SETNAME no | EXEC | GET c | CLIENT GETNAME
SET a 1 | WATCH a | RENAME a b | MULTI | SET c 1 | EXEC
SET a 1 | WATCH a | COPY a b | BITOP OR c a b | MULTI | GET c | EXEC
SET a 1 | WATCH b | RENAME a b | MULTI | GET c | EXEC
SET a 1 | WATCH b | MSETNX b 1 a 2 | MULTI | GET c | EXEC
MULTI | MONITOR | SET k 1 | EXEC | GET k
MULTI | QUIT
"""


@pytest.fixture(scope="module", params=["1", "3"], ids=["one shard", "three shards"])
def ports(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[tuple[int, int]]:
    """The ports of redis-server and of a node with one shard or three."""
    with ExitStack() as stack:
        theirs = stack.enter_context(running_redis(tmp_path_factory.mktemp("redis"), "--databases", "1"))
        ours = stack.enter_context(respkv(tmp_path_factory.mktemp("respkv"), "--cluster-shards", request.param))
        yield theirs, ours


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of a node with three shards."""
    with respkv(tmp_path_factory.mktemp("node"), "--cluster-shards", "3", "--client-query-buffer-limit", "3mb") as port:
        yield port


def replies(port: int, lines: list[str], protocol: int, *, pipelined: bool) -> list[bytes]:
    """Returns the raw bytes of each reply, or of all replies together if `pipelined`."""
    with Wire(port) as wire:
        wire("FLUSHALL")
        wire(f"HELLO {protocol}")
        found = []
        if pipelined:
            wire.send(*lines, "QUIT")
            return [wire.rest()]
        for line in lines:
            wire.send(line)
            found.append(one_reply(wire))
        return found


def one_reply(wire: Wire) -> bytes:
    """Reads the raw bytes of one reply of any type."""
    line = wire.rest_of_line()
    kind, rest = line[:1], line[1:-2]
    if kind in b"$=":
        length = int(rest)
        while length >= 0 and len(line) < len(rest) + 3 + length + 2:
            line += wire.socket.recv(len(rest) + 3 + length + 2 - len(line))
    elif kind in b"*~>%":
        for _ in range(int(rest) * (2 if kind == b"%" else 1)):
            line += one_reply(wire)
    return line


@needs_redis
@pytest.mark.sample(2 * len(CONVERSATIONS.strip().splitlines()), release=60)
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("pipelined", [False, True], ids=["one by one", "pipelined"])
@pytest.mark.parametrize("conversation", CONVERSATIONS.strip().splitlines())
def test_replies_match_redis(ports: tuple[int, int], conversation: str, protocol: int, pipelined: bool) -> None:
    theirs, ours = (
        mask_hello(replies(port, conversation.split(" | "), protocol, pipelined=pipelined)) for port in ports
    )
    assert ours == theirs


def mask_hello(found: list[bytes]) -> list[bytes]:
    """Masks the HELLO reply, which contains the server version and the client id."""
    return [reply.partition(b"version")[0] if b"modules" in reply else reply for reply in found]


def test_transaction_commands_are_in_the_transaction_category() -> None:
    for name in (b"MULTI", b"EXEC", b"DISCARD", b"WATCH", b"UNWATCH"):
        assert "transaction" in COMMANDS[name].categories


# --- several shards ---


def keys_on_three_shards() -> list[str]:
    """Returns three keys, one on each of three shards."""
    slots = Topology.build([Node("n1", "h", 1, 2, 3)], 3, 1).slots
    found = {slots[slot_of(b"k%d" % number)]: f"k{number}" for number in range(100)}
    return [found[shard] for shard in range(3)]


def test_a_transaction_writes_to_all_shards(node: int) -> None:
    first, second, third = keys_on_three_shards()
    with Wire(node) as wire:
        wire.send("FLUSHALL", "MULTI", f"MSET {first} 1 {second} 2", f"SET {third} 3")
        assert [wire.reply() for _ in range(4)] == [b"OK", b"OK", b"QUEUED", b"QUEUED"]
        assert wire("EXEC") == [b"OK", b"OK"]
        assert wire(f"MGET {first} {second} {third}") == [b"1", b"2", b"3"]


def test_hash_tags_colocate_keys(node: int) -> None:
    with Wire(node) as wire:
        wire("MULTI")
        for number in range(50):
            assert wire(f"SET {{tag}}{number} {number}") == b"QUEUED"
        assert wire("EXEC") == [b"OK"] * 50


@pytest.mark.parametrize("written", keys_on_three_shards())
@pytest.mark.parametrize("touched", [*keys_on_three_shards(), None])
def test_watched_keys_may_be_on_other_shards_than_the_writes(node: int, touched: str | None, written: str) -> None:
    with Wire(node) as wire, Wire(node) as other:
        wire("FLUSHALL")
        assert wire(f"WATCH {' '.join(keys_on_three_shards())}") == b"OK"
        if touched is not None:
            other(f"SET {touched} 1")
        wire("MULTI")
        wire(f"SET {written} written")
        assert wire("EXEC") == (None if touched else [b"OK"])
        assert (wire(f"GET {written}") == b"written") is (touched is None)


@pytest.mark.parametrize("touched", [*keys_on_three_shards(), None])
def test_keys_of_all_shards_can_be_watched_for_a_transaction_without_keys(node: int, touched: str | None) -> None:
    with Wire(node) as wire, Wire(node) as other:
        wire(f"WATCH {' '.join(keys_on_three_shards())}")
        if touched is not None:
            other(f"SET {touched} 1")
        wire("MULTI")
        wire("CLIENT SETNAME done")
        assert wire("EXEC") == (None if touched else [b"OK"])
        assert wire("CLIENT GETNAME") == (None if touched else b"done")


def test_keyspace_wide_commands_see_the_writes_of_the_transaction(node: int) -> None:
    first, second, _third = keys_on_three_shards()
    with Wire(node) as wire:
        wire("FLUSHALL")
        wire(f"SET {second} 1")
        wire.send("MULTI", f"SET {first} 1", "DBSIZE", "KEYS *", "FLUSHALL", "DBSIZE", f"SET {first} 2", "DBSIZE")
        wire.send("KEYS *", "SCAN 0 COUNT 100", "RANDOMKEY", "PING", "EXEC", f"GET {first}", f"GET {second}")
        for expected in (b"+OK\r\n", *[b"+QUEUED\r\n"] * 11):
            assert one_reply(wire) == expected
        name, gone = first.encode(), second.encode()
        keys = b"*2\r\n$3\r\n%b\r\n$3\r\n%b\r\n"
        assert one_reply(wire) in [
            b"*11\r\n+OK\r\n:2\r\n%b+OK\r\n:0\r\n+OK\r\n:1\r\n" % (keys % pair)
            + b"*1\r\n$3\r\n%b\r\n*2\r\n$1\r\n0\r\n*1\r\n$3\r\n%b\r\n$3\r\n%b\r\n+PONG\r\n" % (name, name, name)
            for pair in ((name, gone), (gone, name))
        ]
        assert one_reply(wire) == b"$1\r\n2\r\n"
        assert one_reply(wire) == b"$-1\r\n"


def test_an_aborted_transaction_flushes_no_shard(node: int) -> None:
    first, second, third = keys_on_three_shards()
    with Wire(node) as wire:
        for key in keys_on_three_shards():
            wire(f"SET {key} 1")
        wire(f"WATCH {first}")
        wire(f"SET {first} 2")
        wire("MULTI")
        wire("FLUSHALL")
        assert wire("EXEC") is None
        assert wire(f"EXISTS {first} {second} {third}") == 3


# --- the cluster view ---


def test_the_cluster_view_requires_a_single_slot(node: int) -> None:
    together = [key for key in (f"k{number}" for number in range(100)) if slot_of(key.encode()) % 2]
    with Wire(node + 1000) as wire:
        assert str(wire(f"WATCH {together[0]} {together[1]}")).startswith("CROSSSLOT")
        wire("MULTI")
        assert wire(f"SET {together[0]} 1") == b"QUEUED"
        assert wire(f"SET {together[1]} 1") == b"QUEUED"
        assert str(wire("EXEC")).startswith("CROSSSLOT")
        wire("MULTI")
        wire("SET {t}a 1")
        wire("SET {t}b 1")
        assert wire("EXEC") == [b"OK", b"OK"]


# --- interaction between clients, and limits ---


def test_a_write_by_another_client_aborts_the_transaction(node: int) -> None:
    with Wire(node) as wire, Wire(node) as other:
        wire("SET k 1")
        wire("WATCH k")
        assert wire("GET k") == b"1"
        other("SET k 2")
        other("SET k 1")
        wire("MULTI")
        wire("SET k 3")
        assert wire("EXEC") is None
        assert wire("GET k") == b"1"


def test_watch_sees_earlier_writes_of_the_same_pipeline(node: int) -> None:
    with Wire(node) as wire:
        for _ in range(20):
            wire.send("SET k 1", "INCR k", "WATCH k", "MULTI", "INCR k", "EXEC", "GET k")
            found = [one_reply(wire) for _ in range(7)]
            assert found[-2:] == [b"*1\r\n:3\r\n", b"$1\r\n3\r\n"]


def test_client_list_shows_transaction_state(node: int) -> None:
    with Wire(node) as wire, Wire(node) as other:
        wire("CLIENT SETNAME it")

        def line() -> dict[str, str]:
            lines = bytes(other("CLIENT LIST")).decode().splitlines()  # type: ignore[call-overload]
            found = next(each for each in lines if " name=it " in each)
            return dict(pair.split("=", 1) for pair in found.split(" "))

        assert (line()["multi"], line()["watch"], line()["flags"]) == ("-1", "0", "N")
        wire("WATCH a b")
        wire("MULTI")
        assert (line()["multi"], line()["watch"], line()["flags"]) == ("0", "2", "x")
        wire("SET k value")
        assert line()["multi"] == "1"
        assert int(line()["multi-mem"]) > 10
        other("SET a 1")
        assert line()["flags"] == "xd"
        wire("EXEC")
        assert (line()["multi"], line()["watch"], line()["flags"]) == ("-1", "0", "N")


def test_queued_commands_are_counted_when_executed(node: int) -> None:
    def calls(wire: Wire, name: str) -> int:
        for text in bytes(wire("INFO commandstats")).decode().splitlines():  # type: ignore[call-overload]
            if text.startswith(f"cmdstat_{name}:"):
                return int(text.partition("calls=")[2].partition(",")[0])
        return 0

    with Wire(node) as wire, Wire(node) as other:
        before = calls(other, "strlen"), calls(other, "echo")
        wire("MULTI")
        wire("STRLEN k")
        wire("ECHO x")
        wire("DISCARD")
        assert (calls(other, "strlen"), calls(other, "echo")) == before
        wire("MULTI")
        wire("STRLEN k")
        wire("ECHO x")
        wire("EXEC")
        assert (calls(other, "strlen"), calls(other, "echo")) == (before[0] + 1, before[1] + 1)


def test_the_transaction_queue_is_bounded(node: int) -> None:
    with Wire(node) as wire:
        wire("MULTI")
        with contextlib.suppress(ConnectionError):  # the server may close before everything is sent
            wire.send(*[[b"SET", b"k", bytes(1 << 20)]] * 4)
        assert wire.rest().count(b"QUEUED") < 4  # until the server closes the connection


def test_an_oversized_transaction_is_rejected() -> None:
    queue = Transaction(database=0, written_bytes_max=1 << 30)
    queue.count = COMMANDS_MAX - 2
    ping = Request(COMMANDS[b"PING"], [b"PING"])
    for _ in range(2):
        queue.add(ping)
    with pytest.raises(RespError, match=f"{COMMANDS_MAX} commands"):
        queue.add(ping)
    queue.abort()
    queue.add(ping)
    assert (queue.aborted, queue.requests, queue.bytes) == (True, [], 0)


def test_watched_keys_per_client_are_bounded(node: int) -> None:
    with Wire(node) as wire:
        keys = [b"%d" % number for number in range(WATCHED_MAX)]
        assert wire([b"WATCH", *keys]) == b"OK"
        assert "watch" in str(wire("WATCH another"))
        assert wire("WATCH 1 2 3") == b"OK"


def test_an_oversized_key_aborts_the_transaction(node: int) -> None:
    with Wire(node) as wire:
        wire("MULTI")
        assert "key" in str(wire([b"GET", bytes(65_537)]))
        assert str(wire("EXEC")).startswith("EXECABORT")
        assert "key" in str(wire([b"WATCH", bytes(65_537)]))
