"""Compares scripts and functions with a real redis-server. Every reply must match byte for byte.

Skipped where `redis-server` is not in PATH.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from tests.compat.script_cases import SCRIPT_CASES
from tests.compat.targets import LOCAL_REDIS_VERSION
from tests.support.cluster import running_redis
from tests.support.running import respkv
from tests.support.wire import Wire

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

GROUPS = {
    title: lines.splitlines() for title, _, lines in (part.partition("\n") for part in SCRIPT_CASES.split("\n# ")[1:])
}
OWN = frozenset(("$ SCRIPT | HELP", "$ FUNCTION | HELP", "$ FUNCTION | DUMP"))
"""What is answered in other words, and what is in no order in Redis."""


@pytest.fixture(scope="module", params=["1", "3"], ids=["one shard", "three shards"])
def ports(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[tuple[int, int]]:
    options = "--cluster-shards", request.param, "--redis-version", LOCAL_REDIS_VERSION
    with (
        running_redis(tmp_path_factory.mktemp("redis")) as real,
        respkv(tmp_path_factory.mktemp("respkv"), *options) as ours,
    ):
        yield real, ours


def words(line: str) -> list[bytes]:
    line = line.replace("␤", "\n").replace("␛", "\x1b")
    return [word.encode() for word in (line[2:].split(" | ") if line.startswith("$ ") else ["EVAL", line, "0"])]


@pytest.mark.sample(2 * len(GROUPS))
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("group", GROUPS)
def test_replies_match_redis(ports: tuple[int, int], group: str, protocol: int) -> None:
    different = []
    with Wire(ports[0]) as real, Wire(ports[1]) as ours:
        for wire in (real, ours):
            for line in (f"HELLO {protocol}", "FLUSHALL", "SCRIPT FLUSH", "FUNCTION FLUSH"):
                wire.raw(line)
        for line in GROUPS[group]:
            if not line or line in OWN:
                continue
            expected, found = real.raw(words(line)), ours.raw(words(line))
            if found != expected:
                different.append(f"{line}\n  redis  {expected!r}\n  respkv {found!r}")
    assert not different, "\n".join(different)


BIT_OPERANDS = """{
    16777619 * 2166136261, 2^51 - 1, 2^51, 2^51 + 1, 2^51 + 3, 2^52 + 1, 2^53 - 1, 2^53 + 2, 2^63, 2^64, 2^84 + 2^40,
    1e15 + 0.5, 1e18, 1e300, 2^31, 2^32 - 0.5, 2^32 + 1, 0, 0.5, 1.5, 2.5, 0.49999, 33, 1e-300, 1 / 0, 0 / 0,
}"""


@pytest.mark.parametrize(
    "call",
    [f"{name}(x)" for name in ("tobit", "bnot", "bswap", "tohex")]
    + [f"{name}(x, y)" for name in ("band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror")]
    + ["tohex(x, y % 19 - 9)", "band(tostring(x), -1)"],
)
def test_bit_operations_convert_any_number_as_redis_does(ports: tuple[int, int], call: str) -> None:
    script = f"""
        local numbers, results = {{}}, {{}}
        for _, n in ipairs({BIT_OPERANDS}) do table.insert(numbers, n) table.insert(numbers, -n) end
        for _, x in ipairs(numbers) do
            for _, y in ipairs(numbers) do table.insert(results, bit.{call}) end
        end
        return results
    """
    with Wire(ports[0]) as real, Wire(ports[1]) as ours:
        expected, found = (wire([b"EVAL", script.encode(), b"0"]) for wire in (real, ours))
    assert isinstance(expected, list)
    assert found == expected


def test_function_libraries_transfer_between_redis_and_respkv(ports: tuple[int, int]) -> None:
    library = b"#!lua name=%b\nredis.register_function('%b', function(keys, args) return args[1] end)" + b" " * 500
    codes = [library % (name, name) for name in (b"one", b"two")]
    with Wire(ports[0]) as real, Wire(ports[1]) as ours:
        for source, target in ((real, ours), (ours, real)):
            for wire in (source, target):
                wire("FUNCTION FLUSH")
            for code in codes:
                source([b"FUNCTION", b"LOAD", code])
            dumped = source("FUNCTION DUMP")
            assert isinstance(dumped, bytes)
            assert target([b"FUNCTION", b"RESTORE", dumped]) == b"OK"
            assert str(target([b"FUNCTION", b"RESTORE", dumped])).endswith("already exists")
            for policy in (b"REPLACE", b"FLUSH"):
                assert target([b"FUNCTION", b"RESTORE", dumped, policy]) == b"OK"
            assert [target(f"FCALL {name} 0 {name}") for name in ("one", "two")] == [b"one", b"two"]
