"""Hypothesis strategies that generate valid and invalid commands for the differential tests against Redis."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

import respkv.commands  # noqa: F401  (fills the table)
from respkv.commands.core.table import COMMANDS
from respkv.keyspace.rdb import dump
from respkv.keyspace.values import HASH, LIST, SET, SORTED_SET, STRING
from tests.compat.targets import LIST_KEY, Command
from tests.support.packed import intset, listpack, payload, plain, ziplist, zipmap

# Hashes, sets, streams and scripts have separate tests, and redis-server has the other groups only with modules.
ELSEWHERE = ("hash", "set", "stream", "scripting", "json", "search", "bloom")
DATA_COMMANDS = sorted(
    name
    for name, spec in COMMANDS.items()
    if spec.kind == "data" and spec.group not in ELSEWHERE and spec.since < "7.1"
)


KEYS = [b"a", b"b", b"c", b"{t}1", b"", b"\xff\x00 k", LIST_KEY]
keys = st.sampled_from(KEYS)
integers = st.one_of(
    st.integers(-3, 3),
    st.integers(-(1 << 64), 1 << 64),
    st.sampled_from([(1 << 63) - 1, -(1 << 63), (1 << 63) - 2, 1 << 63, -(1 << 63) - 1]),
).map(lambda value: b"%d" % value)
odd_numbers = st.sampled_from([
    b"", b" 1", b"1 ", b"+1", b"01", b"-0", b"--1", b"1_0", b"0x10", b"1.5", b"-", b"abc", b"1\x00", b"\xd9\xa1",
    b"1e3", b"inf", b"-Infinity", b"nan", b".5", b"5.", b"1e-5", b"5.0e3", b"0x1.8p3", b"0x", b".", b"1e", b"1e5000",
    b"1e-5000",
])  # fmt: skip
decimals = st.builds(
    lambda sign, whole, fraction, exponent: (sign + whole + fraction + exponent).encode(),
    st.sampled_from(["", "-", "+"]),
    st.from_regex(r"[0-9]{0,25}", fullmatch=True),
    st.from_regex(r"(\.[0-9]{0,25})?", fullmatch=True),
    st.one_of(st.just(""), st.integers(-30, 30).map("e{}".format), st.integers(-5000, 5000).map("E{:+}".format)),
)
floats = st.one_of(decimals, st.floats().map(lambda value: repr(value).encode()), odd_numbers)
values = st.one_of(integers, st.binary(max_size=8), odd_numbers, floats)
# Expiry times in the past, far in the future or out of range. None is reached while the test runs.
times = st.one_of(
    st.sampled_from([
        b"0", b"-1", b"1", b"1000000", b"2000000", b"4102444800", b"4102444800000", b"4102444900000",
        b"9223372036854775807", b"9223372036854775", b"9223372036854776", b"-9223372036854775808",
        b"-9223372036854775", b"-9223372036854776", b"9223370000000000000", b"9223372036854775808",
    ]),
    odd_numbers,
)  # fmt: skip
relative = times.filter(lambda text: text != b"1")  # a second may pass
cased = st.sampled_from([bytes.upper, bytes.lower, bytes.title])


def words(*names: bytes) -> st.SearchStrategy[bytes]:
    return st.builds(lambda case, name: case(name), cased, st.sampled_from(names))


set_options = st.lists(
    st.one_of(
        words(b"NX", b"XX", b"GET", b"KEEPTTL", b"PERSIST", b"nonsense").map(lambda word: [word]),
        st.tuples(words(b"EX", b"PX"), relative).map(list),
        st.tuples(words(b"EXAT", b"PXAT"), times).map(list),
        words(b"EX", b"PXAT").map(lambda word: [word]),
    ),
    max_size=3,
).map(lambda options: [word for option in options for word in option])
expire_options = st.lists(words(b"NX", b"XX", b"GT", b"LT", b"no\nsense"), max_size=3)
scan_options = st.lists(
    st.one_of(
        st.tuples(words(b"MATCH"), st.sampled_from([b"*", b"a*", b"[ab]", b"?"])),
        st.tuples(words(b"COUNT"), st.one_of(st.just(b"100000"), st.just(b"0"), odd_numbers)),
        st.tuples(words(b"TYPE"), words(b"string", b"hash", b"nothing")),
        st.tuples(words(b"nonsense", b"COUNT")),
    ),
    max_size=3,
).map(lambda options: [word for option in options for word in option])


def spliced(*options: st.SearchStrategy[Any], max_size: int = 4) -> st.SearchStrategy[list[bytes]]:
    """Generates several of `options`, each a word or a tuple of words, flattened into one list."""
    rows = st.one_of(*options).map(lambda option: [option] if isinstance(option, bytes) else list(option))
    return st.lists(rows, max_size=max_size).map(lambda drawn: [word for row in drawn for word in row])


# String offsets, small enough that no string grows beyond a few hundred bytes.
places = st.one_of(
    st.integers(-20, 300).map(b"%d".__mod__),
    st.sampled_from([b"4294967296", b"9223372036854775807", b"-9223372036854775808", b"99999999999999999999"]),
    odd_numbers,
)
units = words(b"BIT", b"BYTE", b"nonsense")
field_types = st.one_of(
    st.builds(lambda kind, width: b"%b%d" % (kind, width), st.sampled_from([b"i", b"u"]), st.integers(0, 65)),
    st.sampled_from([b"i8", b"u8", b"i5", b"u63", b"i64", b"", b"u", b"8", b"U8", b"i08", b"i8\x009"]),
)
field_places = st.one_of(
    places, st.integers(-2, 30).map(b"#%d".__mod__), st.sampled_from([b"#", b"#4294967296", b"##1"])
)
bitfield_operations = spliced(
    st.tuples(words(b"GET"), field_types, field_places),
    st.tuples(words(b"SET", b"INCRBY"), field_types, field_places, integers),
    st.tuples(words(b"OVERFLOW"), words(b"WRAP", b"SAT", b"FAIL", b"nonsense")),
    words(b"GET", b"SET", b"nonsense"),
    max_size=5,
)
good_fields = spliced(
    st.tuples(st.just(b"OVERFLOW"), st.sampled_from([b"WRAP", b"SAT", b"FAIL"])),
    st.tuples(
        st.sampled_from([b"SET", b"INCRBY"]),
        st.builds(lambda kind, width: b"%b%d" % (kind, width), st.sampled_from([b"i", b"u"]), st.integers(1, 63)),
        st.integers(0, 40).map(b"%d".__mod__),
        integers.filter(lambda number: -(1 << 63) <= int(number) < 1 << 63),
    ),
    max_size=8,
)
compressible = st.builds(
    lambda unit, times, tail: unit * times + tail,
    st.binary(min_size=1, max_size=5),
    st.integers(0, 40),
    st.binary(max_size=30),
)
strings = st.one_of(values, compressible)
members = st.lists(strings, min_size=1, max_size=5, unique=True)
hashes = st.dictionaries(strings, strings, min_size=1, max_size=5)
flat = hashes.map(lambda pairs: [word for pair in pairs.items() for word in pair])
collections = st.one_of(
    members.map(lambda items: dump(LIST, items)),
    members.map(lambda items: dump(SET, items)),
    hashes.map(lambda pairs: dump(HASH, pairs.items())),
    st.dictionaries(strings, st.floats(allow_nan=False)).map(lambda pairs: dump(SORTED_SET, pairs.items())),
    flat.map(lambda words: payload(9, plain(zipmap(words)))),
    members.map(lambda items: payload(10, plain(ziplist(items)))),
    st.sets(st.integers(-(1 << 63), (1 << 63) - 1)).map(lambda numbers: payload(11, plain(intset(list(numbers))))),
    flat.map(lambda words: payload(13, plain(ziplist(words)))),
    flat.map(lambda words: payload(16, plain(listpack(words)))),
    members.map(lambda items: payload(14, b"\x01" + plain(ziplist(items)))),
    members.map(lambda items: payload(18, b"\x02\x02" + plain(listpack(items)) + b"\x01\x01a")),
)
payloads = st.one_of(
    strings.map(lambda value: dump(STRING, value)),
    collections,
    st.builds(
        payload,
        st.sampled_from([0, 0, 0, 22, 255]),
        st.sampled_from(
            [
                b"\xc0\x81",
                b"\xc1\x00\x80",
                b"\xc2\xff\xff\xff\x7f",
                b"\x40\x03abc",
                b"\x80\x00\x00\x00\x01a",
                b"\x00",
                b"\x81" + bytes(7) + b"\x01a",
                b"\xc3\x03\x04\x01ab",
                b"\xc3\x05\x04\x03abcd",
                b"\x05abcd",
                b"\x82\x01a",
                b"\xc3\x05\x05\x03abcd",
                b"\xc3\x05\x88\x03abcd",
                b"\x81" + b"\xff" * 8,
                b"\xc3\xc0\x05abcd",
                b"\xc2\xff",
                b"\xc4",
                b"",
            ]
        ),
    ),
    st.builds(lambda whole, cut: whole[:cut], collections, st.integers(0, 20)),
    st.binary(max_size=12),
)
restore_options = spliced(
    words(b"REPLACE", b"ABSTTL", b"nonsense", b"IDLETIME"),
    st.tuples(words(b"REPLACE"), words(b"ABSTTL")),
    st.tuples(words(b"IDLETIME", b"FREQ"), st.sampled_from([b"0", b"5", b"-1", b"256", b"x"])),
    max_size=3,
)
sort_options = spliced(
    words(b"ASC", b"DESC", b"ALPHA", b"nonsense", b"LIMIT", b"STORE", b"BY"),
    st.tuples(words(b"LIMIT"), integers, st.sampled_from([b"0", b"-1", b"x"])),
    st.tuples(words(b"BY"), st.just(b"nosort")),
    st.tuples(words(b"STORE"), keys),
    max_size=3,
)


def call(names: st.SearchStrategy[bytes], *parts: st.SearchStrategy[Any]) -> st.SearchStrategy[Command]:
    """Generates a command from its name and arguments. A part that is a list is spliced in."""
    return st.builds(
        lambda name, *drawn: [name] + [w for part in drawn for w in (part if isinstance(part, list) else [part])],
        names,
        *parts,
    )


string_commands = st.one_of(
    call(words(b"SETBIT"), keys, places, st.one_of(st.sampled_from([b"0", b"1"]), integers)),
    call(words(b"GETBIT"), keys, places),
    call(words(b"BITCOUNT"), keys, st.lists(places, max_size=2), st.lists(units, max_size=1)),
    call(words(b"BITPOS"), keys, st.one_of(st.sampled_from([b"0", b"1"]), integers), st.lists(places, max_size=2),
         st.lists(units, max_size=2)),
    call(words(b"BITOP"), words(b"AND", b"OR", b"XOR", b"NOT", b"nonsense"), keys, st.lists(keys, max_size=4)),
    call(words(b"BITFIELD", b"BITFIELD_RO"), keys, bitfield_operations),
    call(words(b"BITFIELD"), keys, good_fields),
    call(words(b"GETRANGE", b"SUBSTR"), keys, places, places),
    call(words(b"SETRANGE"), keys, places, st.binary(max_size=8)),
    call(words(b"LCS"), keys, keys, spliced(
        words(b"IDX", b"LEN", b"WITHMATCHLEN", b"MINMATCHLEN", b"nonsense"),
        st.tuples(words(b"MINMATCHLEN"), places),
    )),
    call(words(b"SET"), keys, st.one_of(compressible, st.text("ab", max_size=20).map(str.encode))),
)  # fmt: skip
key_commands = st.one_of(
    call(words(b"RENAME", b"RENAMENX"), keys, keys),
    call(words(b"COPY"), keys, keys, spliced(
        words(b"REPLACE", b"DB", b"nonsense"), st.tuples(words(b"DB"), st.one_of(integers, st.just(b"0"))), max_size=2
    )),
    call(words(b"DUMP"), keys),
    call(words(b"RESTORE"), keys, st.one_of(st.just(b"0"), relative), payloads, restore_options),
    call(words(b"OBJECT"), words(b"ENCODING", b"FREQ", b"IDLETIME", b"REFCOUNT", b"nonsense"), keys),
    call(words(b"MEMORY"), words(b"USAGE"), keys, spliced(
        words(b"SAMPLES", b"nonsense"), st.tuples(words(b"SAMPLES"), integers), max_size=2
    )),
)  # fmt: skip
lists = st.sampled_from([LIST_KEY, LIST_KEY, LIST_KEY, b"a", b"b"])
items = st.one_of(st.sampled_from([b"x", b"y", b"1"]), values)
indexes = st.one_of(st.integers(-9, 9).map(b"%d".__mod__), places)
sides = words(b"LEFT", b"RIGHT")
list_commands = st.one_of(
    call(words(b"LPUSH", b"RPUSH", b"LPUSHX", b"RPUSHX"), lists, st.lists(items, max_size=6)),
    call(words(b"LPOP", b"RPOP"), lists, st.lists(indexes, max_size=2)),
    call(words(b"LRANGE", b"LTRIM"), lists, indexes, indexes),
    call(words(b"LLEN"), lists),
    call(words(b"LINDEX"), lists, indexes),
    call(words(b"LSET"), lists, indexes, items),
    call(words(b"LREM"), lists, indexes, items),
    call(words(b"LINSERT"), lists, words(b"BEFORE", b"AFTER", b"nonsense"), items, items),
    call(words(b"LPOS"), lists, items, spliced(
        words(b"RANK", b"nonsense"), st.tuples(words(b"RANK", b"COUNT", b"MAXLEN"), indexes), max_size=3
    )),
    call(words(b"RPOPLPUSH"), lists, lists),
    call(words(b"LMOVE"), lists, lists, sides, st.one_of(sides, sides, items)),
    call(words(b"LMPOP"), st.sampled_from([b"1", b"2", b"3", b"0", b"x"]), st.lists(lists, min_size=1, max_size=3),
         st.one_of(sides, sides, items), spliced(words(b"COUNT"), st.tuples(words(b"COUNT"), indexes), max_size=2)),
)  # fmt: skip
sort_commands = call(words(b"SORT", b"SORT_RO"), lists, sort_options)
# For these commands a random number could create a string of hundreds of megabytes, or the result depends on elapsed
# time. ZRANK accepts an option from Redis 7.2.
PARTICULAR = (b"SCAN", b"SET", b"SETEX", b"PSETEX", b"GETEX", b"EXPIRE", b"PEXPIRE", b"SETBIT", b"SETRANGE",
              b"BITFIELD", b"SORT", b"SORT_RO", b"ZRANK", b"ZREVRANK", b"ZRANDMEMBER")  # fmt: skip
commands = st.one_of(
    string_commands,
    key_commands,
    list_commands,
    call(words(b"SET"), keys, values, set_options),
    call(words(b"SET"), keys, values),
    call(words(b"GETEX"), keys, set_options),
    call(words(b"SETEX", b"PSETEX"), keys, relative, values),
    call(words(b"GET", b"GETDEL", b"STRLEN", b"INCR", b"DECR", b"TYPE", b"TTL", b"PTTL", b"PERSIST"), keys),
    call(words(b"EXPIRETIME", b"PEXPIRETIME"), keys),
    call(words(b"SETNX", b"GETSET", b"APPEND"), keys, values),
    call(words(b"INCRBY", b"DECRBY"), keys, st.one_of(integers, odd_numbers)),
    call(words(b"INCRBYFLOAT"), keys, floats),
    call(words(b"MGET", b"DEL", b"UNLINK", b"EXISTS", b"TOUCH"), st.lists(keys, max_size=4)),
    call(words(b"MSET", b"MSETNX"), st.lists(st.one_of(keys, values), max_size=5)),
    call(words(b"EXPIRE", b"PEXPIRE"), keys, relative, expire_options),
    call(words(b"EXPIREAT", b"PEXPIREAT"), keys, times, expire_options),
    call(words(b"KEYS"), st.sampled_from([b"*", b"**", b"?", b"[a-b]", b"\xff*"])),
    call(
        words(b"SCAN"),
        st.sampled_from([b"0", b"0", b"", b"00", b"x", b" 0", b"1 "]),
        st.just([b"COUNT", b"100000"]),
        scan_options,
    ),
    call(words(b"DBSIZE", b"RANDOMKEY")),
    call(words(b"FLUSHALL", b"FLUSHDB"), st.lists(words(b"SYNC", b"ASYNC", b"other"), max_size=2)),
    call(st.sampled_from(DATA_COMMANDS), st.lists(values, max_size=5)).filter(
        lambda args: args[0].upper() not in PARTICULAR
    ),
    call(st.binary(min_size=1, max_size=5).map(lambda name: b"no" + name), st.lists(values, max_size=5)),
)


node_commands = st.one_of(commands, sort_commands)
