"""Keyspace notifications emit the same events as Redis, and only to clients that subscribed to them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.commands.keys.keys import evict_keys
from respkv.config.events import events
from respkv.keyspace.events import EVICTED, GENERIC, Observer
from tests.support.cluster import running_redis
from tests.support.one_shard import OneShard
from tests.support.running import respkv
from tests.support.wire import Wire

COMMANDS = """
SET a 1
SET a 2 EX 100
SET a 3 KEEPTTL
SET a x NX
SET b x XX
SET a y GET
SETNX c 1
SETNX c 2
SETEX d 100 1
PSETEX d 100000 1
GETSET a z
GETSET new z
GETDEL new
GETDEL new
GETEX a
GETEX a EX 100
GETEX a PERSIST
GETEX a PERSIST
GETEX a PXAT 1
GETEX nothing NX
GETRANGE nothing a b
GETBIT nothing -1
BITCOUNT nothing x y
APPEND e 1
APPEND e 2
INCR n
DECR n
INCRBY n 5
DECRBY n 5
INCRBYFLOAT n 1.5
MSET f{t} 1 g{t} 2
MSETNX f{t} 1 h{t} 2
MSETNX i{t} 1 h{t} 2
SETRANGE s 3 abc
SETRANGE s 3 abc
SETBIT bit 7 1
SETBIT bit 7 1
BITFIELD bf SET u8 0 255 GET u8 0
BITFIELD bf INCRBY u8 0 0
BITFIELD bf OVERFLOW FAIL INCRBY u8 0 10
BITFIELD bf GET u8 0
BITOP AND f{t} g{t} h{t}
BITOP AND f{t} nothing{t} none{t}
DEL f{t} g{t} none{t}
UNLINK h{t}
SET k 1
EXPIRE k 100
PEXPIRE k 100000 NX
PERSIST k
PERSIST k
EXPIREAT k 1
EXPIRE k 100
SET r{u} 1
RENAME r{u} q{u}
RENAME q{u} q{u}
RENAMENX q{u} r{u}
COPY r{u} v{u}
COPY r{u} v{u}
COPY r{u} v{u} REPLACE
COPY none{u} v{u}
GET none
EXISTS none
TTL none
TYPE none
STRLEN none
MGET none{t} i{t} none2{t}
OBJECT ENCODING none
INCR none
SET none 1 GET
TOUCH none3
FLUSHALL
SET n 1
""".strip().splitlines()


class Listener:
    """A client subscribed to all patterns."""

    def __init__(self, port: int) -> None:
        self.wire = Wire(port)
        assert self.wire("PSUBSCRIBE __key*")

    def received(self) -> list[tuple[bytes, bytes]]:
        """Returns all events up to the end marker message."""
        found = []
        while True:
            _, _, channel, message = self.wire.reply()  # type: ignore[misc]
            if channel == b"__keyend":
                return found
            found.append((channel, message))


def events_of(port: int, flags: str, commands: list[str]) -> list[tuple[bytes, bytes]]:
    with Wire(port) as wire:
        wire("FLUSHALL")
        assert wire(f"CONFIG SET notify-keyspace-events {flags}") == b"OK"
        listener = Listener(port)
        for command in commands:
            wire(command)
        assert wire("PUBLISH __keyend x") == 1
        received = listener.received()
        listener.wire.socket.close()
        return received


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("node"), "--cluster-shards", "2") as port:
        yield port


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with running_redis(tmp_path_factory.mktemp("redis")) as port:
        yield port


@pytest.mark.parametrize("flags", ["KEA", "Ex", "Kg", "E$", "KEm", "KAm"])
def test_events_and_their_order_match_redis(port: int, original: int, flags: str) -> None:
    assert events_of(port, flags, COMMANDS) == events_of(original, flags, COMMANDS)


def test_the_new_event_fires_only_for_a_key_that_did_not_exist(port: int) -> None:
    commands = ["SET a 1", "SET a 2", "DEL a", "INCR a", "MSET a 1 b{a} 1", "RENAME a c{a}", "GETDEL c{a}"]
    commands.append("SETNX c{a} 1")
    assert [key for _, key in events_of(port, "En", commands)] == [b"a", b"a", b"b{a}", b"c{a}", b"c{a}"]


def test_each_plain_set_in_a_batch_emits_its_own_event(port: int) -> None:
    with Wire(port) as wire:
        wire("FLUSHALL")
        wire("CONFIG SET notify-keyspace-events KE$n")
        listener = Listener(port)
        wire.send("SET k 1", "SET k 2", "SET k 3")
        assert [wire.reply() for _ in range(3)] == [b"OK"] * 3
        wire("PUBLISH __keyend x")
        assert [channel for channel, _ in listener.received()] == [
            b"__keyspace@0__:k", b"__keyevent@0__:new", *[b"__keyspace@0__:k", b"__keyevent@0__:set"] * 3,
        ]  # fmt: skip


def test_expired_events_fire_when_keys_are_removed(port: int) -> None:
    with Wire(port) as wire:
        wire("CONFIG SET notify-keyspace-events Ex")
        listener = Listener(port)
        wire("SET soon 1 PX 20")
        assert listener.wire.reply() == [b"pmessage", b"__key*", b"__keyevent@0__:expired", b"soon"]


def test_evicted_keys_emit_evicted_events(tmp_path: Path) -> None:
    shard = OneShard(tmp_path)
    shard("SET a 1")
    shard.db.observer = observer = Observer()
    observer.event_mask = EVICTED | GENERIC
    with shard.batch():
        assert evict_keys(shard.db, [b"a", b"none"]) == 1
    assert observer.events == [(EVICTED, b"evicted", b"a")]
    assert observer.writers == {b"a": b""}


def test_disabled_notifications_emit_nothing(port: int) -> None:
    with Wire(port) as wire:
        wire([b"CONFIG", b"SET", b"notify-keyspace-events", b""])
        listener = Listener(port)
        wire("SET a 1")
        wire("PUBLISH __keyend x")
        assert listener.received() == []


@pytest.mark.parametrize(
    ("text", "shown"), [("gKE", "gKE"), ("$lshzxeKE", "$lshzxeKE"), ("KA", "AK"), ("EA", "AE"), ("g$lshzxetd", "A")]
)
def test_flags_are_formatted_as_in_redis(text: str, shown: str) -> None:
    assert events(text) == shown


def test_unknown_flags_are_rejected() -> None:
    with pytest.raises(ValueError, match="Invalid event class"):
        events("KEq")
