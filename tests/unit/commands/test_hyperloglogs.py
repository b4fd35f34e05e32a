"""PFADD, PFCOUNT, PFMERGE and PFDEBUG: replies, errors, events, and byte compatibility with Redis."""

from __future__ import annotations

import random
from typing import Any
from unittest.mock import patch

import pytest

from respkv.commands.core.table import COMMANDS
from respkv.keyspace import hyperloglog
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.events import Observer
from respkv.keyspace.values import ReadNeedsLog
from respkv.replies.reply import OK, RespError, Simple
from tests.support.one_shard import OneShard

NOT_HLL = "WRONGTYPE Key is not a valid HyperLogLog string value."
CORRUPTED = "INVALIDOBJ Corrupted HLL object detected"
ABC = "PFADD k a b c"


def ask(shard: OneShard, line: str | list[bytes]) -> Any:
    try:
        return shard(line)
    except ReadNeedsLog:  # caching a new count is a write
        with shard.batch():
            return shard(line)


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "elements": [
        ("PFCOUNT k", 0), ("PFADD k", 1), ("PFADD k", 0), ("PFCOUNT k", 0), (ABC, 1), (ABC, 0), ("PFCOUNT k", 3),
        ("PFCOUNT k", 3), ("PFADD k 1 2 3 a", 1), ("PFCOUNT k", 6), ("PFCOUNT k none k", 6),
        ("TYPE k", Simple(b"string")), ("OBJECT ENCODING k", b"raw"),
    ],
    "merge": [
        (ABC, 1), ("PFADD l c d", 1), ("PFMERGE m k l none", OK), ("PFCOUNT m", 4), ("PFCOUNT k l", 4),
        ("PFMERGE k", OK), ("PFDEBUG TODENSE l", 1), ("PFDEBUG todense l", 0), ("PFMERGE k l", OK), ("PFCOUNT k", 4),
        ("PFDEBUG ENCODING k", Simple(b"dense")), ("PFMERGE new", OK), ("PFCOUNT new", 0),
    ],
    "expiry": [("SET k HYLL", OK), ("DEL k", 1), (ABC, 1), ("EXPIRE k 9", 1), ("PFADD k d", 1), ("PFCOUNT k", 4),
               ("PFMERGE k", OK), ("PFDEBUG TODENSE k", 1), ("PFADD k e", 1), ("TTL k", 9)],
    "errors": [
        ("SET s x", OK), ("SET e HYLL", OK), ("RPUSH l x", 1), ("PFADD s a", NOT_HLL), ("PFCOUNT e", NOT_HLL),
        ("PFMERGE k s", NOT_HLL), ("PFCOUNT none s", NOT_HLL),
        ("PFADD l a", "WRONGTYPE Operation against a key holding the wrong kind of value"), ("EXISTS k", 0),
        ("PFDEBUG ENCODING k", "ERR The specified key does not exist"), (ABC, 1),
        ("PFDEBUG x k", "ERR Unknown PFDEBUG subcommand 'x'"), ("APPEND k hello", 32), ("PFCOUNT k", CORRUPTED),
        ("PFMERGE m k", CORRUPTED), ("PFDEBUG TODENSE k", CORRUPTED), ("EXISTS m", 0),
        ("PFADD d a", 1), ("PFDEBUG TODENSE d", 1), ("PFDEBUG DECODE d", "ERR HLL encoding is not sparse"),
        ("APPEND d x", 12305), ("PFCOUNT d", NOT_HLL),
    ],
}  # fmt: skip


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
def test_replies(shard: OneShard, script: list[tuple[str, Any]]) -> None:
    for line, expected in script:
        reply = ask(shard, line)
        assert (reply.text if isinstance(reply, RespError) else reply) == expected, line


def test_the_bytes_are_those_of_redis_7_0(shard: OneShard) -> None:
    ask(shard, ABC)
    runs = b"\x60\xf3\x80\x50\xb1\x84\x4b\xfb\x80\x42\x5a"
    assert shard("GET k") == b"HYLL\1\0\0\0" + bytes(7) + b"\x80" + runs
    assert ask(shard, "PFDEBUG DECODE k") == b"Z:8436 v:1,1 Z:4274 v:2,1 Z:3068 v:1,1 Z:603"
    ask(shard, "PFCOUNT k")
    assert shard("GET k") == b"HYLL\1\0\0\0\3" + bytes(7) + runs
    registers = ask(shard, "PFDEBUG GETREG k")
    assert {at: register for at, register in enumerate(registers) if register} == {8436: 1, 12711: 2, 15780: 1}


@pytest.mark.parametrize("count", [1, 50, 1500, 40_000])
def test_estimates_are_accurate_and_independent_of_the_encoding(shard: OneShard, count: int) -> None:
    elements = [b"%d" % number for number in range(count)]
    ask(shard, "PFADD dense")
    ask(shard, "PFDEBUG TODENSE dense")
    for start in range(0, count, 700):
        for key in (b"k", b"dense"):
            shard([b"PFADD", key, *elements[start : start + 700]])
    estimate = ask(shard, "PFCOUNT k")
    assert abs(estimate - count) <= count // 20
    assert ask(shard, "PFCOUNT dense") == ask(shard, "PFCOUNT k dense") == estimate
    assert ask(shard, "PFDEBUG GETREG k") == ask(shard, "PFDEBUG GETREG dense")


def test_the_encoding_is_sparse_up_to_a_limit(shard: OneShard) -> None:
    shard.db.encodings = Encodings(hyperloglog_bytes=27)
    for elements, form in (("a b c", b"sparse"), ("d", b"dense")):
        ask(shard, f"PFADD k {elements}")
        assert ask(shard, "PFDEBUG ENCODING k") == Simple(form)
    assert ask(shard, "PFCOUNT k") == 4


def test_elements_hash_alike_together_and_alone() -> None:
    rng = random.Random(1)
    sizes = rng.choices([0, 1, 7, 8, 9, 16, 36, 39, 128, 1024], k=300) + list(range(40))
    elements = [rng.choice([rng.randbytes(size), b"\xff" * size, bytes(size)]) for size in sizes]
    assert list(hyperloglog.hash_elements(elements)) == [next(hyperloglog.hash_elements([each])) for each in elements]


@pytest.mark.slow
def test_corrupt_values_are_rejected_or_counted(shard: OneShard) -> None:
    rng = random.Random(1)
    for count in [3] * 100 + [300] * 50 + [3000] * 20:
        places = hyperloglog.hash_elements([rng.randbytes(8) for _ in range(count)])
        value = bytearray(hyperloglog.updated(hyperloglog.EMPTY, places, 3000).data)
        for _ in range(rng.randint(1, 5)):
            value[rng.randrange(len(value))] = rng.randrange(256)
        shard([b"SET", b"k", bytes(value)])
        for line in ("PFCOUNT k", "PFCOUNT k k", "PFADD k a b c", "PFMERGE k", "PFDEBUG GETREG k"):
            ask(shard, line)
    shard([b"SET", b"k", hyperloglog.EMPTY + b"\x7f\xff" * 100_000])
    assert isinstance(ask(shard, "PFCOUNT k k"), RespError)


def outcome(value: bytes, updates: list[tuple[int, int]]) -> bytes | None:
    try:
        return bytes(hyperloglog.updated(value, updates, 1000).data)
    except hyperloglog.Corrupted:
        return None


@pytest.mark.parametrize("registers", [range(16384), range(300), range(16000, 16384), range(0, 16384, 70)], ids=str)
def test_a_single_update_gives_the_same_bytes_as_decoding_all_runs(registers: range) -> None:
    rng, value = random.Random(1), hyperloglog.EMPTY
    for _ in range(600):
        update = rng.choice(registers), rng.randint(1, 3)
        corrupt = value[: rng.randint(hyperloglog.HEADER_BYTES, len(value))] + rng.randbytes(rng.choice((0, 1, 300)))
        for each in (corrupt, value):
            result = outcome(each, [update])
            assert result == outcome(each, [update, update])
        if result and not hyperloglog.is_dense(result):
            value = result


def test_adding_one_element_decodes_few_runs(shard: OneShard) -> None:
    shard([b"PFADD", b"k", *(b"%d" % number for number in range(1000))])
    with patch.object(hyperloglog, "_split_runs", wraps=hyperloglog._split_runs) as split:
        assert shard("PFADD k new") == 1
    assert len(split.call_args.args[0]) < 40


def test_keyspace_events(shard: OneShard) -> None:
    observer = shard.db.observer = Observer()
    observer.event_mask = -1
    for line, names in {
        ABC: "new pfadd", "PFADD k a": "", "PFADD k d": "pfadd", "PFCOUNT k": "", "PFMERGE m k": "new pfadd",
        "PFMERGE m": "pfadd", "PFDEBUG TODENSE m": "",
    }.items():  # fmt: skip
        ask(shard, line)
        events, _, _ = observer.take()
        assert [name.decode() for _, name, _ in events] == names.split(), line


def test_the_self_test_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    self_test = COMMANDS[b"PFSELFTEST"].fn
    assert self_test is not None
    assert self_test(None) == OK
    monkeypatch.setattr(hyperloglog, "estimate", lambda registers: registers[0])
    with pytest.raises(RespError, match="TESTFAILED"):
        self_test(None)
