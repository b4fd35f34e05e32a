"""Replies are encoded as Redis encodes them, and a client library can decode them."""

import math
from itertools import pairwise
from typing import Any

import hiredis
import pytest

from respkv.replies.reply import (
    NULL_ARRAY,
    OK,
    ByProtocol,
    Decimal,
    OrderedSet,
    Pairs,
    Push,
    RespError,
    Simple,
    Verbatim,
)
from respkv.resp import encoder
from respkv.resp.encoder import encode, encode_checked, encode_collection, encode_commands, free_gradually

REPLIES: list[tuple[Any, bytes, bytes]] = [
    (OK, b"+OK\r\n", b"+OK\r\n"),
    (Simple(b"QUEUED"), b"+QUEUED\r\n", b"+QUEUED\r\n"),
    (RespError("ERR no"), b"-ERR no\r\n", b"-ERR no\r\n"),
    (RespError("ERR a\r\nb\nc"), b"-ERR a  b c\r\n", b"-ERR a  b c\r\n"),
    (RespError("ERR got '\udcff\u00e9'"), b"-ERR got '\xff\xc3\xa9'\r\n", b"-ERR got '\xff\xc3\xa9'\r\n"),
    (b"", b"$0\r\n\r\n", b"$0\r\n\r\n"),
    (b"a\r\nb", b"$4\r\na\r\nb\r\n", b"$4\r\na\r\nb\r\n"),
    (0, b":0\r\n", b":0\r\n"),
    (1023, b":1023\r\n", b":1023\r\n"),
    (1024, b":1024\r\n", b":1024\r\n"),
    (-1, b":-1\r\n", b":-1\r\n"),
    (2**63 - 1, b":9223372036854775807\r\n", b":9223372036854775807\r\n"),
    (-(2**63), b":-9223372036854775808\r\n", b":-9223372036854775808\r\n"),
    (None, b"$-1\r\n", b"_\r\n"),
    (NULL_ARRAY, b"*-1\r\n", b"_\r\n"),
    (True, b":1\r\n", b"#t\r\n"),
    (False, b":0\r\n", b"#f\r\n"),
    (3.0, b"$1\r\n3\r\n", b",3\r\n"),
    (-0.5, b"$4\r\n-0.5\r\n", b",-0.5\r\n"),
    (0.1, b"$19\r\n0.10000000000000001\r\n", b",0.10000000000000001\r\n"),
    (1e100, b"$6\r\n1e+100\r\n", b",1e+100\r\n"),
    (1e16, b"$17\r\n10000000000000000\r\n", b",10000000000000000\r\n"),
    (math.inf, b"$3\r\ninf\r\n", b",inf\r\n"),
    (-math.inf, b"$4\r\n-inf\r\n", b",-inf\r\n"),
    (-math.nan, b"$3\r\nnan\r\n", b",nan\r\n"),
    ([], b"*0\r\n", b"*0\r\n"),
    (
        [b"a", None, 1, [OK]],
        b"*4\r\n$1\r\na\r\n$-1\r\n:1\r\n*1\r\n+OK\r\n",
        b"*4\r\n$1\r\na\r\n_\r\n:1\r\n*1\r\n+OK\r\n",
    ),
    ({}, b"*0\r\n", b"%0\r\n"),
    (
        {b"a": 1, b"b": [True]},
        b"*4\r\n$1\r\na\r\n:1\r\n$1\r\nb\r\n*1\r\n:1\r\n",
        b"%2\r\n$1\r\na\r\n:1\r\n$1\r\nb\r\n*1\r\n#t\r\n",
    ),
    ({b"a"}, b"*1\r\n$1\r\na\r\n", b"~1\r\n$1\r\na\r\n"),
    (frozenset({1}), b"*1\r\n:1\r\n", b"~1\r\n:1\r\n"),
    (OrderedSet([b"b", [b"a"]]), b"*2\r\n$1\r\nb\r\n*1\r\n$1\r\na\r\n", b"~2\r\n$1\r\nb\r\n*1\r\n$1\r\na\r\n"),
    (ByProtocol(b"a", [ByProtocol(1, 2)]), b"$1\r\na\r\n", b"*1\r\n:2\r\n"),
    (Pairs([]), b"*0\r\n", b"*0\r\n"),
    (
        Pairs([(b"a", 1.5), (b"b", 2.0)]),
        b"*4\r\n$1\r\na\r\n$3\r\n1.5\r\n$1\r\nb\r\n$1\r\n2\r\n",
        b"*2\r\n*2\r\n$1\r\na\r\n,1.5\r\n*2\r\n$1\r\nb\r\n,2\r\n",
    ),
    (Push([b"message", 1]), b"*2\r\n$7\r\nmessage\r\n:1\r\n", b">2\r\n$7\r\nmessage\r\n:1\r\n"),
    (Verbatim(b"text"), b"$4\r\ntext\r\n", b"=8\r\ntxt:text\r\n"),
    (Verbatim(b"# t", b"mkd"), b"$3\r\n# t\r\n", b"=7\r\nmkd:# t\r\n"),
]


@pytest.mark.parametrize(("reply", "resp2", "resp3"), REPLIES)
def test_every_reply_alone_and_nested(reply: Any, resp2: bytes, resp3: bytes) -> None:
    for protocol, wire in ((2, resp2), (3, resp3)):
        assert encode(reply, protocol) == wire
        assert encode([reply, b"x", [reply]], protocol) == b"*3\r\n" + wire + b"$1\r\nx\r\n*1\r\n" + wire
        start = b"*2\r\n" if protocol == 2 else b"%1\r\n"
        assert encode({b"k": reply}, protocol) == start + b"$1\r\nk\r\n" + wire


def read(wire: bytes) -> Any:
    reader = hiredis.Reader()
    reader.feed(wire)
    reply = reader.gets()
    assert not reader.has_data()
    return reply


def test_clients_read_resp3_types_back() -> None:
    values = [b"x", 1, None, True, 1.5, math.inf, [1, [b"a"]], {b"k": {b"n": 1}}, [b""]]
    assert read(encode(values, 3)) == values
    assert read(encode(Verbatim(b"abc"), 3)) == b"abc"
    assert list(read(encode(Push([b"a", 1]), 3))) == [b"a", 1]
    assert str(read(encode(RespError("WRONGTYPE no"), 3))) == "WRONGTYPE no"


def test_subclasses_are_encoded_like_their_base_type() -> None:
    class WrongTypeError(RespError):
        pass

    class Count(int):
        pass

    assert encode(WrongTypeError("WRONGTYPE x"), 2) == b"-WRONGTYPE x\r\n"
    assert encode([Count(7)], 2) == b"*1\r\n:7\r\n"


@pytest.mark.parametrize("value", ["text", (1,), bytearray(b"x"), object()])
def test_a_value_that_is_not_a_reply_is_rejected(value: Any) -> None:
    for reply in (value, [value], {b"k": value}):
        with pytest.raises(TypeError, match="not a reply"):
            encode(reply, 2)


def test_precomputed_headers_match_their_index() -> None:
    for number in (0, 1, 9, 10, 999, 1023):
        assert encoder.BULK_HEADERS[4 * number] == b"$%d\r\n" % (4 * number)
        assert encoder.ARRAY_HEADERS[number] == b"*%d\r\n" % number
        assert encoder.INTEGERS[number] == b":%d\r\n" % number
    for size in (1023, 1024, 4095, 4096, 5000):
        assert encode([bytes(size)], 2) == b"*1\r\n$%d\r\n%b\r\n" % (size, bytes(size))
        assert encode([0] * size, 2) == b"*%d\r\n" % size + b":0\r\n" * size


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("count", [1, 7, 8, 500, 501])
@pytest.mark.parametrize("last", [b"", b"%b", bytes(4095), bytes(4096), 0.1, -math.inf, 7, None, [b"x"]], ids=range(9))
def test_a_collection_is_encoded_as_its_items_are(last: Any, count: int, protocol: int) -> None:
    for name in (b"name", bytes(4096), 5):
        pairs = [*((b"%d" % number, b"v") for number in range(count - 1)), (name, last)]
        each = [encode(first, protocol) + encode(second, protocol) for first, second in pairs]
        flat = b"*%d\r\n%b" % (2 * count, b"".join(each))
        assert encode(Pairs(pairs).words, protocol) == flat
        if protocol == 2:
            assert encode(dict(pairs), 2) == encode(Pairs(pairs), 2) == flat
        else:
            assert encode(dict(pairs), 3) == b"%%%d\r\n%b" % (count, b"".join(each))
            assert encode(Pairs(pairs), 3) == b"*2\r\n".join([b"*%d\r\n" % count, *each])


@pytest.mark.parametrize("protocol", [2, 3])
def test_many_coordinates_are_encoded_as_each_one_is(protocol: int) -> None:
    points = [[Decimal(b"%d.5" % number), Decimal(b"-1")] for number in range(20)]
    assert encode(points, protocol) == b"".join([b"*20\r\n", *(encode(point, protocol) for point in points)])


@pytest.mark.slow
def test_large_replies_take_linear_time() -> None:
    reply = [[b"%d" % n, n, {b"k": n}] for n in range(20_000)]
    assert read(encode(reply, 3)) == reply


def test_commands_are_arrays_of_bulk_strings() -> None:
    assert encode_commands([]) == b""
    assert encode_commands([[b"GET", b"k"], [b""]]) == b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*1\r\n$0\r\n\r\n"


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    "make",
    [
        lambda: [b"%d" % number for number in range(5000)],
        lambda: [[number, None] for number in range(5000)],
        lambda: [b"a", [[b"%d" % number, [b"b", b"c"]] for number in range(5000)]],
        lambda: [[b"a", [1]], [b"b", [[b"c"] * 5000]]],
        lambda: {b"%d" % number: b"v" for number in range(5000)},
        lambda: {b"stream": [[b"%d" % number, [b"b", b"c"]] for number in range(5000)]},
        lambda: ByProtocol([b"a"] * 5000, {b"results": [b"a"] * 5000}),
        lambda: OrderedSet(b"%d" % number for number in range(5000)),
        lambda: Pairs((b"%d" % number, float(number)) for number in range(5000)),
    ],
)
def test_a_reply_with_many_items_is_encoded_in_pieces(make: Any, protocol: int) -> None:
    checks: list[None] = []
    reply = make()
    encoded = encode_collection(reply, protocol, lambda: checks.append(None))
    assert encode(encoded, protocol) == encode(make(), protocol)
    assert len(checks) >= 5
    free_gradually([reply], lambda: None)
    assert reply == make()  # it may share its lists with cached pages


def test_a_long_array_of_collections_is_encoded_in_small_batches() -> None:
    checks, page = [], [b"key", {b"field": b"value"}] * 600
    assert encode_checked(page, 2, lambda: checks.append(None)) == encode(page, 2)
    assert len(checks) >= 20


def test_the_items_of_a_large_reply_are_freed_in_batches() -> None:
    freed, counts = [], [0]

    class Item:
        def __del__(self) -> None:
            freed.append(None)

    free_gradually([{b"stream": [[Item()] for _ in range(5000)]}], lambda: counts.append(len(freed)))
    assert counts[-1] == 5000
    assert max(after - before for before, after in pairwise(counts)) == 1000


@pytest.mark.parametrize("reply", [b"a", 1, OK, None, RespError("ERR no"), [b"a", b"b"], {b"a": 1}])
def test_a_small_reply_is_returned_unchanged(reply: Any) -> None:
    assert encode_collection(reply, 2, lambda: None) is reply


@pytest.mark.parametrize("length", [0, 36, 4095, 4096])
@pytest.mark.parametrize("extra", [b"", b"x"], ids=["equal", "last one longer"])
def test_an_array_of_strings_with_one_length_is_encoded_like_any_other(length, extra):
    items = [bytes([number]) * length for number in range(100)] + [bytes(length) + extra]
    assert encode(items, 2) == b"*101\r\n" + b"".join(b"$%d\r\n%b\r\n" % (len(item), item) for item in items)
