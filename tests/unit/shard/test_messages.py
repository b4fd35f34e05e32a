"""Validation of peer messages: every kind has a schema, valid messages pass, and malformed ones are rejected."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import pytest

from respkv.keyspace.system import BUCKETS
from respkv.net.schema import BadMessage
from respkv.raft import messages
from respkv.raft import validation as raft_validation
from respkv.raft.chunking import LAST, PIECE
from respkv.raft.log import NO_OP, ShardLog
from respkv.replies.reply import ByProtocol, LargeBulk, OrderedSet, Pairs, RespError, Simple, Verbatim
from respkv.shard.protocol import messages as shard_messages
from respkv.shard.protocol import validation
from respkv.shard.protocol.entry import Origin, Written, encode_entry, encode_replies
from respkv.shard.protocol.legacy import Guarded
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.protocol.runs import LargePut, Ops, Puts, encode_runs
from respkv.shard.protocol.transaction import EXEC_OP, Watched, exec_args
from respkv.shard.state.machine import Machine
from respkv.storage.batch import CLEAR_FIELD, TOMBSTONE_FIELD
from respkv.storage.record import encode_puts
from tests.support.casks import CLEAR_RECORD
from tests.support.one_leader import old_entry

ENTRIES = [(NO_OP, 1, 0), (bytes([PIECE]) + b"a", 2, 3), (b"\x01", 3, 3), (bytes([PIECE]) + b"b", 4, 3)]


def check_append(entries: list[Any], prev_term: int = 3, more: Sequence[Any] = ()) -> None:
    """Validates an APPEND for a replica whose log holds `ENTRIES`, with the first one as its base, and `more`."""
    log = ShardLog(0, [], lambda _: None)
    for entry in (*ENTRIES[1:], *more):
        log.add(*entry)
    message = (messages.APPEND, 0, 5, 1, entries[0][1] - 1, prev_term, 0.0, entries)
    validation.check_append(log, message, Machine.can_run, lambda *_: None)


def puts(**changes: Any) -> Puts:
    sizes, records = encode_puts([b"a", b"b"], [b"1", b"2"])
    return Puts(**{"slots": [1, 2], "keys": [b"a", b"b"], "sizes": sizes, "records": records} | changes)


def append(entries: list[Any], term: int = 3, prev: int = 4, prev_term: int = 3) -> list[Any]:
    return [messages.APPEND, 0, term, 0, prev, prev_term, 1.0, entries]


def test_every_kind_of_message_has_a_schema() -> None:
    def kinds(module: Any) -> set[int]:
        return {value for name, value in vars(module).items() if name.isupper() and type(value) is int}

    assert kinds(messages) == set(raft_validation.SHAPES)
    assert {kind for kind in kinds(shard_messages) if 19 <= kind < 30 or 85 <= kind < 90} == set(shard_messages.SHAPES)


GOOD = [
    append([]),
    append([[b"\x01", 5, 3], [b"\x00x", 6, 3]]),
    [messages.ACK, 0, 3, 5, True, False, 0.5],
    [messages.VOTE, 0, 3, 4, 3, False],
    [messages.SNAPSHOT_BEGIN, 0, 1, 3, 9, 3, [["000001-000004.2.data", 100]]],
    [messages.SNAPSHOT_ACK, 0, 1, -1],
    [messages.STOPPING, 0],
]
BAD = [
    [99, 0],
    [messages.STOPPING, 0, 1],
    [messages.VOTED, 0],
    [messages.VOTED, 0, 3, 4],
    [messages.VOTED, 0, -1],
    [messages.VOTED, 0, 1 << 62],
    [messages.VOTED, 0, "3"],
    [messages.VOTED, 0, 3.5],
    [messages.VOTED, 0, True],
    [messages.PREVOTED, 0, 3, 1],
    [messages.ACK, 0, 3, 5, True, False, float("inf")],
    [messages.ACK, 0, 3, 5, True, False, float("nan")],
    append([[b"", 5, 3]]),
    append([["x", 5, 3]]),
    append([[b"\x01", 5]]),
    append([[b"\x01", 6, 3]]),
    append([[b"\x01", 5, 3], [b"\x01", 7, 3]]),
    append([[b"\x01", 5, 2]]),
    append([[b"\x01", 5, 4]]),
    append([], prev_term=4),
    *([messages.SNAPSHOT_BEGIN, 0, 1, 3, 9, 3, [[name, 1]]] for name in ("", "..", "a/b", "a\0b", "a\n", "x" * 200)),
    [messages.SNAPSHOT_BEGIN, 0, 1, 3, 9, 3, [["a", 1], ["a", 1]]],
    [messages.SNAPSHOT_BEGIN, 0, 1, 3, 9, 3, []],
    [messages.SNAPSHOT_CHUNK, 0, 1, 0, -1, 0, b""],
    [messages.SNAPSHOT_CHUNK, 0, 1, 0, 0, -5, b""],
]


@pytest.mark.parametrize("message", GOOD, ids=lambda message: repr(message)[:40])
def test_valid_raft_messages_pass(message: list[Any]) -> None:
    raft_validation.check(message)


@pytest.mark.parametrize("message", BAD, ids=lambda message: repr(message)[:40])
def test_malformed_raft_messages_are_rejected(message: list[Any]) -> None:
    with pytest.raises(BadMessage):
        raft_validation.check(message)


def commands(*args: list[bytes]) -> bytes:
    return encode_runs([Ops(list(args))])


TRANSACTION = exec_args([Watched(b"k", b"", 1)], [[b"INCR", b"n"]])

BAD_RUNS = [
    b"",
    b"\xff",
    b"\x91" * 100_000,
    encode_runs([puts(slots=[1])]),
    encode_runs([puts(slots=[1, BUCKETS])]),
    encode_runs([puts(slots=[1, -1])]),
    encode_runs([puts(records=b"short")]),
    encode_runs([puts(sizes=[2, 42])]),
    commands([]),
    commands([b"NOSUCH"]),
    commands([b"GET"]),
    commands([b"SET", b"a"]),
    commands([b"PING"]),
    commands([b"FLUSHALL"], [b"SHUTDOWN"]),
    commands([EXEC_OP, b"\xc1"]),
]


@pytest.mark.parametrize("runs", BAD_RUNS, ids=lambda runs: repr(runs)[:40])
def test_invalid_commands_are_rejected(runs: bytes) -> None:
    """Commands are checked when they are forwarded to a leader, and in entries of version 0.1.0."""
    with pytest.raises(BadMessage):
        validation.checked_runs(runs, [], Machine.can_run)
    if runs[:1] == b"\x91" and len(runs) < 1000:
        with pytest.raises(BadMessage):
            check_append([(b"\x00\x94\x01\x02\x90" + runs, 5, 3)])


def test_valid_commands_pass() -> None:
    runs = [puts(), Ops([[b"INCR", b"n"], [EXPIRE_OP, b"a"], [b"GET", b"a"], TRANSACTION]), LargePut(1, b"k", 5)]
    assert validation.checked_runs(encode_runs(runs), [b"12", b"345"], Machine.can_run) == runs
    for body in ([b"12"], [b"123456"], []):
        with pytest.raises(BadMessage):
            validation.checked_runs(encode_runs(runs), body, Machine.can_run)


def written(**changes: Any) -> Written:
    run = puts()
    whole: dict[str, Any] = {name: getattr(run, name) for name in ("slots", "keys", "sizes", "records")}
    return Written(**whole | {"fields": [0, 5]} | changes)


CLEAR = written(
    slots=[0, 16384], keys=[b"", b"system"], fields=[CLEAR_FIELD, TOMBSTONE_FIELD], sizes=[len(CLEAR_RECORD), 50],
    records=bytes(len(CLEAR_RECORD) + 50),
)  # fmt: skip
GOOD_WRITES = [[], [puts()], [written()], [written(), puts()], [CLEAR, puts()]]
BAD_WRITES = [
    [written(fields=[0])], [written(slots=[1])], [written(keys=[b"a"])], [written(slots=[1, -1])],
    [written(slots=[1, BUCKETS])], [written(records=b"short")], [written(sizes=[2, 42])], [written(), CLEAR],
    [puts(), puts(sizes=[30])],
]  # fmt: skip


@pytest.mark.parametrize("writes", GOOD_WRITES, ids=str)
def test_valid_entries_pass(writes: list[Any]) -> None:
    check_append([(encode_entry(1, [Origin("n1", 7, encode_replies([1]))], writes), 5, 3)])


@pytest.mark.parametrize("writes", BAD_WRITES, ids=str)
def test_invalid_entries_are_rejected(writes: list[Any]) -> None:
    with pytest.raises(BadMessage):
        check_append([(encode_entry(1, [], writes), 5, 3)])


def test_legacy_entries_pass() -> None:
    """In version 0.1.0, an aborted transaction is an operation without arguments."""
    check_append([(old_entry(puts(), Guarded([TRANSACTION]), Guarded([[EXEC_OP]])), 5, 3)])


@pytest.mark.parametrize(
    ("entries", "whole"),
    [
        ([(bytes([LAST, 1, 0, 0, 0]), 5, 3)], True),  # its chunk is in the log
        ([(bytes([LAST, 2, 0, 0, 0]), 5, 3)], False),  # the entry before that is not a chunk
        ([(bytes([LAST, 1, 0, 0, 0]), 5, 4)], False),  # the chunk is from another term
        ([(bytes([LAST, 4, 0, 0, 0]), 5, 3)], False),  # the base entry is not a chunk
        ([(bytes([LAST, 255, 255, 255, 255]), 5, 3)], False),
        ([(bytes([LAST]), 5, 3)], False),
        ([(bytes([PIECE]) + b"c", 5, 3), (bytes([LAST, 2, 0, 0, 0]), 6, 3)], True),
        ([(b"\x01", 5, 3), (bytes([LAST, 1, 0, 0, 0]), 6, 3)], False),
        # The log has a different entry 3.
        ([(bytes([PIECE]), 3, 3), (bytes([PIECE]), 4, 3), (bytes([LAST, 2, 0, 0, 0]), 5, 3)], False),
        ([(bytes([LAST, 4, 0, 0, 0]), 4, 3)], True),  # ignored: the log has an entry with that index and term
        ([(bytes([PIECE, 1]), 3, 4), (bytes([LAST, 1, 0, 0, 0]), 4, 4)], True),  # replaces that entry
    ],
)
def test_a_chunked_command_without_its_chunks_is_rejected(entries: list[Any], whole: bool) -> None:
    if whole:
        check_append(entries)
    else:
        with pytest.raises(BadMessage):
            check_append(entries)


def last(head: bytes, pieces: int = 1) -> bytes:
    return bytes([LAST, pieces, 0, 0, 0]) + head


WHOLE = encode_entry(1, [], [written()])
BROKEN = encode_entry(1, [], [written(sizes=[2, 42])])
HEAD = encode_entry(1, [], [written(sizes=[40, 60], records=b"")])[1:]


def old_head(*runs: Any) -> bytes:
    return old_entry(*runs)[1:]


@pytest.mark.parametrize(
    ("head", "body", "is_allowed"),
    [
        (b"", [WHOLE], True),
        (b"", [WHOLE[:5], WHOLE[5:]], True),
        (b"", [b""], False),
        (b"", [], False),
        (b"", [b"\0rubbish"], False),
        (b"", [BROKEN], False),
        (b"", [NO_OP], True),
        (HEAD, [bytes(70), bytes(30)], True),
        (HEAD, [bytes(70), bytes(31)], False),
        (HEAD, [bytes(70)], False),
        (old_head(LargePut(7, b"k", 5)), [b"12", b"345"], True),
        (old_head(LargePut(7, b"k", 5)), [b"12", b"3456"], False),
        (old_head(LargePut(7, b"k", 5)), [b"12"], False),
        (old_head(LargePut(7, b"k", 2)), [b"12", b"345"], False),
        (old_head(LargePut(7, b"k", 1), Ops([[b"QUIT"]])), [b"1"], False),
        (b"rubbish", [b"1"], False),
    ],
)
def test_an_invalid_chunked_command_is_rejected(head: bytes, body: list[bytes], is_allowed: bool) -> None:
    pieces = [(bytes([PIECE]) + part, 5 + number, 3) for number, part in enumerate(body)]
    end = (last(head, len(body)), 5 + len(body), 3)
    for sent, known in (([*pieces, end], []), ([end], pieces)):  # in one message, or the last chunk separately
        if is_allowed:
            check_append(sent, more=known)
        else:
            with pytest.raises(BadMessage):
                check_append(sent, more=known)


def test_entries_after_a_replaced_one_are_checked_even_if_the_log_has_their_index_and_term() -> None:
    """The log is truncated at the replaced entry, so all following entries are appended."""
    with pytest.raises(BadMessage):
        check_append([(b"\x01", 4, 4), (b"\0rubbish", 5, 5)], more=[(b"\x01", 5, 5)])
    check_append([(b"\x01", 4, 3), (b"\0rubbish", 5, 5)], more=[(b"\x01", 5, 5)])


def test_an_append_that_does_not_continue_the_log_is_not_a_bad_message() -> None:
    """The follower's log diverges from the leader's, so a command's last chunk follows unrelated entries."""
    check_append([(bytes([LAST, 1, 0, 0, 0]), 5, 4)], prev_term=4)
    check_append([(bytes([LAST, 3, 0, 0, 0]), 7, 4)], prev_term=4)


@pytest.mark.parametrize(
    "outcome",
    [
        [0, None], [0, b"OK"], [0, ["text"]], [0, [[[{b"a": "text"}]]]], [0, [Simple(b"a\r\nb")]],
        [0, [Verbatim(b"", b"")]], [0, [Pairs([(b"a", "text")])]], [0, [OrderedSet(["text"])]],
        [0, [LargeBulk(3, [])]], [0, [b"x"], [b"parts"]], [1, []], [1, ["n1"]], [1, [1, 2]], [2, None], [2, b"ERR"],
        [0, [ByProtocol("text", 1)]], [0, [ByProtocol(1, "text")]], [3, None], [-1, None], [True, None],
    ],
    ids=lambda outcome: re.sub(" at 0x.*?>", ">", repr(outcome)),
)  # fmt: skip
def test_replies_that_cannot_be_encoded_for_a_client_are_rejected(outcome: list[Any]) -> None:
    with pytest.raises(BadMessage):
        shard_messages.parse([shard_messages.FORWARDED, 0, 1, *outcome])


def test_valid_responses_pass() -> None:
    replies = [
        b"x",
        1,
        None,
        [Simple(b"OK"), {b"a": 1.5}, Pairs([(b"a", 1.5)]), OrderedSet([b"a"])],
        ByProtocol(1, [1]),
    ]
    for outcome in ([0, replies], [1, None], [1, ["n1", 4]], [2, RespError("X")]):
        shard_messages.parse([shard_messages.FORWARDED, 0, 1, *outcome])
    shard_messages.parse([shard_messages.READ_DONE, 0, 1, 0, [LargeBulk(5, [])], [b"par", b"ts"]])
