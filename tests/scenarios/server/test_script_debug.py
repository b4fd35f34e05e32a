"""Tests that a connection runs no script after it has asked for the debugger."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim
from tests.support.wire import Wire

SCRIPT = b"return redis.call('INCR', KEYS[1])"
LIBRARY = "#!lua name=lib\nredis.register_function('incr', function(keys) return redis.call('INCR', keys[1]) end)"
EVAL = [b"EVAL", SCRIPT, b"1", b"k"]
REFUSAL = "the script was not run"


@pytest.fixture(params=[1, 2], ids=["one_shard", "two_shards"])
def wire(request: pytest.FixtureRequest) -> Iterator[Wire]:
    with Sim(shards=request.param) as sim:
        sim.client("a").function_load(LIBRARY)
        wire = sim.connect("a")
        assert wire(EVAL) == 1  # the batched route takes only a script that has run before
        yield wire


def test_scripts_are_refused_until_the_client_gives_up_the_debugger(wire: Wire) -> None:
    sha = wire([b"SCRIPT", b"LOAD", SCRIPT]).decode()
    scripts = [EVAL, [b"EVAL_RO", b"return 1", b"0"], f"EVALSHA {sha} 1 k", f"EVALSHA_RO {sha} 1 k"]
    scripts += ["FCALL incr 1 k", "FCALL_RO incr 1 k"]
    for count, (request, end) in enumerate(
        [("SCRIPT DEBUG yes", "SCRIPT DEBUG NO"), ("script debug SYNC", "RESET")], 1
    ):
        refusal, *replies = wire.pipeline(request, *scripts)
        assert "no debugger" in str(refusal)
        assert all(REFUSAL in str(reply) for reply in [*replies, *map(wire, scripts)])
        assert wire.pipeline("GET k", f"SCRIPT EXISTS {sha}") == [b"%d" % count, [1]]
        assert wire.pipeline(end, EVAL)[1] == count + 1


def test_a_transaction_runs_no_script_either(wire: Wire) -> None:
    assert "EXECABORT" in str(wire.pipeline("MULTI", EVAL, "SCRIPT DEBUG YES", EVAL, "EXEC")[-1])
    *_, refusal, result = wire.pipeline("MULTI", "INCR k", EVAL, "EXEC")
    assert REFUSAL in str(refusal)
    assert "EXECABORT" in str(result)
    assert wire.pipeline("MULTI", "GET k", "EXEC")[-1] == [b"1"]


@pytest.mark.parametrize(
    ("options", "command", "error"),
    [
        ({"user": ("default on nopass ~* +@all -script",)}, "SCRIPT", "NOPERM"),
        ({"rename_command": ('SCRIPT ""',)}, "SCRIPT", "unknown command"),
        ({"rename_command": ("SCRIPT lua",)}, "LUA", "no debugger"),
    ],
)
def test_any_error_of_the_request_counts(options: dict[str, tuple[str]], command: str, error: str) -> None:
    with Sim(**options) as sim, sim.connect("a") as wire:
        assert error in str(wire(f"{command} DEBUG YES"))
        assert REFUSAL in str(wire(EVAL))
        assert sim.connect("a")(EVAL) == 1
