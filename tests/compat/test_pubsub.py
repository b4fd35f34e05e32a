"""Tests Pub/Sub and connection commands at the protocol level for Redis compatibility."""

from __future__ import annotations

import re
import select
import socket
import time
from collections.abc import Iterator
from hashlib import sha1
from typing import Any

import hiredis
import pytest

from tests.support.cluster import TestCluster, running_redis, wait_until
from tests.support.replies import error
from tests.support.running import respkv
from tests.support.wire import Wire


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("node"), "--enable-debug-command", "yes") as port:
        yield port


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with running_redis(tmp_path_factory.mktemp("redis")) as port:
        yield port


@pytest.fixture
def wire(port: int) -> Iterator[Wire]:
    with Wire(port) as wire:
        yield wire


def messages(wire: Wire, count: int) -> list[Any]:
    return [wire.reply() for _ in range(count)]


def clients(wire: Wire, command: str = "CLIENT LIST") -> list[dict[str, str]]:
    text = bytes(wire(command)).decode()  # type: ignore[call-overload]
    return [dict(field.split("=", 1) for field in line.split(" ")) for line in text.splitlines()]


# --- compatibility with Redis

# Each line starts with the connection that sends it, and is answered before the next line is sent.
SESSIONS = {
    "subscribing": """
        1 SUBSCRIBE a b a
        1 PSUBSCRIBE n* m?
        1 SSUBSCRIBE s
        2 PUBLISH a one
        2 PUBLISH news two
        2 PUBLISH ma three
        2 SPUBLISH s four
        2 PUBLISH nobody five
        1 PING
        1 PING x
        2 PUBSUB CHANNELS a
        2 PUBSUB CHANNELS n*
        2 PUBSUB NUMSUB a b c
        2 PUBSUB NUMPAT
        2 PUBSUB SHARDCHANNELS
        2 PUBSUB SHARDNUMSUB s t
        1 UNSUBSCRIBE b nothing
        2 PUBSUB CHANNELS
        1 UNSUBSCRIBE
        1 UNSUBSCRIBE
        1 PUNSUBSCRIBE m?
        1 PUNSUBSCRIBE
        1 SUNSUBSCRIBE s
        1 SUNSUBSCRIBE
        1 PING
        """,
    "what is allowed meanwhile": """
        1 SUBSCRIBE a
        1 GET k
        1 SET k v
        1 CLIENT GETNAME
        1 CONFIG GET timeout
        1 ECHO
        1 NONSENSE
        1 UNSUBSCRIBE a
        1 GET k
        1 SSUBSCRIBE s
        1 GET k
        1 RESET
        1 GET k
        2 PUBLISH a x
        """,
    "errors": """
        1 SUBSCRIBE
        1 PUBLISH a
        1 PUBSUB
        1 PUBSUB NONSENSE
        1 PUBSUB CHANNELS a b
        1 PUBSUB NUMPAT x
        1 CLIENT PAUSE
        1 CLIENT PAUSE abc
        1 CLIENT PAUSE -1
        1 CLIENT PAUSE 10 NONSENSE
        1 CLIENT REPLY NONSENSE
        1 CLIENT UNBLOCK x
        1 CLIENT UNBLOCK 12345
        1 CLIENT UNBLOCK 1 NONSENSE
        1 CLIENT TRACKING
        1 CLIENT TRACKING NONSENSE
        1 CLIENT TRACKING ON REDIRECT
        1 CLIENT TRACKING ON REDIRECT 12345
        1 CLIENT TRACKING ON REDIRECT x
        1 CLIENT TRACKING ON PREFIX a
        1 CLIENT TRACKING ON BCAST PREFIX a PREFIX ab
        1 CLIENT TRACKING ON BCAST OPTIN
        1 CLIENT TRACKING ON OPTIN OPTOUT
        1 CLIENT CACHING YES
        1 CLIENT TRACKING ON OPTIN
        1 CLIENT TRACKING ON OPTOUT
        1 CLIENT TRACKING ON BCAST
        1 CLIENT CACHING NO
        1 CLIENT CACHING NONSENSE
        1 CLIENT CACHING YES
        1 CLIENT TRACKINGINFO
        1 CLIENT GETREDIR
        1 CLIENT TRACKING OFF
        1 CLIENT TRACKING ON BCAST PREFIX a PREFIX b NOLOOP
        1 CLIENT TRACKING ON BCAST PREFIX ax
        1 CLIENT TRACKING ON BCAST PREFIX c
        1 CLIENT TRACKINGINFO
        1 CLIENT TRACKING OFF
        1 CLIENT TRACKINGINFO
        1 CLIENT GETREDIR
        1 MONITOR x
        """,
    "replies off": """
        1 CLIENT REPLY OFF
        1 SET k v
        1 NONSENSE
        1 SUBSCRIBE a
        2 PUBLISH a x
        1 UNSUBSCRIBE a
        1 CLIENT REPLY ON
        1 CLIENT REPLY SKIP
        1 GET k
        1 GET k
        1 CLIENT REPLY SKIP
        1 CLIENT REPLY SKIP
        1 GET k
        1 GET k
        1 CLIENT REPLY OFF
        1 CLIENT REPLY SKIP
        1 GET k
        1 RESET
        1 GET k
        """,
    "caching": """
        1 CLIENT TRACKING ON
        1 GET k
        2 SET k 1
        1 MGET k l
        2 DEL k
        1 PING
        1 INCR k
        1 GET k
        1 INCR k
        1 PING
        1 CLIENT TRACKING OFF
        1 CLIENT TRACKING ON BCAST PREFIX k
        2 SET other 1
        2 SET key 1
        2 FLUSHALL
        1 PING
        """,
    "transactions": """
        1 CLIENT TRACKING ON
        1 MULTI
        1 GET k
        1 INCR k
        1 EXEC
        2 SET k 1
        1 MULTI
        1 GET k
        2 SET k 2
        1 EXEC
        2 SET k 3
        1 PING
        1 CLIENT TRACKING OFF
        1 CLIENT TRACKING ON NOLOOP
        1 GET k
        1 MULTI
        1 INCR k
        1 EXEC
        1 CLIENT TRACKING OFF
        1 CLIENT TRACKING ON OPTIN
        1 CLIENT CACHING YES
        1 MULTI
        1 GET k
        1 EXEC
        1 GET other
        2 MSET k{t} 1 other{t} 1
        2 SET k 4
        2 SET other 4
        1 MULTI
        1 GET other{k}
        1 CLIENT CACHING YES
        1 GET k
        1 EXEC
        2 SET other{k} 5
        2 SET k 5
        1 CLIENT TRACKING OFF
        1 MULTI
        1 SUBSCRIBE a
        1 PUBLISH b x
        1 EXEC
        2 PUBLISH a x
        1 UNSUBSCRIBE
        """,
    "replies off for a subscriber": """
        1 CLIENT REPLY SKIP
        1 RESET
        1 PING
        1 CLIENT REPLY OFF
        1 SUBSCRIBE a
        1 CLIENT REPLY ON
        1 PING
        2 PUBLISH a x
        1 UNSUBSCRIBE a
        1 PING
        1 CLIENT REPLY ON
        1 PING
        """,
    "caching by request": """
        1 CLIENT TRACKING ON OPTIN
        1 MULTI
        1 CLIENT CACHING YES
        1 GET k
        1 CLIENT CACHING NO
        1 GET other{k}
        1 EXEC
        2 SET k 1
        2 SET other{k} 1
        1 MULTI
        1 GET k
        1 INCR third{k}
        1 CLIENT CACHING YES
        1 EXEC
        1 CLIENT TRACKINGINFO
        1 GET other{k}
        2 SET k 2
        2 SET other{k} 2
        1 CLIENT CACHING YES
        1 NONSENSE
        1 GET k
        1 CLIENT CACHING YES
        1 CLIENT CACHING
        1 GET k
        2 SET k 3
        1 CLIENT CACHING YES
        1 GET
        1 GET k
        2 SET k 4
        1 CLIENT CACHING YES
        1 MULTI
        1 GET k
        1 EXEC extra
        1 GET k
        2 SET k 5
        """,
    "caching unless told not to": """
        1 CLIENT TRACKING ON OPTOUT
        1 MULTI
        1 INCR k
        1 CLIENT CACHING NO
        1 EXEC
        1 GET other{k}
        2 SET other{k} 1
        1 CLIENT CACHING NO
        1 NONSENSE
        1 GET k
        2 SET k 1
        1 CLIENT CACHING NO
        1 MULTI
        1 CLIENT CACHING YES
        1 GET k
        1 EXEC
        1 GET other{k}
        2 SET k 2
        2 SET other{k} 2
        """,
    "publishing to oneself": """
        1 SUBSCRIBE a b
        1 PUBLISH a one
        1 PSUBSCRIBE *
        1 SSUBSCRIBE a
        1 PUBLISH a two
        1 SPUBLISH a three
        2 PUBLISH a four
        1 CLIENT REPLY SKIP
        1 PUBLISH a five
        1 CLIENT REPLY OFF
        1 PUBLISH b six
        1 RESET
        1 PUBLISH a seven
        """,
    "monitoring": """
        1 MONITOR
        1 MONITOR
        1 MONITOR x
        """,
    "misses": """
        2 CONFIG SET notify-keyspace-events KEm
        1 PSUBSCRIBE *
        2 GET none
        2 BITFIELD none
        2 BITFIELD none GET u8 0
        2 BITFIELD none SET u8 0 1
        2 BITFIELD absent GET u8
        """,
}


Transcript = list[tuple[str, bytes]]


def transcript(port: int, session: str, protocol: int, expected: Transcript | None = None) -> Transcript:
    """Returns the bytes that each connection received after each line. With `expected`, waits for that output."""
    with Wire(port) as first, Wire(port) as second, Wire(port) as barrier:
        wires = {"1": first, "2": second}
        for wire in wires.values():
            wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a command may get no reply
            wire("FLUSHALL")
            wire([b"CONFIG", b"SET", b"notify-keyspace-events", b""])
            wire.raw(f"HELLO {protocol}")
        found: Transcript = []
        for line in session.strip().splitlines():
            name, _, command = line.strip().partition(" ")
            wires[name].send(command)
            for _ in range(2):  # after two more loop iterations Redis has sent all that the command caused
                barrier("CONFIG GET port")  # MONITOR does not show administrative commands
            step = expected[len(found) : len(found) + 2] if expected else [("", b"")] * 2
            outputs = _receive(list(wires.values()), [len(output) for _, output in step])
            found += [(f"{line.strip()} -> {each}", output) for each, output in zip(wires, outputs, strict=True)]
    return found


def _receive(wires: list[Wire], expected_sizes: list[int]) -> list[bytes]:
    """Reads the expected number of bytes from each connection, and then until all of them are quiet."""
    found = {wire.socket: b"" for wire in wires}
    connected = list(found)
    while True:
        is_complete = all(len(output) >= size for output, size in zip(found.values(), expected_sizes, strict=True))
        readable, _, _ = select.select(connected, [], [], 0.01 if is_complete else 60)
        if not readable:
            return list(found.values())
        for each in readable:
            found[each] += (data := each.recv(65536))
            if not data:
                connected.remove(each)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", SESSIONS)
def test_a_session_matches_redis_byte_for_byte(port: int, original: int, name: str, protocol: int) -> None:
    expected = transcript(original, SESSIONS[name], protocol)
    assert transcript(port, SESSIONS[name], protocol, expected) == expected


# --- ordering and disconnects


def test_enabling_tracking_in_a_transaction_invalidates_everything_read_there(wire: Wire, port: int) -> None:
    wire.raw("HELLO 3")
    wire.send("MULTI", "CLIENT TRACKING ON", "GET k", "EXEC")
    assert messages(wire, 4)[:3] == [b"OK", b"QUEUED", b"QUEUED"]
    wire.send("PING")
    assert messages(wire, 2) == [[b"invalidate", None], b"PONG"]
    wire("GET k")
    with Wire(port) as other:
        other("SET k 1")
    assert wire.reply() == [b"invalidate", [b"k"]]


def test_pipelined_commands_and_messages_keep_their_order(wire: Wire, port: int) -> None:
    """A client's message to itself arrives after the subscribe confirmation and before the unsubscribe one."""
    wire.raw("HELLO 3")
    wire.send("SUBSCRIBE a", "PUBLISH a x", "UNSUBSCRIBE a", "SET k v", "GET k")
    found = wire.raw("PING")
    parts = (b"\r\nsubscribe\r\n", b"\r\nmessage\r\n", b"\r\nunsubscribe\r\n", b"+OK", b"\r\nv")
    order = [found.index(part) for part in parts]
    assert order == sorted(order)


def test_a_message_is_sent_after_earlier_replies(port: int) -> None:
    """A caching client must receive a value before its invalidation."""
    with Wire(port) as reader, Wire(port) as writer:
        reader.raw("HELLO 3")
        assert reader("CLIENT TRACKING ON") == b"OK"
        reader.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for number in range(200):
            reader.send("GET k", f"INCRBY k {number}", "GET k")
            writer("SET k 0")
        invalidation, seen = [b"invalidate", [b"k"]], []
        while len(seen) - seen.count(invalidation) < 3 * 200:
            seen.append(reader.reply())
        reader.send("PING")  # only now, because an invalidation may follow all replies that are pending
        seen += iter(reader.reply, b"PONG")
        assert seen.count(invalidation) >= 100
        assert sum(isinstance(each, bytes) for each in seen) >= 200
        last_read = max(at for at, each in enumerate(seen) if isinstance(each, bytes))
        assert invalidation in seen[last_read:] or seen[last_read] == writer("GET k"), "the cached value is stale"

        reader.send("SET own 1", "GET own", "INCR own")  # the GET's reply waits for the SET's
        assert b"1" in list(iter(reader.reply, [b"invalidate", [b"own"]]))


def test_a_blocking_read_is_invalidated_again_if_an_invalidation_overtook_it(wire: Wire, port: int) -> None:
    """The first invalidation ends the tracking of the key, so the client must not keep the reply."""
    with Wire(port) as other:
        other("XADD events 1-0 field old")
        wire.raw("HELLO 3")
        assert wire("CLIENT TRACKING ON") == b"OK"
        wire.send("XREAD BLOCK 0 STREAMS events 1-0")
        wait_until(lambda: any("b" in each["flags"] for each in clients(other)), "the client is blocked")
        other("XDEL events 1-0")
        assert wire.reply() == [b"invalidate", [b"events"]]
        other("XADD events 2-0 field new")
        assert messages(wire, 2) == [{b"events": [[b"2-0", [b"field", b"new"]]]}, [b"invalidate", [b"events"]]]


def test_a_disconnected_subscriber_is_not_counted(port: int, wire: Wire) -> None:
    with Wire(port) as other:
        other("SUBSCRIBE a")
        assert wire("PUBLISH a x") == 1
    wait_until(lambda: wire("PUBLISH a x") == 0)
    assert wire("PUBSUB CHANNELS") == []
    assert wire("INFO stats")
    assert b"pubsub_channels:0\r\n" in bytes(wire("INFO stats"))  # type: ignore[call-overload]


def test_channels_and_messages_are_binary_safe(port: int, wire: Wire) -> None:
    with Wire(port) as other:
        channel, message = bytes(range(256)), b"\r\n\0" * 10
        other([b"SUBSCRIBE", channel])
        wire([b"PUBLISH", channel, message])
        assert other.reply() == [b"message", channel, message]


def test_a_large_message_stays_in_order(cluster: TestCluster) -> None:
    """Needs real links, which send a large message in fragments."""
    with Wire(cluster.ports[0]) as publisher, Wire(cluster.ports[1]) as subscriber:
        subscriber("SUBSCRIBE a")
        long = b"x" * (20 << 20)
        publisher.send([b"PUBLISH", b"a", b"before"], [b"PUBLISH", b"a", long], [b"PUBLISH", b"a", b"behind"])
        assert [message[2] for message in messages(subscriber, 3)] == [b"before", long, b"behind"]


# --- CLIENT


def test_client_list_shows_subscription_tracking_and_monitor_state(port: int, wire: Wire) -> None:
    with Wire(port) as listener, Wire(port) as cacher, Wire(port) as watcher:
        number = listener("CLIENT ID")
        listener.raw("PING")
        for command in ("SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE c", "SSUBSCRIBE d"):
            listener(command)
        cacher(f"CLIENT TRACKING ON BCAST REDIRECT {number}")
        cacher("CLIENT NO-TOUCH ON")
        watcher("MONITOR")
        found = {each["id"]: each for each in clients(wire)}
        line = found[str(number)]
        assert (line["sub"], line["psub"], line["ssub"], line["flags"]) == ("2", "1", "1", "P")
        line = found[str(cacher("CLIENT ID"))]
        assert (line["redir"], line["flags"]) == (str(number), "tBT")
        assert "O" in {each["flags"] for each in found.values()}
        assert [each["id"] for each in clients(wire, "CLIENT LIST TYPE pubsub")] == [str(number)]
        assert str(number) not in [each["id"] for each in clients(wire, "CLIENT LIST TYPE normal")]
        assert wire("CLIENT KILL TYPE pubsub") == 1
        # Sent when no client was tracking before.
        all_stale = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n"
        assert listener.rest().replace(all_stale, b"") == b""


def test_replies_can_be_suppressed_in_the_middle_of_a_pipeline(wire: Wire) -> None:
    wire.send("SET k 1", "CLIENT REPLY SKIP", "INCR k", "INCR k", "CLIENT REPLY OFF", "INCR k", "GET k", "NONSENSE",
              "CLIENT REPLY ON", "GET k")  # fmt: skip
    assert wire.raw("PING") == b"+OK\r\n:3\r\n+OK\r\n$1\r\n4\r\n+PONG\r\n"


def test_a_write_pause_delays_writes_and_the_commands_after_them(port: int, wire: Wire) -> None:
    with Wire(port) as writer, Wire(port) as reader, Wire(port) as publisher:
        wire("SET k 0")
        assert wire("CLIENT PAUSE 100000 WRITE") == b"OK"
        writer.send("GET k", "SET k 1", "GET k")
        assert writer.reply() == b"0"
        publisher.send("PUBLISH a x")
        assert reader("GET k") == b"0"
        assert error(reader("SET k")).startswith("ERR wrong number")
        wait_until(lambda: b"blocked_clients:2\r\n" in bytes(wire("INFO clients")))  # type: ignore[call-overload]
        assert sorted(each["flags"] for each in clients(wire)).count("b") == 2
        assert wire("CLIENT UNPAUSE") == b"OK"
        assert messages(writer, 2) == [b"OK", b"1"]
        assert publisher.reply() == 0


def test_a_write_pause_allows_scripts_declared_read_only(port: int, wire: Wire) -> None:
    read_only, undeclared = b"#!lua flags=no-writes\nreturn 1", b"return 2"
    declared = b"function_name='f', callback=function() return 3 end, flags={'no-writes'}"
    sha = wire([b"SCRIPT", b"LOAD", read_only])
    assert wire([b"FUNCTION", b"LOAD", b"REPLACE", b"#!lua name=l\nredis.register_function{%b}" % declared]) == b"l"
    wire("PFADD hll a")
    assert wire("CLIENT PAUSE 100000 WRITE") == b"OK"
    with Wire(port) as reader, Wire(port) as held, Wire(port) as counts:
        held.send([b"EVAL", undeclared, b"0"])
        counts.send("PFCOUNT hll")
        assert reader([b"EVAL", read_only, b"0"]) == reader(f"EVALSHA {sha.decode()} 0") == 1  # type: ignore[attr-defined]
        assert reader("FCALL f 0") == 3
        assert reader([b"SCRIPT", b"LOAD", read_only]) == sha
        reader.send("MULTI", [b"EVAL", read_only, b"0"], "EXEC")
        assert messages(reader, 3)[2] == [1]
        wait_until(lambda: b"blocked_clients:2\r\n" in bytes(wire("INFO clients")))  # type: ignore[call-overload]
        assert wire("CLIENT UNPAUSE") == b"OK"
        assert (held.reply(), counts.reply()) == (2, 1)


def test_a_read_only_script_loaded_during_a_pause_runs_without_waiting(port: int, wire: Wire) -> None:
    """The script is not yet known locally because it was just loaded through another node."""
    script = b"#!lua flags=no-writes\nreturn 4"
    wire("SCRIPT FLUSH")
    assert wire("CLIENT PAUSE 100000 WRITE") == b"OK"
    with Wire(port) as reader:
        reader.send(f"EVALSHA {sha1(script).hexdigest()} 0")
        wait_until(lambda: b"blocked_clients:1\r\n" in bytes(wire("INFO clients")))  # type: ignore[call-overload]
        wire([b"SCRIPT", b"LOAD", script])
        assert reader.reply() == 4
    assert wire("CLIENT UNPAUSE") == b"OK"


def test_a_write_pause_delays_transactions_that_write(port: int, wire: Wire) -> None:
    with Wire(port) as writer, Wire(port) as reader:
        for other, command in ((writer, "SET k 1"), (reader, "GET k")):
            other.send("MULTI", command)
            assert messages(other, 2) == [b"OK", b"QUEUED"]
        wire("SET k 0")
        wire("CLIENT PAUSE 100000 WRITE")
        writer.send("EXEC")
        assert reader("EXEC") == [b"0"]
        wait_until(lambda: b"blocked_clients:1\r\n" in bytes(wire("INFO clients")))  # type: ignore[call-overload]
        wire("CLIENT UNPAUSE")
        assert writer.reply() == [b"OK"]


def test_a_full_pause_ends_at_its_timeout(port: int, wire: Wire) -> None:
    with Wire(port) as other:
        assert wire("CLIENT PAUSE 150") == b"OK"
        other.send("PING", "SET k 1", "GET k")
        assert messages(other, 3) == [b"PONG", b"OK", b"1"]
        assert wire("PING") == b"PONG"


def test_nothing_expires_during_a_pause(port: int, wire: Wire) -> None:
    def expired() -> bytes:
        return re.search(rb"expired_keys:(\d+)", bytes(wire("INFO stats"))).group(1)  # type: ignore[union-attr,call-overload]

    before = expired()
    wire("DEBUG SET-ACTIVE-EXPIRE 0")  # the key must not be removed before the pause begins
    wire("SET k 1 PX 50")
    wire("CLIENT PAUSE 100000 WRITE")
    assert wire("DEBUG SET-ACTIVE-EXPIRE 1") == b"OK"
    wait_until(lambda: wire("GET k") is None)
    time.sleep(0.4)  # several active expiry cycles
    assert expired() == before
    wire("CLIENT UNPAUSE")
    wait_until(lambda: expired() != before)


def test_client_unblock_releases_a_client_in_wait(port: int, wire: Wire) -> None:
    with Wire(port) as waiter:
        number = waiter("CLIENT ID")
        for reason, reply in (("TIMEOUT", 0), ("ERROR", "UNBLOCKED client unblocked via CLIENT UNBLOCK")):
            waiter.send("WAIT 1 0")
            wait_until(lambda: wire(f"CLIENT UNBLOCK {number} {reason}") == 1)  # noqa: B023
            got = waiter.reply()
            assert (str(got) if isinstance(got, hiredis.ReplyError) else got) == reply
        assert wire(f"CLIENT UNBLOCK {number}") == 0
        waiter.send("WAIT 1 0", "WAIT 1 0")
        for _ in range(2):
            wait_until(lambda: wire(f"CLIENT UNBLOCK {number}") == 1)
        assert (waiter.reply(), waiter.reply()) == (0, 0)
        assert wire(f"CLIENT UNBLOCK {number}") == 0


def test_replies_before_a_wait_are_sent_immediately(port: int, wire: Wire) -> None:
    with Wire(port) as waiter:
        number = waiter("CLIENT ID")
        waiter.send("SET k v", "PING", "WAIT 1 0", "GET k", "wait 1 0", "PING")
        assert [waiter.reply(), waiter.reply()] == [b"OK", b"PONG"]
        wait_until(lambda: wire(f"CLIENT UNBLOCK {number}") == 1)
        assert [waiter.reply(), waiter.reply()] == [0, b"v"]
        wait_until(lambda: wire(f"CLIENT UNBLOCK {number}") == 1)
        assert [waiter.reply(), waiter.reply()] == [0, b"PONG"]


@pytest.mark.parametrize(
    "stream",
    [
        "CLIENT REPLY OFF/SUBSCRIBE c/UNSUBSCRIBE/CLIENT REPLY ON/QUIT",
        "CLIENT REPLY SKIP/SUBSCRIBE c/PING/PSUBSCRIBE d/UNSUBSCRIBE/PUNSUBSCRIBE/PING/QUIT",
        "CLIENT REPLY SKIP/SUBSCRIBE c/QUIT",
        "SET a 1/CLIENT REPLY SKIP/SUBSCRIBE c/PING/UNSUBSCRIBE/GET a/QUIT",
        "SET a 1/CLIENT REPLY OFF/SSUBSCRIBE c/GET a/SUNSUBSCRIBE c/SET a 2/CLIENT REPLY ON/GET a/QUIT",
        "CLIENT REPLY OFF/MULTI/CLIENT REPLY ON/DISCARD/PING/CLIENT REPLY ON/QUIT",
    ],
)
def test_subscribe_confirmations_stay_in_order_with_replies_off(port: int, original: int, stream: str) -> None:
    seen = []
    for each in (original, port):
        with Wire(each) as wire:
            wire.socket.sendall(stream.replace("/", "\r\n").encode() + b"\r\n")
            seen.append(wire.rest())
    assert seen[0] == seen[1]


# --- MONITOR


def test_tracking_covers_the_keys_of_scripts_that_read(port: int, wire: Wire) -> None:
    with Wire(port) as listener, Wire(port) as caching:
        number = listener("CLIENT ID")
        listener("SUBSCRIBE __redis__:invalidate")
        assert caching(f"CLIENT TRACKING ON REDIRECT {number}") == b"OK"
        scripts = {
            b"a": b"redis.call('SET', KEYS[1], 1)",
            b"b": b"local f = redis.call return f('GET', KEYS[1])",
            b"c": b'redis.pcall ( "ping" )',
            b"d": b"return redis.call('get', KEYS[1])",
        }
        for key, script in scripts.items():
            caching([b"EVAL", script, b"1", key])
        wire("MSET a 2 b 2 c 2 d 2")
        reply = messages(listener, 2)
        assert sorted(keys for _, _, [keys] in reply) == [b"b", b"d"]  # type: ignore[misc]


def test_monitor_shows_commands_called_by_scripts(port: int, wire: Wire) -> None:
    with Wire(port) as watcher:
        assert watcher("MONITOR") == b"OK"
        wire([b"EVAL", b"redis.call('set', KEYS[1], 'v') return redis.call('GET', KEYS[1])", b"1", b"k"])
        shown = [re.sub(rb"^[\d.]+ \[0 (lua)?.*?\] (\S+).*", rb"\1 \2", line) for line in messages(watcher, 3)]
        assert shown == [b' "EVAL"', b'lua "set"', b'lua "GET"']


def test_monitor_shows_commands_on_every_path_and_hides_passwords(port: int, wire: Wire) -> None:
    with Wire(port) as watcher:
        assert watcher("MONITOR") == b"OK"
        wire.send("SET k v", "GET k", "get k", "SET k v EX 10")
        messages(wire, 4)
        wire([b"ECHO", b'\x00"\\\n\xff a'])
        wire("AUTH me secret")
        wire("HELLO 2 AUTH me secret SETNAME x")
        wire("CONFIG GET timeout")
        wire("NONSENSE")
        wire.send("MULTI", "SET k v", "EXEC")
        messages(wire, 3)
        lines = messages(watcher, 10)
        shown = [line.partition(b"] ")[2] for line in lines]
        assert shown == [
            b'"SET" "k" "v"', b'"GET" "k"', b'"get" "k"', b'"SET" "k" "v" "EX" "10"',
            b'"ECHO" "\\x00\\"\\\\\\n\\xff a"', b'"AUTH" "(redacted)" "(redacted)"',
            b'"HELLO" "2" "AUTH" "(redacted)" "(redacted)" "SETNAME" "x"',
            b'"MULTI"', b'"SET" "k" "v"', b'"EXEC"',
        ]  # fmt: skip
        address = "{}:{}".format(*wire.socket.getsockname()).encode()
        assert all(re.match(rb"\d+\.\d{6} \[0 %b\] " % address, line) for line in lines)
        assert watcher("RESET") == b"RESET"
        wire("PING")
        assert watcher("PING") == b"PONG"
