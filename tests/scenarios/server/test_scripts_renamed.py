"""Tests that `rename-command` applies to scripts, functions and transactions, on a leader and through a follower."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim
from tests.support.wire import Wire

RENAMES = ('FLUSHALL ""', 'PUBLISH ""', "GET read", "DEL remove", "OBJECT inspect", "TIME clock")
LIBRARY = b"""#!lua name=lib
redis.register_function{
    function_name = 'run', flags = {'no-writes'}, callback = function(_, args) return redis.call(unpack(args)) end}
redis.register_function('write', function(_, args) return redis.call(unpack(args)) end)
"""
CALLERS = {
    "EVAL": [b"EVAL", b"return redis.call(unpack(ARGV))", b"0"],
    "pcall": [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"],
    "EVAL_RO": [b"EVAL_RO", b"return redis.call(unpack(ARGV))", b"0"],
    "FCALL": [b"FCALL", b"write", b"0"],
    "FCALL_RO": [b"FCALL_RO", b"run", b"0"],
}
UNKNOWN = "ERR Unknown Redis command called from script"


@pytest.fixture(params=["a", "b"], ids=["leader", "follower"])
def wire(request: pytest.FixtureRequest) -> Iterator[Wire]:
    with Sim(rename_command=RENAMES) as sim:
        sim.client("a").function_load(LIBRARY)
        sim.call("a", "SET k v")
        yield sim.connect(request.param)


@pytest.mark.parametrize("caller", CALLERS)
def test_scripts_know_a_command_only_by_its_new_name(wire: Wire, caller: str) -> None:
    def call(command: str) -> object:
        return wire([*CALLERS[caller], *command.encode().split()])

    for command in ("FLUSHALL", "flushall", "FlushAll", "PUBLISH c m", "GET k", "del k", "OBJECT ENCODING k", "TIME"):
        assert str(call(command)).startswith(UNKNOWN), command
    assert call("read k") == call("Read k") == b"v"
    assert call("inspect encoding k") == b"embstr"
    assert isinstance(call("clock"), list)
    if caller.endswith("_RO"):
        assert "Write commands are not allowed" in str(call("remove k"))
    else:
        assert call("remove k") == 1


def test_transactions_know_a_command_only_by_its_new_name(wire: Wire) -> None:
    for command in ("FLUSHALL", "del k", "Get k"):
        wire("MULTI")
        assert str(wire(command)).startswith("ERR unknown command")
        assert str(wire("EXEC")).startswith("EXECABORT")
    for command in ("MULTI", [*CALLERS["EVAL"], b"FLUSHALL"], "read k", [*CALLERS["FCALL"], b"remove", b"k"]):
        wire(command)
    replies = wire("EXEC")
    assert isinstance(replies, list)
    assert str(replies[0]).startswith(UNKNOWN)
    assert replies[1:] == [b"v", 1]


def test_acl_rules_in_scripts_use_the_original_name(wire: Wire) -> None:
    check = [b"EVAL", b"return redis.acl_check_cmd(unpack(ARGV)) and 1 or 0", b"0"]
    wire("ACL SETUSER reader on nopass ~* +eval +get")
    assert wire("AUTH reader x") == b"OK"
    assert wire([*CALLERS["EVAL"], b"read", b"k"]) == b"v"
    assert "can't run this command" in str(wire([*CALLERS["EVAL"], b"remove", b"k"]))
    assert [wire([*check, name, b"k"]) for name in (b"read", b"remove")] == [1, 0]
    assert "Invalid command" in str(wire([*check, b"get", b"k"]))
