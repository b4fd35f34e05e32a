"""Tests which commands take the batched route, and that it replies and counts exactly like general dispatch."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import respkv.commands
from respkv.commands.core.table import COMMANDS
from respkv.server.dispatch.batched.keyed import keyed_commands
from tests.support.running import respkv
from tests.support.wire import Wire

CONVERSATION = (
    """
SET a 1 EX 100|SETNX a 2|SETNX b x|GETSET b y|GETSET new 1|GETDEL new|GETDEL new|GETEX a|GETEX a PERSIST|GETEX none
INCR a|INCRBY a x|INCR b|DECRBY a 3|APPEND b z|STRLEN b|STRLEN none|SET empty ''|STRLEN empty|GET empty|GET a|GET none
EXISTS a b none|EXISTS none|EXISTS a|TOUCH a none|TTL a|TTL none|EXPIRE a 100|PTTL none|TTL a|PERSIST a|TYPE a|TYPE none
MSET a 1 b 2 c 3|MGET a b none c|MSET a|MSET a 1 b|DEL a none|UNLINK b c|GETRANGE d 0 -1|SETRANGE d 2 x|GETRANGE d 0 x
SETBIT e 7 1|GETBIT e 7|GETBIT e 0|BITCOUNT e|BITPOS e 1|BITPOS none 1|incr lower|get lower|GET|INCR a b|TTL
""".replace("\n", "|")
    .strip("|")
    .split("|")
)


def test_commands_with_keys_at_any_position_are_batchable() -> None:
    found = keyed_commands(())
    assert {
        b"SET",
        b"set",
        b"INCR",
        b"MGET",
        b"EXPIRE",
        b"GETEX",
        b"BITOP",
        b"RENAME",
        b"XREADGROUP",
        b"BLMPOP",
    } <= found.keys()
    assert not {b"PING", b"SCAN", b"OBJECT", b"SORT", b"COPY", b"FT.SEARCH"} & found.keys()
    assert found.keys() <= COMMANDS.keys()
    assert b"INCR" not in keyed_commands({b"incr": b""})


def counted(wire: Wire) -> dict[str, str]:
    """Returns the calls, rejections and failures of each command, and the keyspace hits and misses."""
    text = bytes(wire("INFO commandstats")).decode() + bytes(wire("INFO stats")).decode()  # type: ignore[call-overload]
    found = re.findall(r"(cmdstat_\w+):(calls=\d+).*,(rejected.*)|(keyspace_\w+):(\d+)", text)
    return {name or other: calls + errors + count for name, calls, errors, other, count in found}


@pytest.mark.sample(3)
@pytest.mark.slow
@pytest.mark.parametrize(("shards", "database"), [("1", 0), ("3", 0), ("1", 3)])
@pytest.mark.parametrize("pipelined", [True, False])
def test_batched_and_general_routes_give_the_same_replies_and_statistics(
    tmp_path: Path, shards: str, database: int, pipelined: bool
) -> None:
    """A slow log threshold below one millisecond forces every command through general dispatch."""
    seen = []
    for slower_than_us in ("10000000", "999"):
        options = "--cluster-shards", shards, "--slowlog-log-slower-than", slower_than_us
        (tmp_path / slower_than_us).mkdir()
        with respkv(tmp_path / slower_than_us, *options) as port, Wire(port) as wire:
            assert wire("CONFIG RESETSTAT") == b"OK"  # the launcher has polled the node a varying number of times
            assert wire(f"SELECT {database}") == b"OK"
            if pipelined:
                wire.send(*CONVERSATION)
                replies = [wire.reply() for _ in CONVERSATION]
            else:
                replies = [wire(line) for line in CONVERSATION]
            seen.append(([str(reply) for reply in replies], counted(wire)))
    assert seen[0] == seen[1]
    assert {"cmdstat_incr", "cmdstat_get", "keyspace_hits", "keyspace_misses"} <= seen[0][1].keys()
