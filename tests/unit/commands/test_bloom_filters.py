"""The BF commands. Sizes, bitmaps and error texts are those of Redis 8.8."""

import struct
from unittest.mock import Mock

import pytest

from respkv.commands.core.table import resolve
from respkv.keyspace import rdb
from respkv.keyspace.bloom import Header
from respkv.keyspace.collections.read_ahead import range_lookups
from respkv.keyspace.values import BLOOM
from respkv.replies.reply import OK, ByProtocol, RespError, Simple
from tests.support.one_shard import OneShard

WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
FULL = "ERR non scaling filter is full"
TOO_LARGE = "the Bloom filter would exceed 512 MiB; use several filters"


def items(start, stop):
    return " ".join(f"i{number}" for number in range(start, stop))


def chunks(shard, key):
    found = [shard(f"BF.SCANDUMP {key} 0")]
    while found[-1][0]:
        found.append(shard(f"BF.SCANDUMP {key} {found[-1][0]}"))
    return found[:-1]


def load(shard, cursor, chunk):
    return shard([b"BF.LOADCHUNK", b"loaded", b"%d" % cursor, chunk])


def test_an_add_creates_a_filter_and_keeps_its_expiry(shard: OneShard):
    shard.check([
        ("BF.MEXISTS k a b", [False, False]), ("BF.CARD k", 0), ("BF.INFO k", "ERR not found"),
        ("BF.ADD k a", True), ("EXPIRE k 100", 1), ("BF.MADD k a b b", [False, True, False]), ("BF.EXISTS k c", False),
        ("BF.INFO k items", ByProtocol([2], {Simple(b"Number of items inserted"): 2})),
        ("BF.INFO k other", "Invalid information value"), ("BF.RESERVE k 0.1 1", "ERR item exists"),
        ("BF.INSERT k NOCREATE CAPACITY 5 ITEMS items", [True]),
    ])  # fmt: skip
    assert list(shard("BF.INFO k").values()) == [100, 240, 1, 3, 2]
    layer = b"bytes:144 bits:1152 hashes:8 hashwidth:64 capacity:100 size:3 ratio:0.005"
    assert shard("BF.DEBUG k") == [b"size:3", layer]
    shard(f"BF.MADD k {items(0, 3000)}")  # it outgrows one page
    assert (shard("TTL k"), shard("BF.EXISTS k a")) == (100, True)


def test_only_lookups_accept_another_type(shard: OneShard):
    shard("SET k v")
    shard.check([("BF.EXISTS k a", False), ("BF.MEXISTS k a", [False])])
    lines = "ADD k a;MADD k a;INSERT k ITEMS a;RESERVE k 0.1 1;CARD k;INFO k;SCANDUMP k 0;LOADCHUNK k 1 x"
    shard.check((f"BF.{line}", WRONG_TYPE) for line in lines.split(";"))


def test_layers_have_the_sizes_and_bits_of_redis(shard: OneShard):
    shard(f"BF.INSERT k ERROR 0.1 CAPACITY 4 EXPANSION 3 ITEMS {items(0, 100)}")
    assert list(shard("BF.INFO k").values()) == [160, 504, 4, 95, 3]
    cursors, data = zip(*chunks(shard, "k"), strict=True)
    assert cursors == (1, 9, 25, 73, 217)
    assert (data[1].hex(), data[2].hex()) == ("0501a10a0c84407d", "babedb5a18e212e23022506e70a6c8fa")
    assert struct.unpack_from("<QIIIQQQd8xIQB", data[0]) == (95, 4, 5, 3, 8, 64, 4, 0.05, 5, 4, 0)
    for key, (parameters, size) in enumerate({"0.001 1000": 2080, "0.5 100": 152, "0.01 100000": 137944}.items()):
        shard(f"BF.RESERVE {key} {parameters}")
        assert shard(f"BF.INFO {key} SIZE").resp2 == [size]


@pytest.mark.parametrize("option", ["NONSCALING", "EXPANSION 0"])
def test_a_full_filter_ends_the_reply_and_keeps_the_earlier_items(shard: OneShard, option):
    shard.check([
        (f"BF.RESERVE k 0.01 3 {option}", OK), ("BF.MADD k a b c d a", [True, True, True, RespError(FULL)]),
        ("BF.ADD k d", FULL), ("BF.ADD k c", False), ("BF.SCANDUMP k 1", [9, bytes.fromhex("3044208e10d20920")]),
    ])  # fmt: skip
    assert shard("BF.INFO k EXPANSION").resp2 == [None]


def test_impossible_parameters_create_nothing(shard: OneShard):
    shard.check([
        ("BF.RESERVE k nan 1", "ERR bad error rate"),
        ("BF.RESERVE k 1 1", "ERR error rate must be in the range (0.000000, 1.000000)"),
        ("BF.RESERVE k 0.1 1.5", "ERR bad capacity"),
        ("BF.RESERVE k 0.1 1000000000000000000", "ERR capacity must be in the range [1, 1073741824]"),
        ("BF.RESERVE k 0.01 1000000000", f"ERR {TOO_LARGE}"),
        ("BF.RESERVE k 0.1 1 EXPANSION", "ERR no expansion"),
        ("BF.RESERVE k 0.1 1 EXPANSION -1", "ERR expansion must be in the range [0, 32768]"),
        ("BF.RESERVE k 0.1 1 NONSCALING EXPANSION 2", "Nonscaling filters cannot expand"),
        ("BF.INSERT k CAPACITY -1 ITEMS a", "Bad capacity"),
        ("BF.INSERT k ERROR 0 ITEMS a", "Bad error rate"),
        ("BF.INSERT k EXPANSION x ITEMS a", "Bad expansion"),
        ("BF.INSERT k a b", "Unknown argument received"),
        ("BF.INSERT k NONSCALING ITEMS", "ERR wrong number of arguments for 'bf.insert' command"),
        ("BF.INSERT k NOCREATE ITEMS a", "ERR not found"),
    ])  # fmt: skip
    assert "too small" in shard("BF.RESERVE k 5e-324 1").text
    assert shard("DBSIZE") == 0


@pytest.mark.parametrize(
    ("parameters", "reason"), [("1e-300 100 EXPANSION 32768", TOO_LARGE), ("1e-322 1 EXPANSION 1", "too small")]
)
def test_a_filter_that_cannot_grow_keeps_its_items(shard: OneShard, parameters, reason):
    shard(f"BF.RESERVE k {parameters}")
    *added, error = shard(f"BF.MADD k {items(0, 200)}")
    before = chunks(shard, "k")
    assert reason in error.text
    assert shard(f"BF.ADD k i{len(added)}") == error
    assert chunks(shard, "k") == before
    assert all(shard(f"BF.MEXISTS k {items(0, len(added))}"))


def test_the_largest_filter_stores_only_the_bits_that_are_set(shard: OneShard):
    assert shard("BF.RESERVE k 0.01 389000000") == OK
    assert shard("BF.MADD k a b") == [True, True]
    assert shard("MEMORY USAGE k") < 30_000
    before = shard.engine.written_bytes
    assert shard("BF.ADD k c")
    assert shard.engine.written_bytes - before < 1000
    shard.db.pages.clear()
    assert shard("BF.MEXISTS k a b c d") == [True, True, True, False]


def test_the_root_of_a_sparse_filter_counts_toward_the_entry_and_only_stored_pages_are_prefetched(shard: OneShard):
    args = [b"BF.RESERVE", b"k", b"0.01", b"389000000"]
    with shard.batch():
        resolve(args).fn(shard.db, args, shard.context)
        assert shard.db.batch.put_bytes > 250_000
    shard("BF.ADD k a")
    shard.db.pages.clear()
    root = shard.db.pages.applied(b"k")
    assert len(range_lookups(shard.engine, root, root.tops[0], 0, len(root))) == 8


def test_chunks_copy_a_filter_and_a_misplaced_one_changes_nothing(shard: OneShard):
    shard(f"BF.INSERT k CAPACITY 50 EXPANSION 20000 ITEMS {items(0, 100)}")
    dumped = chunks(shard, "k")
    assert len(dumped) == 4  # the second layer takes two
    assert load(shard, *dumped[1]).text == "ERR not found"
    assert [load(shard, *each) for each in dumped] == [OK] * 4
    for cursor, chunk, text in [
        (*dumped[0], "received bad data"),
        (-5, b"", "received bad data"),
        (1, b"x", "invalid offset - no link found"),
        (1 << 62, b"x", "invalid offset - no link found"),
        (dumped[1][0] + 1, b"xx", "invalid chunk - Too big for current filter"),
    ]:
        assert load(shard, cursor, chunk).text == f"ERR {text}"
    assert chunks(shard, "loaded") == dumped
    assert shard("BF.SCANDUMP k -1") == shard(f"BF.SCANDUMP k {1 << 62}") == [0, b""]


@pytest.mark.parametrize(
    "change",
    [{"hash_count": 0}, {"hash_count": 1 << 31}, {"error_rate": 1.0}, {"bits_per_item": float("nan")}, {"capacity": 0},
     {"items": 1 << 63}, {"stop": 0}, {"stop": 1 << 40}],
    ids=str,
)  # fmt: skip
def test_a_malformed_layer_is_refused_in_a_chunk_and_in_a_payload(shard: OneShard, change):
    header = Header.new(0.01, 100, 2, scales=True)
    setattr(header.layers[0], *change.copy().popitem())
    assert load(shard, 1, header.to_chunk()).text in ("ERR received bad data", f"ERR {TOO_LARGE}")
    reply = shard([b"RESTORE", b"k", b"0", rdb.dump(BLOOM, (header, bytes(144)))])
    assert reply.text.startswith("ERR Bad data format: the Bloom filter")
    assert shard("DBSIZE") == 0


@pytest.mark.parametrize(("at", "value", "reason"), [(9, 5, "encoding version 5"), (15, 21, "flags 21")])
def test_a_payload_of_another_format_is_refused_by_name(shard: OneShard, at, value, reason):
    shard("BF.ADD k a")
    body = bytearray(shard("DUMP k")[:-10])
    body[at] = value
    assert reason in shard([b"RESTORE", b"k", b"0", rdb.with_footer([body]), b"REPLACE"]).text
    assert shard("BF.EXISTS k a")


@pytest.mark.parametrize("name", ["BF.ADD", "BF.EXISTS", "PFADD"])
def test_hashing_a_long_item_can_be_suspended(shard: OneShard, name):
    shard("BF.ADD BF a")
    shard.db.pages.check = shard.db.suspender.check = check = Mock()
    shard(f"{name} {name[:2]} {'x' * 200_000}")
    assert check.call_count > 10


@pytest.mark.slow
def test_a_filter_at_its_capacity_keeps_its_error_rate(shard: OneShard):
    shard(f"BF.INSERT k CAPACITY 10000 ERROR 0.02 ITEMS {items(0, 10_000)}")
    assert 0.005 < sum(shard(f"BF.MEXISTS k {items(10_000, 30_000)}")) / 20_000 <= 0.02
