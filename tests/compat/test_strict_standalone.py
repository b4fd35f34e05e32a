"""Compares the replies under `strict-standalone` with a standalone redis-server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from respkv.admin.client import error_code, parse_info
from tests.support.cluster import running_redis
from tests.support.replies import pairs
from tests.support.running import respkv
from tests.support.wire import Wire

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

Ports = tuple[int, int]  # redis-server, respkv


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ports]:
    with running_redis(tmp_path_factory.mktemp("redis")) as theirs, respkv(tmp_path_factory.mktemp("node")) as ours:
        yield theirs, ours


def cluster_commands(redis: Wire, ours: Wire) -> list[list[bytes]]:
    """Returns a call of every cluster command that both servers know."""
    known = {name for name, *_ in ours("COMMAND INFO cluster")[0][9]}
    specs = [(name, arity) for name, arity, *_ in redis("COMMAND INFO cluster")[0][9] if name in known]
    assert len(specs) > 25
    calls = [name.split(b"|") + [b"1"] * (abs(arity) - 2) for name, arity in specs]
    return [*calls, [b"READONLY"], [b"READWRITE"], [b"ASKING"]]


@pytest.mark.parametrize("protocol", [2, 3])
def test_cluster_commands_are_refused_as_by_redis(ports: Ports, protocol: int) -> None:
    with Wire(ports[0]) as theirs, Wire(ports[1]) as ours:
        calls = cluster_commands(theirs, ours)
        scripts = [[b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0", *call] for call in calls]
        others = ["CLUSTER", "CLUSTER nonsense", "CLUSTER INFO x", "INFO cluster", "CONFIG GET cluster-enabled"]
        for wire in (theirs, ours):
            wire.raw(f"HELLO {protocol}")
        commands = [*calls, *scripts, *others, "MULTI", "GET a", *calls, "EXEC"]
        replies = [(command, repr(ours(command)), repr(theirs(command))) for command in commands]
        assert [each for each in replies if each[1] != each[2]] == []


@pytest.mark.parametrize("rules", ["+@all -@dangerous", "+@read", "+cluster|nodes"])
def test_a_restricted_user_gets_the_error_codes_of_redis(ports: Ports, rules: str) -> None:
    with Wire(ports[0]) as theirs, Wire(ports[1]) as ours:
        calls = cluster_commands(theirs, ours)
        for wire in (theirs, ours):
            assert wire(f"ACL SETUSER app reset on >secret {rules}") == wire("AUTH app secret") == b"OK"
        assert [call for call in calls if error_code(ours(call)) != error_code(theirs(call))] == []


def test_info_and_hello_report_the_mode_of_redis(ports: Ports) -> None:
    def mode(port: int) -> list[object]:
        with Wire(port) as wire:
            info, hello = parse_info(wire("INFO").decode()), pairs(wire("HELLO"))
        return [info["redis_mode"], info["role"], info["cluster_enabled"], hello[b"mode"], hello[b"role"]]

    assert mode(ports[0]) == mode(ports[1])
