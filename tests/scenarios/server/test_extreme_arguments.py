"""Sends every command with extreme arguments to a node. Each must be executed or refused, on an open connection."""

from __future__ import annotations

import re
from collections.abc import Iterator
from random import Random

import pytest

import respkv.server.commands  # noqa: F401 - fills the table
from respkv.commands.core.table import Spec
from tests.fuzz import extremes
from tests.sim.cluster import Sim
from tests.support.wire import Wire

# By design, these end or silence a connection, wait without a limit, or reconfigure the node.
DISRUPTIVE = (
    *("quit", "shutdown", "monitor", "debug", "wait", "waitaof", "sync", "psync", "replconf", "client|kill"),
    *("client|pause", "client|reply", "acl|setuser", "acl|deluser", "config|set", "cluster|change", "cluster|join"),
)


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, shards=2, appendfsync="no") as sim:
        yield sim


def calls(rng: Random, spec: Spec) -> Iterator[str | list[bytes]]:
    """Yields calls of `spec` in both protocols, with the commands that give them their state."""
    if spec.is_write:
        yield "FLUSHALL"
        yield from extremes.SETUP
    for protocol in (2, 3):
        yield f"HELLO {protocol}"
        for _ in range(min(10, 1 + len(spec.syntax) // 3)):
            command = extremes.extreme_command(rng, spec)
            is_queued = "blocking" in spec.flags or rng.randrange(5) == 0  # nothing blocks in a transaction
            yield from ("MULTI", command, "EXEC") if is_queued else (command,)
        yield "RESET"


def replies(wire: Wire, commands: list[str | list[bytes]]) -> bytes:
    with wire:
        wire.send(*commands)
        return wire.raw("PING")


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("view", ["port", "cluster_port"])
def test_no_command_fails_internally_or_closes_the_connection(sim: Sim, view: str) -> None:
    rng = Random(view)
    for spec in extremes.specs():
        # The cluster view executes data commands as the standalone view does.
        if spec.name not in DISRUPTIVE and (view == "port" or spec.kind != "data"):
            found = replies(sim.connect("a", cluster_view=view == "cluster_port"), list(calls(rng, spec)))
            assert b"internal error" not in found, spec.name
            assert found.endswith(b"+PONG\r\n"), spec.name
    assert not [event for event in sim.world.logs if "exc_info" in event]


@pytest.mark.parametrize(
    "command", [f"DEBUG POPULATE 1 key {extremes.INT_MAX}", "EVAL redis.log(1/0,1) 0", "EVAL redis.log(0/0,1) 0"]
)
def test_an_argument_without_a_declared_syntax_is_validated(sim: Sim, command: str) -> None:
    with sim.connect("a") as wire:
        assert re.match(r"ERR (a value may have at most|Invalid debug level)", str(wire(command)))


def test_a_snapshot_has_no_data_at_a_huge_offset(sim: Sim) -> None:
    with sim.connect("a") as wire:
        wire.send(*extremes.SETUP)
        wire.raw("BACKUP BEGIN 0")
        assert wire(f"BACKUP READ 0 {extremes.INT_MAX}") == b""
