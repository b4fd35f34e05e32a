"""Admission control: the growth of commands, transactions and batches, and what remains of a refused batch."""

from __future__ import annotations

from typing import Any

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.commands.core.table import Growth
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.shard.pipeline.batching.admission import Restriction, growth_of_runs, reduce, strictest
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol.operations import EVICT_OP, EXPIRE_OP, SYSTEM_OP, growth_of
from respkv.shard.protocol.runs import BY_OP, LargePut, Ops, Puts
from respkv.shard.protocol.transaction import WATCH_OP, exec_args

DEL, EXPIRE, INCR, GET = [b"DEL", b"k"], [b"EXPIRE", b"k", b"9"], [b"INCR", b"k"], [b"GET", b"k"]
RENAME = [b"RENAME", b"k", b"l"]
PUTS = Puts([0], [b"k"], [30], bytes(30))
ERROR = errors.misconf("no room")


@pytest.mark.parametrize(
    ("args", "growth"),
    [
        (GET, Growth.NONE),
        (DEL, Growth.FEW_BYTES),
        (EXPIRE, Growth.FEW_BYTES),
        (INCR, Growth.ADDS),
        ([b"XGROUP", b"Create", b"k", b"g", b"$"], Growth.ADDS),
        ([b"XGROUP"], Growth.NONE),
        ([BY_OP, b"\0mark", *DEL], Growth.FEW_BYTES),
        ([BY_OP, b"\0mark", *INCR], Growth.ADDS),
        (exec_args([], [GET, RENAME, DEL]), Growth.REWRITES),
        (exec_args([], [DEL, INCR, DEL]), Growth.ADDS),
        (exec_args([], []), Growth.NONE),
        ([WATCH_OP, b"k"], Growth.NONE),
        ([EXPIRE_OP, b"k"], Growth.FEW_BYTES),
        ([EVICT_OP, b"k"], Growth.FEW_BYTES),
        ([SYSTEM_OP, b"users", b"0", b"1", b""], Growth.FEW_BYTES),
    ],
)
def test_growth_is_that_of_the_worst_command(args: list[bytes], growth: Growth) -> None:
    assert growth_of(args) is growth
    assert growth_of_runs([Ops([GET, args]), Ops([])]) is growth


def test_plain_sets_add_data() -> None:
    assert growth_of_runs([Ops([DEL]), PUTS]) is Growth.ADDS
    assert growth_of_runs([LargePut(0, b"k", 1 << 20)]) is Growth.ADDS
    assert growth_of_runs([]) is Growth.NONE


def test_the_strictest_refusal_applies() -> None:
    disk, memory = Restriction(ERROR, Growth.ADDS), Restriction(errors.oom(), Growth.ADDS)
    assert strictest([disk, memory]) is disk
    assert strictest([None, memory]) is memory
    assert strictest([memory, full := Restriction(ERROR, Growth.FEW_BYTES)]) is full
    assert strictest([None, None]) is None


class Client(Caller):
    __slots__ = ("answers", "puts")

    def __init__(self) -> None:
        super().__init__()
        self.answers: dict[int, Any] = {}
        self.puts: RespError | None = None

    def put(self, token: int, value: Any) -> None:
        self.answers[token] = value

    def fail(self, ok: bytes, error: RespError) -> None:
        self.puts = error


def batch_of(client: Client, runs: list[Any]) -> ClientBatch:
    commands = [args for run in runs if isinstance(run, Ops) for args in run.commands]
    return ClientBatch(runs, [(client, token) for token in range(len(commands))], [client], 0.0, 0)


def test_a_refused_batch_sheds_its_fastest_growing_commands_until_none_would_remain() -> None:
    client = Client()
    again = Ops([exec_args([], [DEL])])
    batch = batch_of(client, [PUTS, Ops([DEL, INCR, RENAME]), LargePut(0, b"k", 3), again, Ops([GET])])
    batch.body = [b"abc"]
    assert reduce(batch, ERROR)
    assert batch.runs == [Ops([DEL, RENAME]), again, Ops([GET])]
    assert (batch.body, client.puts, client.answers) == ([], ERROR, {1: ERROR})
    assert reduce(batch, ERROR)
    assert batch.runs == [Ops([DEL]), again, Ops([GET])]
    assert client.answers == {1: ERROR, 2: ERROR}
    assert reduce(batch, ERROR)
    assert batch.sinks == [(client, 4)]
    assert not reduce(batch, ERROR)
    assert client.answers == {0: ERROR, 1: ERROR, 2: ERROR, 3: ERROR}, "what is left fails with its batch"
