"""Compares the replies of the Sentinel port with those of `redis-server --sentinel`, and tests the port with TLS."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from tests.support.certificates import Authority
from tests.support.cluster import free_ports, running_redis, wait_until
from tests.support.running import embedded_server, stable_cluster
from tests.support.sentinel import agreed_master, enable_sentinel, sentinel_port
from tests.support.wire import HOST, Wire

END = b"end of the replies"

IDENTICAL = [
    "PING", "PING text", "PING a b", "ROLE", "GET key", "INFO nothing",
    "AUTH password", "AUTH default password", "AUTH user password", "AUTH a b c",
    "HELLO 4", "HELLO two", "HELLO 2 SETNAME",
    "CLIENT GETNAME", "CLIENT SETNAME app; CLIENT GETNAME", "CLIENT", "CLIENT nothing",
    "CLIENT TRACKING ON OPTIN", "CLIENT TRACKING OFF", "CLIENT TRACKING maybe", "CLIENT NO-EVICT ON",
    "SENTINEL", "SENTINEL nothing", "SENTINEL MASTER", "SENTINEL MASTERS mymaster", "SENTINEL GET-MASTER-ADDR-BY-NAME",
    "SENTINEL CKQUORUM", "SENTINEL CKQUORUM other", "SENTINEL CONFIG GET nothing",
    "SENTINEL GET-MASTER-ADDR-BY-NAME other", "SENTINEL MASTER other", "SENTINEL REPLICAS other",
    "sentinel slaves other", "sentinel sentinels other",
    "UNSUBSCRIBE", "PUNSUBSCRIBE a", "SUBSCRIBE",
    "SUBSCRIBE +switch-master a a; PSUBSCRIBE b*; PING; ROLE; UNSUBSCRIBE a +switch-master; PUNSUBSCRIBE; PING",
]  # fmt: skip

RECORDS = {
    "SENTINEL MASTERS": "name ip port flags num-other-sentinels num-slaves",
    "SENTINEL MASTER mymaster": "name ip port flags num-other-sentinels num-slaves",
    "SENTINEL REPLICAS mymaster": "name ip port flags master-link-status",
    "sentinel slaves mymaster": "name ip port flags master-link-status",
    "SENTINEL SENTINELS mymaster": "name ip port flags",
}


def knows_the_other_node(port: int) -> bool:
    with redis.Redis(HOST, port, protocol=2) as client:
        replicas, sentinels = client.sentinel_slaves("mymaster"), client.sentinel_sentinels("mymaster")
    return bool(replicas and sentinels) and all("down" not in each["flags"] and each["runid"] for each in replicas)


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int]]:
    """Yields a Sentinel port of two respkv nodes, and one of two Redis Sentinels that monitor a master and replica."""
    directory = tmp_path_factory.mktemp("sentinel")
    with ExitStack() as stack:
        master = stack.enter_context(running_redis(directory))
        stack.enter_context(running_redis(directory, "--replicaof", HOST, str(master)))
        with Wire(master) as wire:
            wait_until(lambda: b"slave0:" in wire("INFO replication"), "the replica has connected")
        for name in ("second", "first"):
            file = directory / f"{name}.conf"
            file.write_text(f"sentinel monitor mymaster {HOST} {master} 2\n")
            first = stack.enter_context(running_redis(directory, "--sentinel", config=file))
        cluster = stack.enter_context(stable_cluster(directory / "cluster", nodes=2, shards=1, start=False))
        enable_sentinel(cluster.nodes)
        cluster.start()
        cluster.wait_preferred_leaders()
        found = sentinel_port(agreed_master(cluster.nodes)), first
        wait_until(lambda: all(map(knows_the_other_node, found)), "both systems know all their nodes")
        yield found


def raw_replies(port: int, protocol: int, commands: str) -> bytes:
    """Returns the encoded replies to `commands`, which are separated by semicolons."""
    with Wire(port) as wire:
        wire(f"HELLO {protocol}")
        wire.send(*commands.split(";"), [b"PING", END])
        found = b""
        while not found.endswith(END + b"\r\n"):
            found += wire.rest_of_line()
        return found


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_and_errors_are_identical(ports: tuple[int, int], protocol: int) -> None:
    ours, theirs = ({each: raw_replies(port, protocol, each) for each in IDENTICAL} for port in ports)
    assert ours == theirs


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    "command", ["HELLO", "CLIENT ID", "SENTINEL MYID", "sentinel get-master-addr-by-name mymaster"]
)
def test_replies_differ_only_in_numbers_and_ids(ports: tuple[int, int], protocol: int, command: str) -> None:
    masked = re.compile(rb"[0-9a-f]{40}|(?<![*%])\d+")
    ours, theirs = (masked.sub(b"0", raw_replies(port, protocol, command)) for port in ports)
    assert ours == theirs


def first_record(port: int, protocol: int, command: str) -> tuple[list[type], dict[bytes, bytes]]:
    """Returns the types of the containers around the fields of the reply's first record, and that record."""
    with Wire(port) as wire:
        wire(f"HELLO {protocol}")
        reply = wire(command)
    nesting = [type(reply)]
    if isinstance(reply, list) and not isinstance(reply[0], bytes):
        reply = reply[0]
        nesting.append(type(reply))
    return nesting, reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("command", RECORDS)
def test_records_have_the_same_structure(ports: tuple[int, int], protocol: int, command: str) -> None:
    (our_nesting, ours), (their_nesting, theirs) = (first_record(port, protocol, command) for port in ports)
    assert our_nesting == their_nesting
    assert set(RECORDS[command].encode().split()) <= ours.keys()
    assert list(ours) == [field for field in theirs if field in ours]
    assert all(isinstance(value, bytes) for value in ours.values())
    for field in ours.keys() & {b"ip", b"flags", b"num-slaves", b"num-other-sentinels", b"quorum", b"role-reported"}:
        assert ours[field] == theirs[field], field


def test_info_has_the_same_fields(ports: tuple[int, int]) -> None:
    with redis.Redis(HOST, ports[0]) as our_client, redis.Redis(HOST, ports[1]) as their_client:
        ours, theirs = our_client.info(), their_client.info()
    assert ours.keys() - theirs.keys() == {"respkv_version"}
    assert ours["redis_mode"] == theirs["redis_mode"]
    assert ours["master0"] | {"address": ""} == theirs["master0"] | {"address": ""}


def test_with_tls_the_port_uses_tls_and_announces_the_tls_port(tmp_path: Path) -> None:
    authority, tls_port = Authority(tmp_path), free_ports(1)
    certificate, key = authority.issue("node")
    files = {"tls_cert_file": certificate, "tls_key_file": key, "tls_ca_cert_file": authority.file}
    settings = {"ssl": True, "ssl_certfile": certificate, "ssl_keyfile": key, "ssl_ca_certs": authority.file}
    with embedded_server(sentinel_port=True, tls_port=tls_port, **files) as server:

        def write_through_sentinel() -> None:
            sentinel = redis.Sentinel([(HOST, server.sentinel_port)], sentinel_kwargs=settings)
            assert wait_until(lambda: sentinel.discover_master("mymaster")) == (HOST, tls_port)
            with sentinel.master_for("mymaster", **settings) as client:
                assert client.set("key", "value")
            sentinel.sentinels[0].close()

        write_through_sentinel()
        with Wire(server.sentinel_port) as plain, pytest.raises((EOFError, OSError)):
            plain("PING")
        os.kill(int((server.directory / "respkv.pid").read_text()), signal.SIGHUP)
        wait_until(lambda: "certificates_renewed" in (server.directory / "respkv.log").read_text())
        write_through_sentinel()
