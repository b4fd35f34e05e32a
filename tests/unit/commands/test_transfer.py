"""RENAME, COPY, RESTORE, OBJECT and MEMORY USAGE: replies, the metadata that moves with a key, and error order."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.commands.core.table import COMMANDS, spec_keys
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.rdb import dump
from respkv.keyspace.values import LIST, STRING
from respkv.replies.reply import OK, RespError, Simple
from respkv.storage.record import encode_puts
from tests.support.error_texts import NOT_INTEGER, SYNTAX, WRONG_TYPE
from tests.support.one_shard import NOW_MS, OneShard

SAME = "ERR source and destination objects are the same"
BUSY = "BUSYKEY Target key name already exists."
CHECKSUM = "ERR DUMP payload version or checksum are wrong"
BAD_TTL = "ERR Invalid TTL value, must be >= 0"
NOT_LFU = (
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching "
    "between policies at runtime LRU and LFU data will take some time to adjust."
)
PAYLOAD = dump(STRING, b"value")


def restore(key: str, ttl: str, *options: str, payload: bytes = PAYLOAD) -> list[bytes]:
    return [b"RESTORE", key.encode(), ttl.encode(), payload, *(option.encode() for option in options)]


SCRIPTS: dict[str, list[tuple[Any, Any]]] = {
    "rename moves value and expiry and overwrites the target": [
        ("SET a 1 EX 100", OK), ("SET b 2 EX 5", OK), ("RENAME a b", OK), ("GET b", b"1"), ("TTL b", 100),
        ("EXISTS a", 0), ("SET c 3", OK), ("RENAME c b", OK), ("TTL b", -1), ("RENAME b b", OK), ("GET b", b"3"),
        ("RENAME none b", "ERR no such key"), ("RENAME none none", "ERR no such key"),
        ("RENAME other b", OK), ("GET b", WRONG_TYPE), ("EXISTS other", 0),
    ],
    "renamenx": [
        ("MSET a 1 b 2", OK), ("RENAMENX a b", 0), ("RENAMENX a a", 0), ("RENAMENX a c", 1), ("GET c", b"1"),
        ("RENAMENX none d", "ERR no such key"), ("RENAMENX none none", "ERR no such key"),
    ],
    "copy": [
        ("SET a 1 EX 100", OK), ("COPY a b", 1), ("TTL b", 100), ("SET a 2", OK), ("COPY a b", 0), ("GET b", b"1"),
        ("COPY a b REPLACE", 1), ("GET b", b"2"), ("TTL b", -1), ("COPY a c db 0", 1), ("COPY none d", 0),
        ("COPY a a", SAME), ("COPY none none REPLACE", SAME), ("COPY a d DB 16", "ERR DB index is out of range"),
        ("COPY a d DB x", NOT_INTEGER), ("COPY a d DB", SYNTAX), ("COPY a d nonsense", SYNTAX),
        ("COPY a d DB 2147483648",
         "ERR value is out of range, value must between -2147483648 and 2147483647"),
        ("COPY other d", 1), ("GET d", WRONG_TYPE),
    ],
    "restore sets value and expiry": [
        (restore("k", "0"), OK), ("GET k", b"value"), ("TTL k", -1), (restore("k", "5000", "REPLACE"), OK),
        ("PTTL k", 5000), (restore("k", str(NOW_MS + 7), "absttl", "replace"), OK), ("PTTL k", 7),
        (restore("other", "0", "REPLACE"), OK), ("GET other", b"value"),
    ],
    "restore with an expiry in the past only removes": [
        ("SET k 1", OK), (restore("k", "1", "ABSTTL", "REPLACE"), OK), ("EXISTS k", 0),
        (restore("new", "1", "ABSTTL"), OK), ("EXISTS new", 0), (restore("new", str(2**63 - 1)), OK), ("EXISTS new", 0),
    ],
    "restore reports errors in the order of redis": [
        ("SET k 1", OK), (restore("k", "-1", payload=b""), BUSY), (restore("k", "x", "nonsense"), SYNTAX),
        (restore("k", "-1", "REPLACE", payload=b""), BAD_TTL), (restore("k", "x", "REPLACE"), NOT_INTEGER),
        (restore("k", "0", "REPLACE", payload=b"x" * 20), CHECKSUM), (restore("k", "0", payload=b"x"), BUSY),
        (restore("n", "0", "IDLETIME", "-1"), "ERR Invalid IDLETIME value, must be >= 0"),
        (restore("n", "0", "FREQ", "256"), "ERR Invalid FREQ value, must be >= 0 and <= 255"),
        (restore("n", "0", "FREQ", "1", "IDLETIME", "1"), SYNTAX), (restore("n", "0", "IDLETIME"), SYNTAX),
        (restore("n", "0", "IDLETIME", "x"), NOT_INTEGER), (restore("n", "0", "FREQ", "255"), OK),
        (restore("n", "0", "REPLACE", payload=PAYLOAD[:-1]), CHECKSUM), ("GET k", b"1"),
    ],
    "dump": [("DUMP none", None), ("SET k value", OK), ("DUMP k", PAYLOAD), ("DUMP other", dump(LIST, [b"x"]))],
    "object": [
        ("SET k 12", OK), ("OBJECT ENCODING k", b"int"), ("OBJECT encoding none", None),
        ("OBJECT REFCOUNT k", 2147483647), ("SET k 10000", OK), ("OBJECT REFCOUNT k", 1),
        ("OBJECT REFCOUNT none", None), ("OBJECT FREQ none", None), ("OBJECT IDLETIME none", None),
        ("OBJECT FREQ k", NOT_LFU),
        ("OBJECT", "ERR wrong number of arguments for 'object' command"),
        ("OBJECT ENCODING", "ERR wrong number of arguments for 'object|encoding' command"),
        ("OBJECT nonsense k", "ERR unknown subcommand 'nonsense'. Try OBJECT HELP."),
    ],
    "memory usage": [
        ("MEMORY USAGE none", None), ("MEMORY USAGE none SAMPLES x", NOT_INTEGER), ("MEMORY USAGE k SAMPLES", SYNTAX),
        ("MEMORY USAGE k SAMPLES -1", SYNTAX), ("MEMORY USAGE k nonsense 1", SYNTAX),
    ],
    "sort of a missing key": [
        ("SORT none", []), ("SORT_RO none LIMIT 0 1 ASC ALPHA BY w_* GET #", []), ("SET t x", OK),
        ("SORT t", WRONG_TYPE),
        ("SORT none STORE t", 0), ("EXISTS t", 0), ("SORT none LIMIT 0 x", NOT_INTEGER), ("SORT none LIMIT 0", SYNTAX),
        ("SORT none STORE", SYNTAX), ("SORT_RO none STORE t", SYNTAX), ("SORT none nonsense", SYNTAX),
    ],
}  # fmt: skip


@pytest.mark.parametrize("title", SCRIPTS)
def test_rename_copy_and_restore(shard: OneShard, title: str) -> None:
    shard.put_other_type(b"other")
    shard.check(SCRIPTS[title])


def test_renamed_and_copied_keys_keep_their_expiry(shard: OneShard) -> None:
    shard("MSET a 1 b 2")
    shard("PEXPIRE a 100")
    shard("COPY a copy")
    shard("RENAME a name")
    assert shard("DBSIZE") == 3
    shard.db.now_ms += 100
    assert shard("DBSIZE") == 1
    assert shard("EXISTS copy name") == 0
    assert sorted(shard.db.wait_for_engine().deadlines.due(shard.db.now_ms, 10)) == [b"copy", b"name"]


def test_dump_and_restore_preserve_field_expiries(shard: OneShard) -> None:
    shard.db.ahead_ms = 500  # the clock of the shard is ahead of Unix time
    shard("HSET k a 1 b 2 c 3")
    shard("HPEXPIRE k 1000 FIELDS 1 a")
    shard("HPEXPIRE k 3000 FIELDS 1 c")
    payload = shard("DUMP k")
    shard.db.now_ms += 400
    assert shard([b"RESTORE", b"new", b"0", payload]) == OK
    assert shard("HPTTL new FIELDS 3 a b c") == [600, -1, 2600]
    shard.db.now_ms += 1000
    assert shard([b"RESTORE", b"late", b"0", payload]) == OK
    with shard.batch():
        assert shard.db.collection(HashValue, b"late").content() == {b"b": b"2", b"c": b"3"}.items()  # type: ignore[union-attr]


MAKE = {
    "string": lambda shard, count: shard([b"SET", b"k", b"x" * count]),
    "list": lambda shard, count: shard([b"RPUSH", b"k", *[b"%d" % n for n in range(count)]]),
    "set": lambda shard, count: shard([b"SADD", b"k", *[b"%d" % n for n in range(count)]]),
    "hash": lambda shard, count: shard([b"HSET", b"k", *[b"%d" % (n // 2) for n in range(2 * count)]]),
    "zset": lambda shard, count: shard([b"ZADD", b"k", *[b"%d" % (n // 2) for n in range(2 * count)]]),
    "stream": lambda shard, count: [shard(b"XADD k %d f v" % (n + 1)) for n in range(count)],
}


@pytest.mark.parametrize("count", [1, 2000])
@pytest.mark.parametrize("kind", MAKE)
def test_generic_commands_treat_every_type_alike(shard: OneShard, kind: str, count: int) -> None:
    """The result is the same whether the value has one record or many."""
    MAKE[kind](shard, count)
    before = shard("DUMP k")
    for name, command in (
        ("copied", "COPY k copied"), ("renamed", "RENAME copied renamed"), ("twice", "RENAMENX renamed twice"),
    ):  # fmt: skip
        assert shard(command) in (1, OK)
        assert [shard(f"{word} {name}") for word in ("TYPE", "EXISTS", "TOUCH")] == [Simple(kind.encode()), 1, 1]
        assert shard(f"DUMP {name}") == before
    assert shard([b"RESTORE", b"back", b"0", before]) == OK
    assert shard("DUMP back") == before
    assert sorted(shard(f"SCAN 0 COUNT 100 TYPE {kind}")[1]) == [b"back", b"k", b"twice"]
    assert [shard(line) for line in ("EXPIRE k 100", "TTL k", "PERSIST k", "TTL k", "PERSIST k")] == [1, 100, 1, -1, 0]
    assert shard("DUMP k") == before
    for samples in (0, 1, 5):
        assert count < shard(f"MEMORY USAGE k SAMPLES {samples}") < 1000 + 100 * count
    assert shard("OBJECT REFCOUNT k") == 1
    assert shard("OBJECT IDLETIME k") == 0
    shard("PEXPIRE k 10")
    shard.db.now_ms += 10
    assert [shard("EXISTS k"), shard("DEL twice back"), shard("DBSIZE")] == [0, 2, 0]


def test_an_expired_key_is_neither_a_source_nor_a_conflict(shard: OneShard) -> None:
    shard("SET a 1 PX 5")
    shard("SET b 2")
    shard.db.now_ms += 5
    assert shard("RENAME a c") == RespError("ERR no such key")
    assert shard("COPY a c") == 0
    assert shard("RENAMENX b a") == 1
    assert shard("TTL a") == -1


def test_encodings(shard: OneShard) -> None:
    for value, encoding in ((b"9" * 18, b"int"), (b"9" * 20, b"embstr"), (b"x" * 44, b"embstr"), (b"x" * 45, b"raw")):
        shard([b"SET", b"k", value])
        assert shard("OBJECT ENCODING k") == encoding


@pytest.mark.parametrize("change", ["APPEND k 2", "SETRANGE k 0 2", "SETBIT k 7 0", "BITFIELD k SET u8 0 51",
                                    "BITOP OR k k"])  # fmt: skip
def test_a_string_changed_in_place_is_raw_until_it_is_set_again(shard: OneShard, change: str) -> None:
    for overwrite in ("SET k 1", "INCRBY k 1", "GETSET k 1", "DEL k"):
        shard("SET k 1")
        shard(change)
        assert (shard("OBJECT ENCODING k"), shard("OBJECT REFCOUNT k")) == (b"raw", 1)
        shard("EXPIRE k 100")
        assert shard("OBJECT ENCODING k") == b"raw"
        shard(overwrite)
        assert shard("OBJECT ENCODING k") != b"raw"
        shard("SET k 1")


def test_a_string_changed_in_place_is_raw_within_its_batch_but_not_when_a_plain_set_follows(shard: OneShard) -> None:
    with shard.batch():
        for key in (b"a", b"b"):
            shard.db.set_string(key, b"1", raw=True)
            assert shard([b"OBJECT", b"ENCODING", key]) == b"raw"
        shard.db.put_encoded([b"b"], *encode_puts([b"b"], [b"1"]))
        assert shard("OBJECT ENCODING b") == b"int"
    assert (shard("OBJECT ENCODING a"), shard("OBJECT ENCODING b")) == (b"raw", b"int")


LONG = b"x" * 65


@pytest.mark.parametrize(
    ("kind", "items", "encoding"),
    [
        (ListValue, [b"1"], b"quicklist"), (ListValue, [b"%d" % n for n in range(2000)], b"quicklist"),
        (SetValue, [b"%d" % n for n in range(512)], b"intset"),
        (SetValue, [b"%d" % n for n in range(513)], b"hashtable"),
        (SetValue, [b"-9223372036854775808"], b"intset"), (SetValue, [b"9223372036854775808"], b"hashtable"),
        (SetValue, [b"1", b"01"], b"hashtable"), (HashValue, {b"f": LONG[1:]}, b"listpack"),
        (HashValue, {b"f": LONG}, b"hashtable"), (HashValue, {LONG: b""}, b"hashtable"),
        (HashValue, {b"%d" % n: LONG[1:] for n in range(512)}, b"listpack"),
        (HashValue, {b"%d" % n: b"" for n in range(513)}, b"hashtable"),
        (SortedSetValue, {b"%d" % n: 0.0 for n in range(128)}, b"listpack"),
        (SortedSetValue, {b"%d" % n: 0.0 for n in range(129)}, b"skiplist"), (SortedSetValue, {LONG: 1.0}, b"skiplist"),
    ],
)  # fmt: skip
def test_encodings_of_collections(shard: OneShard, kind: type[Collection], items: Any, encoding: bytes) -> None:
    with shard.batch():
        shard.db.set_collection(kind, b"k", items)
    assert (shard("OBJECT ENCODING k"), shard("OBJECT REFCOUNT k")) == (encoding, 1)


def test_the_limits_of_encodings_can_be_set(shard: OneShard) -> None:
    with shard.batch():
        shard.db.set_collection(SetValue, b"k", [b"1", b"2"])
    shard.db.encodings = Encodings(set_items=1)
    assert shard("OBJECT ENCODING k") == b"hashtable"


@pytest.mark.parametrize("count", [2, 2000])
def test_a_large_encoding_is_kept_after_the_collection_shrinks(shard: OneShard, count: int) -> None:
    shard.db.encodings = Encodings(set_items=2000)
    with shard.batch():
        shard.db.set_collection(SetValue, b"k", [b"%d" % n for n in range(count)])
    assert shard("OBJECT ENCODING k") == b"intset"
    for change in ("add", "pop"):
        with shard.batch():
            getattr(shard.db.changing(SetValue, b"k"), change)(b"word")
        assert shard("OBJECT ENCODING k") == b"hashtable"
    shard("RENAME k renamed")
    assert shard("OBJECT ENCODING renamed") == b"hashtable"


def test_memory_usage_grows_with_the_size_of_a_key(shard: OneShard) -> None:
    shard([b"SET", b"small", b"x"])
    shard([b"SET", b"large", b"x" * 10_000])
    small, large = shard("MEMORY USAGE small"), shard("MEMORY USAGE large SAMPLES 0")
    assert large - small == 9999
    shard("EXPIRE small 100")
    assert shard("MEMORY USAGE small") > small > len("small") + 1


def test_memory_usage_of_collections_is_close_to_their_actual_size(shard: OneShard) -> None:
    """The full count includes the directories and all keydir entries, and a sampled estimate is close to it."""
    words = [b"%d" % number + b"x" * (number % 50) for number in range(20_000)]
    for kind in (HashValue, ListValue, SetValue, SortedSetValue):
        with shard.batch():
            for key, names in ((b"small", words[:1]), (b"large", words)):
                items = {HashValue: dict.fromkeys(names, b"v"), SortedSetValue: dict.fromkeys(names, 1.0)}
                shard.db.set_collection(kind, key, items.get(kind, names))
            assert 0 < shard("MEMORY USAGE small") < 400
        assert 0 < shard("MEMORY USAGE small") < 400
        exact = shard("MEMORY USAGE large SAMPLES 0")
        assert 1 < exact / sum(map(len, words)) < 4
        for samples in ("", " SAMPLES 1", " SAMPLES 20", " SAMPLES 1000000000000"):
            assert shard("MEMORY USAGE large" + samples) == pytest.approx(exact, rel=0.2)
        with shard.batch():
            assert shard("MEMORY USAGE large SAMPLES 0") == exact


def let_pass(shard: OneShard, seconds: int) -> None:
    """Advances the time as a node's periodic work does."""
    shard.db.record_all_uses(lambda _usage: None)
    assert shard.db.usage is not None
    shard.db.idle.observe()
    for _ in range(seconds):
        shard.db.now_ms += 1000
        shard.db.usage.now_ms = shard.db.now_ms


def test_idle_time_runs_from_the_last_write_or_touch(shard: OneShard) -> None:
    shard("SET k 1")
    shard("SET old 1")
    let_pass(shard, 5)
    shard("SET k 2")
    assert [shard("OBJECT IDLETIME k"), shard("OBJECT IDLETIME old")] == [0, 5]
    let_pass(shard, 20)
    assert [shard("OBJECT IDLETIME k"), shard("OBJECT IDLETIME old")] == [20, 25]
    assert shard("TOUCH old none") == 1
    let_pass(shard, 3)
    assert [shard("OBJECT IDLETIME k"), shard("OBJECT IDLETIME old")] == [23, 3]
    with shard.batch():
        shard.db.set_string(b"k", b"3")
        assert shard("OBJECT IDLETIME k") == 0


def test_restore_sets_the_idle_time(shard: OneShard) -> None:
    assert shard(restore("k", "0", "IDLETIME", "1000")) == OK
    let_pass(shard, 5)
    assert shard("OBJECT IDLETIME k") == 1005
    assert shard("INCRBYFLOAT none 1") == b"1"
    assert shard("SET k 1") == OK
    assert shard("OBJECT IDLETIME k") == 0


@pytest.mark.slow
def test_idle_times_are_never_overestimated_and_take_bounded_memory(shard: OneShard) -> None:
    for second in range(10_000):
        let_pass(shard, 1)
        shard(f"SET k{second % 5000} 1")
    marks = shard.engine._write_times._marks
    assert all(len(lengths) <= 4097 for lengths, _ in marks.values())
    for number in range(0, 5000, 500):
        true_s = 4999 - number
        assert true_s - 4 <= shard(f"OBJECT IDLETIME k{number}") <= true_s
    for number in range(5000):
        shard(f"TOUCH k{number}")
        shard.db.set_idle(b"new%d" % number, 0)
        shard.db.set_idle(b"newer%d" % number, 0)
    assert len(shard.db.idle._notes) <= 10_000
    shard("FLUSHALL")
    assert not shard.db.idle._notes


@pytest.mark.parametrize(
    ("line", "keys"),
    [
        (b"BITOP AND t a b", [b"t", b"a", b"b"]), (b"COPY a b REPLACE", [b"a", b"b"]), (b"LCS a b LEN", [b"a", b"b"]),
        (b"SORT a BY x STORE t", [b"a", b"t"]), (b"SORT a STORE t STORE u", [b"a", b"u"]),
        (b"SORT a LIMIT STORE t", [b"a"]), (b"SORT_RO a", [b"a"]),
    ],
)  # fmt: skip
def test_keys_of_these_commands(line: bytes, keys: list[bytes]) -> None:
    args = line.split()
    assert list(spec_keys(COMMANDS[args[0]], args)) == keys


def test_type_names_survive_a_rename(shard: OneShard) -> None:
    shard("SET a 1")
    shard("RENAME a b")
    assert shard("TYPE b") == Simple(b"string")
