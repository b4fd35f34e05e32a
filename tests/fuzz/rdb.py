"""RDB input: RESTORE payloads of every type, chunks of Bloom filters, function payloads and whole files.

Inputs are valid samples after mutation. Their checksums are then corrected, and streams are also mutated item by item,
so that a case gets past the outer checks and reaches the parser behind them.
"""

from __future__ import annotations

import io
from contextlib import suppress
from math import inf, nan
from random import Random
from typing import Any

from respkv.admin.transfer import files
from respkv.keyspace import rdb
from respkv.keyspace.bloom import Content, Header
from respkv.keyspace.collections.streams import CONSUMER, GROUP, PENDING
from respkv.keyspace.rdb.packed import listpack, pack_listpack
from respkv.keyspace.rdb.strings import UNLIMITED, Reader, encode_length, encode_string
from respkv.keyspace.values import BLOOM, HASH, LIST, SET, SORTED_SET, STREAM, STRING
from respkv.replies.reply import OK, RespError
from respkv.resp.encoder import encode
from tests.fuzz.clients import run_on_shard
from tests.fuzz.source import HUGE, NUMBERS, mutate, some_bytes
from tests.support.module_values import DOCUMENT_PAYLOADS
from tests.support.packed import FORMS, payload, plain

NOW_MS = 1_700_000_000_000
EXTREMES = NUMBERS + HUGE
WORDS = (
    *(encode_length(number) for number in EXTREMES if number >= 0),
    *(bytes((code,)) for code in (*range(28), 0x80, 0x81, *range(0xC0, 0xC5), *range(0xF0, 0x100))),
)
COMMANDS = {
    b"string": "GET k; APPEND k x",
    b"list": "LRANGE k 0 -1; RPUSH k x; LPOP k 2",
    b"set": "SMEMBERS k; SADD k x; SPOP k",
    b"zset": "ZRANGE k 0 -1 WITHSCORES; ZINCRBY k 1 a; ZPOPMIN k",
    b"hash": "HGETALL k; HPTTL k FIELDS 1 a; HSET k x y; HDEL k a",
    b"ReJSON-RL": "JSON.GET k; JSON.GET k $..*; JSON.SET k $.a 1; JSON.CLEAR k",
    b"MBbloom--": "BF.INFO k; BF.MEXISTS k a b; BF.MADD k a b c; BF.CARD k; BF.SCANDUMP k 0; BF.SCANDUMP k 1",
    b"stream": (
        "XINFO STREAM k FULL; XINFO GROUPS k; XINFO CONSUMERS k g; XPENDING k g; XPENDING k g - + 9; XRANGE k - +; "
        "XADD k * f v; XREADGROUP GROUP g c STREAMS k >; XREADGROUP GROUP g c STREAMS k 0; XAUTOCLAIM k g d 0 0; "
        "XTRIM k MAXLEN 1; XGROUP DELCONSUMER k g c; XGROUP CREATE k h 0; XINFO STREAM k FULL"
    ),
}
"""By type: commands that read and change a restored value."""


def _stream(rng: Random) -> bytes:
    """The payload of a stream whose counters, times and listpack items may be extreme."""

    def number(usual: int) -> int:
        return usual if rng.randrange(6) else rng.choice(EXTREMES) & (1 << 64) - 1

    ids, group = [(ms << 64).to_bytes(16, "big") for ms in (1, 2, 3)], (1).to_bytes(4, "big")
    consumer = rng.choice((b"c", b""))
    entries = [(ids[0], [b"f", b"1"]), (ids[1], [b"f", b"two"]), (ids[2], [b"g", b"", b"h", b"x" * 70])]
    rows: list[tuple[bytes, list[Any]]] = [
        (GROUP + b"g", [1, rng.choice((*ids, b"\xff" * 16)), rng.choice((None, number(2)))]),
        (CONSUMER + group + consumer, [number(NOW_MS), number(NOW_MS)]),
        (PENDING + group + ids[0], [consumer, number(NOW_MS), number(1)]),
        (PENDING + group + ids[1], rng.choice(([consumer, NOW_MS, 1], [b"", 0, number(1)]))),
    ]
    head = [rng.choice((ids[2], ids[2], b"\xff" * 16)), rng.choice((bytes(16), *ids)), number(3), 1]
    dumped = rdb.dump(STREAM, [head, entries, rows])
    source = Reader(dumped, 2, len(dumped), version=rdb.VERSION, available_bytes=UNLIMITED)
    first_id, items = source.string(), listpack(source.string())
    if rng.randrange(2):
        items[rng.randrange(len(items))] = rng.choice((b"", b"x", b"%d" % rng.choice(EXTREMES), b"9" * 30))
    node = plain(first_id) + plain(pack_listpack(items))
    return payload(dumped[0], dumped[1:2] + node + dumped[source.at : -10], rdb.version_of(dumped))


def _filter(rng: Random) -> Content:
    """A Bloom filter, of which one number may be extreme."""
    header = Header.new(rng.choice((0.1, 1e-9)), rng.choice((1, 20, 1000)), rng.randrange(3), scales=True)
    if header.scales and rng.randrange(2):
        header.layers.append(header.next_layer())
    layer, extreme = rng.choice(header.layers), rng.choice(EXTREMES) & (1 << 64) - 1
    match rng.randrange(8):
        case 0:
            layer.items = extreme
        case 1:
            layer.capacity = extreme
        case 2:
            layer.hash_count = extreme & 0xFFFFFFFF
        case 3:
            setattr(layer, rng.choice(("error_rate", "bits_per_item")), rng.choice((nan, inf, -1.0, 5e-324, 0.999)))
    return header, rng.randbytes(8) * (header.bitmap_bytes // 8)


def _sample(rng: Random) -> bytes:
    """A payload of any type and encoding, without the large samples."""
    kind = rng.randrange(6)
    if kind == 5:
        return rdb.dump(BLOOM, _filter(rng))
    if kind == 4:
        return rng.choice(DOCUMENT_PAYLOADS)
    if kind < 2:
        return _stream(rng)
    if kind == 2:
        code, body, *_ = rng.choice(FORMS[:-1])
        return payload(code, body)
    pairs = [(b"a", b"1"), (b"b", b"x" * 50)]
    return rng.choice(
        (
            rdb.dump(STRING, b"abc" * 50),
            rdb.dump(LIST, [b"a", b"12"]),
            rdb.dump(SET, [b"a", b"12"]),
            rdb.dump(SORTED_SET, [(b"a", 1.5), (b"b", float("inf"))]),
            rdb.dump(HASH, pairs, {b"a": rng.choice((1, NOW_MS, 2 * NOW_MS, (1 << 46) - 1))}),
            payload(25, bytes(8) + plain(pack_listpack([b"a", b"1", b"%d" % rng.choice(EXTREMES)])), 12),
            payload(22, b"\x01\x01a\x011" + rng.randbytes(6) + bytes(2), 80),
        )
    )


def _mutated(rng: Random, dumped: bytes) -> bytes:
    body = dumped[:-10] if rng.randrange(2) else mutate(rng, dumped[:-10], WORDS)
    return rdb.with_footer([body], rdb.version_of(dumped))


def restored_values(rng: Random) -> None:
    """RESTORE refuses a payload and keeps the old value, or stores a value that commands and DUMP can work with."""
    restore = [b"RESTORE", b"k", b"0", _mutated(rng, _sample(rng)), b"REPLACE"]
    _, reply, kind = run_on_shard(NOW_MS, [[b"SET", b"k", b"old"], restore, [b"TYPE", b"k"]])
    if reply != OK:
        assert isinstance(reply, RespError)
        assert reply.text.startswith(("ERR Bad data format", "ERR DUMP payload")), reply
        assert run_on_shard(NOW_MS, [[b"GET", b"k"]]) == [b"old"]
        return
    lines = COMMANDS.get(encode(kind, 2)[1:-2], "EXISTS k")  # a hash is gone if all its fields have expired
    commands = [[b"DUMP", b"k"], *(line.encode().split() for line in lines.split(";")), [b"DUMP", b"k"]]
    replies = run_on_shard(NOW_MS, commands)
    for command, reply in zip(commands, replies, strict=True):
        _check_integers(reply, command)
        assert encode(reply, 3)
    for dumped in (replies[0], replies[-1]):
        if isinstance(dumped, bytes):
            rdb.load(dumped, UNLIMITED)


def filter_chunks(rng: Random) -> None:
    """BF.LOADCHUNK refuses a chunk and changes nothing, or stores it as BF.SCANDUMP then returns it."""

    def run(line: str, *data: bytes) -> Any:
        return run_on_shard(NOW_MS, [[*line.encode().split(), *data]])[0]

    header = _filter(rng)[0].to_chunk()
    header = header if rng.randrange(2) else mutate(rng, header)
    run("DEL k")
    if (reply := run("BF.LOADCHUNK k 1", header)) != OK:
        assert reply.text.startswith(("ERR received bad data", "ERR the Bloom filter")), reply
        assert run("EXISTS k") == 0
        return
    assert run("BF.SCANDUMP k 0") == [1, header]
    cursor, chunk = rng.choice((rng.randrange(40), rng.randrange(9000), rng.choice(EXTREMES))), some_bytes(rng)
    if run(f"BF.LOADCHUNK k {cursor}", chunk) == OK:
        assert run(f"BF.SCANDUMP k {cursor - len(chunk)}")[1].startswith(chunk)
    else:
        assert not any(run("BF.SCANDUMP k 1")[1])
    for line in COMMANDS[b"MBbloom--"].split(";"):
        reply = run(line)
        assert not isinstance(reply, RespError), reply
        _check_integers(reply, [line.encode()])


def _check_integers(reply: Any, command: list[bytes]) -> None:
    """Clients cannot parse an integer reply of more than 64 bits."""
    if isinstance(reply, int):
        assert -(1 << 63) <= reply < 1 << 63, (command, reply)
    elif isinstance(reply, list | tuple | dict):
        for each in reply.values() if isinstance(reply, dict) else reply:
            _check_integers(each, command)


def function_payloads(rng: Random) -> None:
    """The payload of FUNCTION RESTORE is a list of libraries, or refused."""
    dumped = rdb.dump_libraries([b"#!lua name=a\n" + b"-- comment\n" * 20, b"12"])
    with suppress(rdb.BadFormat):
        assert all(type(code) is bytes for code in rdb.load_libraries(_mutated(rng, dumped), 1 << 20))


def rdb_file(rng: Random) -> bytes:
    """A valid file with every kind of item."""
    output = io.BytesIO()
    writer = files.Writer(output)
    writer.add_libraries(rdb.dump_libraries([b"#!lua name=a\n"]))
    for number in range(rng.randrange(1, 4)):
        writer.add(rng.randrange(3), b"key%d" % number, rng.choice((0, NOW_MS)), _sample(rng))
    writer.close()
    data = output.getvalue()
    aux = b"\xfa" + encode_string(b"repl-stream-db") + encode_string(b"3")
    module = b"\xf7\x01\x02\x02\x05\x01x\x03" + bytes(4) + b"\x00"
    hints = b"\xfb\x01\x01\xf4\x01\x01\x01\xf8\x01\xf9\x01"
    module_key = b"\x07\x01m" + module[1:]
    array_key = b"\x1c\x01a\x02\x01\x01\x00\x03\x01x\x01\x01" + bytes(8)
    return (
        data[: files.HEAD_BYTES]
        + aux
        + module
        + hints
        + module_key
        + array_key
        + data[files.HEAD_BYTES : -8]
        + bytes(8)
    )


def rdb_files(rng: Random) -> None:
    """A file is read to its end, or refused with FileError. Its payloads are decoded or refused."""
    data = mutate(rng, rdb_file(rng), WORDS)
    with suppress(files.FileError):
        files.check(data)
    with suppress(files.FileError):
        for item in files.read(data):
            with suppress(rdb.BadFormat, rdb.BadChecksum):
                (rdb.load if isinstance(item, files.Key) else rdb.load_libraries)(item.payload, 1 << 20)
