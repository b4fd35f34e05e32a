"""The limit on what one entry may write, which keeps it smaller than a data file even if small commands write a lot."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import respkv.server.commands  # noqa: F401 - registers PUBLISH
from respkv.constants.tunables import Tunables
from respkv.replies import errors
from respkv.replies.reply import OK, RespError
from respkv.shard.protocol.runs import LargePut, Ops
from respkv.shard.state.script_calls import NoServer
from tests.support.one_leader import Leader, leading, puts

LIMIT_BYTES = 20_000
REFUSED = errors.batch_too_large(LIMIT_BYTES)
BIT = 8_000 * 8 - 1  # the last bit of 8,000 bytes


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    """A leader whose entries may write `LIMIT_BYTES`."""
    with leading(tmp_path / "leader", tunables=Tunables(entry_written_bytes_max=LIMIT_BYTES)) as leader:
        yield leader


def strings(leader: Leader, *keys: str) -> list[int]:
    return leader(*[f"STRLEN {key}" for key in keys])


def test_a_full_entry_refuses_further_writes_without_side_effects(leader: Leader) -> None:
    leader("SET other 1 PX 100000")
    assert leader(*[f"SETBIT k{n} {BIT} 1" for n in range(5)], "GET other", "INCR other", "DEL other") == [
        0, 0, 0, REFUSED, REFUSED, b"1", REFUSED, REFUSED
    ]  # fmt: skip
    assert strings(leader, "k0", "k1", "k2", "k3", "k4", "other") == [8000, 8000, 8000, 0, 0, 1]
    assert leader("SETBIT k3 1 1", "INCR other") == [0, 2]  # a separate entry


def test_a_command_writes_all_of_its_keys_or_none(leader: Leader) -> None:
    value = "x" * 9000
    assert leader(f"MSET a {value} b {value} c {value}", "MSET d 1 e 2", "EXISTS a b c d e") == [OK, REFUSED, 3]


def test_in_a_transaction_only_the_command_fails(leader: Leader) -> None:
    reply = leader.exec([], *[f"SETRANGE k{n} 9000 x" for n in range(4)], "STRLEN k0")
    assert reply == [9001, 9001, 9001, REFUSED, 9001]
    assert leader("EXISTS k0 k1 k2 k3") == [3]


@pytest.mark.parametrize(
    "again",
    ["SETBIT k {bit} 1", "COPY a k REPLACE", "PEXPIRE a 100000", "APPEND k x", "RENAME k l|RENAME l k",
     "SETRANGE k 8000 x|DEL k", "SETRANGE k 8000 x|SET k short", "SETRANGE k 8000 x|FLUSHALL"],
)  # fmt: skip
def test_a_value_overwritten_in_the_same_entry_does_not_count(leader: Leader, again: str) -> None:
    leader(f"SETBIT a {BIT} 1", f"SETBIT k {BIT} 1")
    replies = leader(*again.format(bit=BIT).split("|") * 50)
    assert not [reply for reply in replies if type(reply) is RespError]


@pytest.mark.parametrize("long", [False, True])
def test_a_value_overwritten_by_a_plain_set_does_not_count(leader: Leader, long: bool) -> None:
    grow: Any = Ops([[b"SETBIT", b"k", b"%d" % BIT, b"1"]])
    if long:
        replies = leader.apply(*[grow, LargePut(0, b"k", 5)] * 50, body=(b"short",) * 50)
    else:
        replies = leader.apply(*[grow, puts(b"k", b"short")] * 50)
    assert replies == [0] * 50
    assert leader("GET k") == [b"short"]


def test_pre_encoded_records_neither_count_nor_free_space(leader: Leader) -> None:
    grow = [Ops([[b"SETBIT", b"k%d" % n, b"%d" % BIT, b"1"]]) for n in range(3)]
    same = puts(b"same", b"x")
    for _ in range(3):
        same.slots += same.slots
        same.keys += same.keys
        same.sizes += same.sizes
        same.records += same.records
    big, body = LargePut(0, b"big", 50_000), (bytes(50_000),)
    bit = Ops([[b"SETBIT", b"same", b"%d" % BIT, b"1"]])
    replies = leader.apply(big, bit, same, *grow, grow[0], puts(b"behind", b"1"), body=body)
    assert replies == [0, 0, 0, 0, REFUSED]
    assert strings(leader, "big", "behind", "same") == [50_000, 1, 1]


def test_patched_strings_count_by_their_size_in_memory(leader: Leader) -> None:
    keys = [f"k{n}" for n in range(6)]
    leader(*[f"SETRANGE {key} 2000 x" for key in keys])
    assert leader(*[f"SETBIT {key} {BIT} 1" for key in keys]) == [0] * 6
    whole = [line for key in keys for line in (f"SETRANGE {key} 0 x", f"BITCOUNT {key}")]
    assert leader(*whole)[::2] == [8000] * 3 + [REFUSED] * 3


ITEM = "x" * 3000


def script(body: str) -> Ops:
    """A script that repeats `body` 50 times with a string `s` of 3,000 bytes."""
    loop = f"local s = string.rep('x', 3000) for i = 1, 50 do {body} end return 0"
    return Ops([[b"EVAL", loop.encode(), b"0"]])


@pytest.mark.parametrize(
    "body",
    [
        "redis.call('rpush', 'k', s)",
        "redis.call('hset', 'k', 'f', s)",
        "redis.call('sadd', 'k', s .. i)",
        "redis.call('zadd', 'k', 1, s .. i)",
        "redis.call('xadd', 'k', '*', 'f', s)",
        "redis.call('rpush', 'k', s) redis.call('rename', 'k', i)",
        "redis.call('publish', 'channel', s)",
        "redis.call('set', s .. i, '')",
        "for j = 1, 5 do redis.call('set', i * 5 + j, '') end",
        "for j = 1, 10 do redis.call('sadd', 'k', i * 10 + j) end",
    ],
)
def test_the_items_and_messages_of_a_script_count(leader: Leader, body: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NoServer, "publish", lambda *_, **__: 0)
    assert "may write at most" in leader.apply(script(body))[0].text


@pytest.mark.parametrize(
    "line",
    ["COPY set {}", "COPY hash {}", "COPY stream {}", "SUNIONSTORE {} set", "ZUNIONSTORE {} 1 set",
     "SORT set ALPHA STORE {}"],
)  # fmt: skip
def test_copies_of_a_collection_count(leader: Leader, line: str) -> None:
    leader(f"SADD set {ITEM}", f"HSET hash f {ITEM}", f"XADD stream 1 f {ITEM}")
    reply = leader.exec([], *[line.format(number) for number in range(10)])
    assert (reply[:5], reply[-2:]) == ([1] * 5, [REFUSED] * 2)


@pytest.mark.parametrize(
    "body", ["redis.call('rpush', 'k', s) redis.call('del', 'k')", "redis.call('sunionstore', 'k', 'set')"]
)
def test_a_collection_replaced_in_the_same_entry_does_not_count(leader: Leader, body: str) -> None:
    leader(f"SADD set {ITEM}")
    assert leader.apply(script(body)) == [0]


def test_a_collection_that_does_not_fit_into_an_entry_is_not_copied(leader: Leader) -> None:
    for _ in range(10):
        leader(f"RPUSH list {ITEM}")
    assert leader("COPY list copy", "EXISTS copy") == [REFUSED, 0]


@pytest.mark.parametrize("line", ["SETBIT {} {} 1", "SETRANGE {} {} x", "BITFIELD {} SET u8 0 1 SET u8 {} 1"])
def test_one_command_does_not_build_a_string_far_above_the_limit(leader: Leader, line: str) -> None:
    unit = 1 if "RANGE" in line else 8
    assert leader(line.format("new", 2 * LIMIT_BYTES * unit), "EXISTS new") == [REFUSED, 0]
    leader.apply(puts(b"stored", bytes(3 * LIMIT_BYTES)))
    assert leader(line.format("stored", 2 * LIMIT_BYTES * unit)) != [REFUSED]


def test_a_string_far_above_the_limit_is_not_written_again(leader: Leader) -> None:
    leader.apply(puts(b"k", bytes(2 * LIMIT_BYTES)))
    assert leader("COPY k new", "RENAME k new", "EXISTS new", "EXISTS k") == [REFUSED, REFUSED, 0, 1]


def test_json_mset_of_many_matches_does_not_go_far_above_the_limit(leader: Leader) -> None:
    leader(*[f"JSON.SET {key} $ [0,0,0,0]" for key in "abc"])
    triples = " ".join(f'{key} $[*] "{ITEM}"' for key in "abc")
    assert leader(f"JSON.MSET {triples}", "JSON.GET a") == [REFUSED, b"[0,0,0,0]"]
