"""A transaction that arrives as one pipeline gets the same replies and statistics as one sent command by command."""

from __future__ import annotations

import re

import pytest

from tests.sim.cluster import Sim

TRANSACTIONS = [
    "MULTI | SET k 1 | incr k | GeT k | PING | OBJECT ENCODING k | BLPOP list 0 | GET k | EXEC | GET k",
    "MULTI | SET k 1 | SET k | SET k 2 | EXEC | GET k",
    f"MULTI | SET k 1 | SET {'k' * 70_000} 1 | SET k 2 | EXEC | GET k",
    "SELECT 1 | MULTI | SET k 1 | SELECT 2 | INCR k | DISCARD | MULTI | INCR k | EXEC",
    "MULTI | " + "INCR k | " * 1200 + "EXEC",
]


def converse(sim: int, commands: list[str], *, is_pipelined: bool) -> tuple[list[str], list[bytes]]:
    """Returns the replies to `commands`, and the counters of INFO commandstats afterwards."""
    with sim.connect("a") as wire:
        wire("FLUSHALL")
        wire("CONFIG RESETSTAT")
        if is_pipelined:
            wire.send(*commands)
        replies = [str(wire.reply() if is_pipelined else wire(command)) for command in commands]
        stats = wire("INFO commandstats")
    assert isinstance(stats, bytes)
    return replies, sorted(re.sub(rb"usec\w*=[\d.]+", b"", stats).split())


@pytest.mark.parametrize("transaction", TRANSACTIONS, ids=range(len(TRANSACTIONS)))
def test_pipelining_does_not_change_a_transaction(sim: Sim, transaction: str) -> None:
    commands = transaction.split(" | ")
    assert converse(sim, commands, is_pipelined=True) == converse(sim, commands, is_pipelined=False)


def test_a_command_that_is_rejected_when_queued_is_counted_and_aborts_the_transaction(sim: Sim) -> None:
    replies, stats = converse(sim, TRANSACTIONS[2].split(" | "), is_pipelined=True)
    assert ["QUEUED" in reply for reply in replies[1:4]] == [True, False, True]
    assert replies[4].startswith("EXECABORT")
    assert b"cmdstat_set:calls=0,,,rejected_calls=1,failed_calls=0" in stats
    assert b"cmdstat_exec:calls=1,,,rejected_calls=0,failed_calls=1" in stats
