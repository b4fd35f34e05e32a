"""The encoding of Raft entries and runs, the batcher, and the delivery of a batch's outcome."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.system import are_valid, bucket_of
from respkv.replies.reply import OK, RespError
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch, replace_command
from respkv.shard.pipeline.callers import Caller, Sink, finish
from respkv.shard.pipeline.reading.reads import Read
from respkv.shard.protocol.entry import (
    Origin,
    Written,
    columns_of,
    decode_entry,
    decode_replies,
    encode_entry,
    encode_replies,
    is_entry,
)
from respkv.shard.protocol.runs import Ops, Puts, count_ops, decode_runs, encode_runs
from respkv.storage.batch import CLEAR_FIELD, TOMBSTONE_FIELD
from respkv.storage.record import encode, encode_puts
from tests.support.casks import CLEAR_RECORD
from tests.support.clock import stopped_clock


def puts(*pairs: tuple[int, bytes, bytes]) -> Puts:
    keys, values = [key for _, key, _ in pairs], [value for _, _, value in pairs]
    sizes, records = encode_puts(keys, values)
    return Puts([slot for slot, _, _ in pairs], keys, sizes, records)


all_puts = st.lists(st.tuples(st.integers(0, 16383), st.binary(max_size=9), st.binary(max_size=30)), max_size=4).map(
    lambda pairs: puts(*pairs)
)
all_ops = st.lists(st.lists(st.binary(max_size=9), min_size=1, max_size=3), max_size=4).map(Ops)
all_runs = st.lists(all_puts | all_ops, max_size=4)


all_writes = st.lists(all_puts | all_puts.map(lambda run: written(run, -5)), max_size=4)


def written(puts: Puts, expire_ms: int) -> Written:
    return Written(puts.slots, puts.keys, puts.sizes, puts.records, [expire_ms] * len(puts.keys))


@given(st.integers(0, 1 << 60), all_writes)
def test_an_entry_round_trips_and_its_writes_concatenate_into_columns(now_ms: int, writes: list[Any]) -> None:
    origins = [Origin("n1", 1 << 47, encode_replies([1, None])), Origin("n2", 3, b"")]
    command = encode_entry(now_ms, origins, writes)
    assert is_entry(command)
    entry = decode_entry(command)
    assert (entry.now_ms, entry.origins) == (now_ms, origins)
    columns = columns_of(entry.writes)
    assert list(zip(columns.buckets, columns.keys, columns.sizes, strict=True)) == [
        row for run in writes for row in zip(run.slots, run.keys, run.sizes, strict=True)
    ]
    assert columns.records == b"".join(run.records for run in writes)
    fields = [field for run in writes for field in (run.fields or [0] * len(run.keys))]
    assert list(columns.fields or [0] * len(columns.keys)) == fields


def test_clears_and_deletes_are_replicated_as_stored() -> None:
    fields = [CLEAR_FIELD, TOMBSTONE_FIELD, 0]
    records = [CLEAR_RECORD, encode(0, 0, b"a", b""), encode(1, 0, b"b", b"1")]
    run = Written([0, 1, 2], [b"", b"a", b"b"], list(map(len, records)), b"".join(records), fields)
    assert columns_of(decode_entry(encode_entry(1, [], [run])).writes).fields == fields


@pytest.mark.parametrize(
    "command",
    [b"\0", b"\0\xc1", b"\0\x93\x01\x90", b"\0\x93\x01\x90\x91\x92\x07\x90", b"\0\x93\x01\x91\x91\x01\x90"],
)
def test_a_corrupt_entry_is_a_decode_error(command: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_entry(command)


def test_an_entry_carries_replies_unless_they_are_large() -> None:
    replies = [b"x" * (DEFAULT_TUNABLES.entry_replies_bytes_max - 100), [1, None, OK], RespError("ERR x"), {b"a": 1.5}]
    assert decode_replies(encode_replies(replies), len(replies)) == replies
    assert decode_replies(encode_replies([*replies, b"x" * 100]), len(replies) + 1) is None
    assert decode_replies(encode_replies([]), 0) == []


@given(all_runs)
def test_runs_round_trip(runs: list[Any]) -> None:
    assert decode_runs(encode_runs(runs)) == runs


BATCH_ITEMS = st.one_of(
    st.tuples(st.just("set"), st.binary(max_size=9).filter(lambda key: are_valid([key]))),
    st.tuples(st.just("write"), st.lists(st.binary(max_size=9), min_size=1, max_size=3)),
    st.tuples(st.just("seal"), st.none()),
)


@given(st.lists(BATCH_ITEMS, max_size=12))
def test_the_batcher_keeps_the_order_of_writes(steps: list[tuple[str, Any]]) -> None:
    batcher, part, expected = Batcher(stopped_clock(), DEFAULT_TUNABLES), Caller(), list[Any]()
    batches = list[ClientBatch]()
    for what, content in steps:
        if what == "seal":
            batches.append(batcher.seal())
        elif what == "set":
            batcher.set_all(part, [0], [[b"SET", content, b"v"]])
            expected.append((bucket_of(content), content))
        else:
            batcher.write(part, 0, content)
            expected.append(content)
    batches.append(batcher.seal())
    found: list[Any] = []
    for batch in batches:
        for run in batch.runs:
            found += zip(run.slots, run.keys, strict=True) if isinstance(run, Puts) else run.commands
    assert found == expected


def test_only_commands_are_counted_for_replies() -> None:
    assert count_ops([puts((1, b"k", b"v")), Ops([[b"A"], [b"B"]]), puts(), Ops([]), Ops([[b"C"]])]) == 3


class Waiter(Caller):
    def __init__(self) -> None:
        super().__init__()
        self.got: list[Any] = []

    def put(self, token: int, value: Any) -> None:
        self.got.append((token, value))

    def fail(self, ok: bytes, error: RespError) -> None:
        self.got.append((ok, error))

    def done(self) -> None:
        self.got.append("done")


def waiting(*waiters: Waiter) -> ClientBatch:
    for waiter in waiters:
        waiter.pending += 1
    sinks = [(waiter, token) for token, waiter in enumerate(waiters)]
    return ClientBatch([], sinks, list(waiters), 0.0, 0, ok=b"+OK")


def test_an_applied_batch_delivers_each_reply_and_then_calls_done_once() -> None:
    one, two = Waiter(), Waiter()
    waiting(one, two, one).applied([b"a", b"b", b"c"])
    assert one.got == [(0, b"a"), (2, b"c"), "done"]
    assert two.got == [(1, b"b"), "done"]


def test_a_batch_with_too_few_replies_raises() -> None:
    with pytest.raises(ValueError, match="shorter"):
        waiting(Waiter(), Waiter()).applied([b"a"])


def test_a_failed_batch_fails_its_commands_and_its_provisionally_answered_sets() -> None:
    waiter, error = Waiter(), RespError("TIMEOUT")
    batch = waiting(waiter)
    batch.runs.append(Puts([0], [b"key"], *encode_puts([b"key"], [b"value"])))
    batch.fail(error)
    assert waiter.got == [(0, error), (b"+OK", error), "done"]


def test_a_caller_is_done_when_its_last_batch_is() -> None:
    waiter = Waiter()
    first, second = waiting(waiter), waiting(waiter)
    waiter.pending += 1
    second.applied([1])
    first.applied([2])
    assert "done" not in waiter.got
    finish(waiter)
    assert waiter.got[-1] == "done"
    waiter = Waiter()
    waiter.pending = 1
    Read(waiter, "", 5, [b"GET"], 0.0, 1.0, slot_epoch=0, ticket=0.0, vouched=0).answer(b"v")
    assert waiter.got == [(5, b"v"), "done"]


@pytest.mark.parametrize("position", range(4))
def test_replace_command_changes_exactly_one_command(position: int) -> None:
    waiters = [Waiter() for _ in range(2)]
    batches = []
    for first, waiter in enumerate(waiters):
        commands = [[b"%d" % (2 * first)], [b"%d" % (2 * first + 1)]]
        runs = [Ops(commands[:1]), puts((1, b"k", b"v")), Ops(commands[1:])]
        waiter.pending = 1
        sinks: list[Sink] = [(waiter, 2 * first), (waiter, 2 * first + 1)]
        batches.append(ClientBatch(runs, sinks, [waiter], 0.0, 0))
    replace_command(batches, position, [b"other"])
    for batch in batches:
        left = [args[0] for run in batch.runs if isinstance(run, Ops) for args in run.commands]
        assert len(left) == count_ops(batch.runs) == len(batch.sinks)
        batch.applied(left)
    assert {token: value for waiter in waiters for token, value in waiter.got[:-1]} == {
        token: b"other" if token == position else b"%d" % token for token in range(4)
    }
    assert [waiter.got[-1] for waiter in waiters] == ["done", "done"]
