"""The conditional string commands: SET with IFEQ and its variants, DELEX, DELIFEQ, DIGEST, MSETEX and INCREX."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.commands.access import keys_and_access
from respkv.commands.core.table import resolve
from respkv.keyspace.events import GENERIC, STRING, Observer
from respkv.replies.reply import OK, Decimal
from tests.support.error_texts import SYNTAX
from tests.support.one_shard import NOW_MS, OneShard

HELLO = "9555e8555c62dcfd"  # the digest of b"hello"
BAD_DIGEST = "ERR must be exactly 16 hexadecimal characters"
INT_MAX = 2**63 - 1


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "set if equal": [
        ("SET a 2 IFEQ 1", None), ("SET a 2 IFEQ 1 GET", None), ("EXISTS a", 0), ("SET a 1", OK),
        ("SET a 2 IFEQ 1", OK), ("SET a 3 IFEQ 1 GET", b"2"), ("SET a 3 GET IFEQ 2 EX 100", b"2"), ("TTL a", 100),
    ],
    "set if not equal": [
        ("SET a 1 IFNE 1", OK), ("SET a 2 IFNE 1", None), ("SET a 2 IFNE 3", OK), ("SET b 1 IFNE 1 GET", None),
        ("GET b", b"1"),
    ],
    "set by digest": [
        ("SET a hello", OK), (f"SET a 1 IFDEQ {HELLO.upper()}", OK), (f"SET a hello IFDNE {HELLO}", OK),
        (f"SET a 1 IFDNE {HELLO}", None), ("SET a 1 IFDEQ 12", BAD_DIGEST), ("SET none 1 IFDEQ 12", None),
        ("SET none 1 IFDNE 12", OK),
    ],
    "one condition at a time": [
        ("SET a 1 NX IFEQ 1", SYNTAX), ("SET a 1 IFEQ 1 XX", SYNTAX), ("SET a 1 IFEQ 1 IFNE 1", SYNTAX),
        ("SET a 1 IFEQ", SYNTAX), ("GETEX a IFEQ 1", SYNTAX),
    ],
    "digest": [
        ("DIGEST a", None), ("SET a hello", OK), ("DIGEST a", HELLO.encode()), ("SETRANGE e 0 x", 1),
        ("DIGEST e", b"eaf06c6480b2cd11"),
    ],
    "conditional delete": [
        ("DELEX a", 0), ("SET a 1", OK), ("DELEX a IFEQ 2", 0), ("DELEX a IFNE 1", 0), ("DELEX a IFNE 2", 1),
        ("DELEX a IFNE 2", 0), ("SET a hello", OK), (f"DELEX a IFDNE {HELLO}", 0), (f"DELEX a IFDEQ {HELLO}", 1),
        ("DELEX a IFEQ", "ERR wrong number of arguments for 'delex' command"), ("SET a 1", OK),
        ("DELEX a IF 1", "ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"), ("DELEX a IFDEQ 1", BAD_DIGEST),
        ("DELIFEQ a 2", 0), ("DELIFEQ a 1", 1), ("DELIFEQ a 1", 0),
    ],
    "msetex": [
        ("MSETEX 2 a 1 b 2 EX 100", 1), ("TTL b", 100), ("MSETEX 2 b 3 c 3 NX", 0), ("MSETEX 2 b 3 c 3 XX", 0),
        ("MSETEX 2 a 3 b 3 XX KEEPTTL", 1), ("TTL a", 100), ("GET b", b"3"), ("MSETEX 1 a 4", 1), ("TTL a", -1),
        ("MSETEX 2 a 1 b 1 PXAT 1", 1), ("EXISTS a b", 0), ("MSETEX 2 a 1 a 2", 1), ("GET a", b"2"),
        ("MSETEX 0 a 1", "ERR invalid numkeys value"), ("MSETEX 2147483648 a 1", "ERR invalid numkeys value"),
        ("MSETEX 2 a 1 b", "ERR wrong number of key-value pairs"), ("MSETEX 1 a 1 b 2", SYNTAX),
        ("MSETEX 1 a 1 NX XX", SYNTAX), ("MSETEX 1 a 1 GET", SYNTAX), ("MSETEX 1 a 1 EX 1 KEEPTTL", SYNTAX),
        ("MSETEX 1 a 1 EX 0", "ERR invalid expire time in 'msetex' command"),
    ],
    "a counter with bounds": [
        ("INCREX a", [1, 1]), ("INCREX a BYINT 9", [10, 9]), ("INCREX a BYINT 5 UBOUND 12", [10, 0]),
        ("INCREX a BYINT 5 UBOUND 12 SATURATE", [12, 2]), ("INCREX a BYINT -50 LBOUND 0 SATURATE", [0, -12]),
        ("INCREX none UBOUND 0", [0, 0]), ("EXISTS none", 0), ("INCREX a LBOUND 100", [0, 0]),
        (f"SET big {INT_MAX}", OK), ("INCREX big", [INT_MAX, 0]), ("INCREX big SATURATE", [INT_MAX, 0]),
        ("INCREX a LBOUND 2 UBOUND 1", "ERR LBOUND can't be greater than UBOUND"),
        ("INCREX a BYINT x", "ERR Increment is not an integer or out of range"),
        ("INCREX a LBOUND 1.5", "ERR LBOUND is not an integer or out of range"),
        ("INCREX a BYINT 1 BYFLOAT 1", SYNTAX), ("INCREX a SATURATE SATURATE", SYNTAX), ("INCREX a LBOUND", SYNTAX),
        ("SET s x", OK), ("INCREX s", "ERR value is not an integer or out of range"),
    ],
    "a float counter": [
        ("INCREX a BYFLOAT 1.25 UBOUND 2", [Decimal(b"1.25"), Decimal(b"1.25")]),
        ("INCREX a BYFLOAT 1.25 UBOUND 2", [Decimal(b"1.25"), Decimal(b"0")]),
        ("INCREX a BYFLOAT 1.25 UBOUND 2 SATURATE", [Decimal(b"2"), Decimal(b"0.75")]), ("GET a", b"2"),
        ("INCREX a BYFLOAT 1 UBOUND inf", [Decimal(b"3"), Decimal(b"1")]),
        ("INCREX a BYFLOAT inf", "ERR BYFLOAT increment cannot be Infinity"),
        ("INCREX a BYFLOAT 1 LBOUND x", "ERR LBOUND is not a valid float"),
        ("SET s x", OK), ("INCREX s BYFLOAT 1", "ERR value is not a valid float"),
        ("SET s -inf", OK), ("INCREX s BYFLOAT 1 SATURATE", "ERR value cannot be Infinity"), ("GET s", b"-inf"),
    ],
    "a counter that expires": [
        ("INCREX a EX 100", [1, 1]), ("INCREX a", [2, 1]), ("TTL a", 100), ("INCREX a EX 200 ENX", [3, 1]),
        ("TTL a", 100), ("INCREX a UBOUND 0 EX 50", [3, 0]), ("TTL a", 100), ("INCREX a PERSIST", [4, 1]),
        ("TTL a", -1), ("INCREX a EX 200 ENX", [5, 1]), ("TTL a", 200), ("INCREX a PXAT 1", [6, 1]), ("EXISTS a", 0),
        ("INCREX a ENX", "ERR ENX flag requires an expiration"), ("INCREX a PERSIST ENX", SYNTAX),
        ("INCREX a EX 1 PX 1", SYNTAX), ("INCREX a EX 0", "ERR invalid expire time in 'increx' command"),
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", SCRIPTS)
def test_replies(shard: OneShard, name: str) -> None:
    shard.check(SCRIPTS[name])


def test_other_types_are_rejected(shard: OneShard) -> None:
    shard.put_other_type(b"l")
    for line in ("SET l 1 IFEQ 1", "SET l 1 IFDNE 1", "DIGEST l", "DELIFEQ l 1", "INCREX l"):
        assert shard(line).text.startswith("WRONGTYPE"), line
    assert shard("DELEX l IFEQ 1").text == "ERR Key should be of string type if conditions are specified"
    assert shard("DELEX l") == 1


def test_events_are_emitted_only_for_changes(shard: OneShard) -> None:
    shard.db.observer = observer = Observer()
    observer.event_mask = GENERIC | STRING
    for line in (
        "MSETEX 2 a 1 b 1 EX 9", "INCREX a PERSIST", "INCREX a UBOUND 0", "INCREX a PXAT 1", "DELEX b IFEQ 2",
        "DELEX b IFEQ 1",
    ):  # fmt: skip
        shard(line)
    assert [(event, key) for _, event, key in observer.events] == [
        (b"set", b"a"), (b"expire", b"a"), (b"set", b"b"), (b"expire", b"b"), (b"incrby", b"a"), (b"persist", b"a"),
        (b"del", b"a"), (b"del", b"b"),
    ]  # fmt: skip


def test_an_expired_key_has_no_value_to_compare(shard: OneShard) -> None:
    shard("SET a 1 PX 5")
    shard.db.now_ms = NOW_MS + 6
    assert shard("SET a 2 IFEQ 1") is None
    assert shard("DELEX a IFEQ 1") == 0
    assert shard("INCREX a") == [1, 1]
    assert shard("TTL a") == -1


@pytest.mark.parametrize(
    ("line", "flags"),
    [
        ("SET a 1 IFEQ 1", ("RW", "update")), ("DELEX a", ("RM", "delete")), ("DELEX a IFEQ 1", ("RW", "delete")),
    ],
)  # fmt: skip
def test_key_access_flags_depend_on_the_condition(line: str, flags: tuple[str, ...]) -> None:
    args = line.encode().split()
    assert keys_and_access(resolve(args), args) == [(1, flags)]


def test_the_keys_of_msetex_are_every_second_argument() -> None:
    args = b"MSETEX 2 a 1 b 2 NX".split()
    assert [at for at, _ in keys_and_access(resolve(args), args)] == [2, 4]
    assert keys_and_access(resolve(args), b"MSETEX 4 a 1 b 2 NX".split()) == ()
