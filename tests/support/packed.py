"""Builds the compact RDB encodings of small collections that older and newer Redis versions write.

`respkv.keyspace.rdb.packed` decodes them. `tests/compat/test_transfer.py` verifies them against a real redis-server.
"""

from __future__ import annotations

from struct import pack
from typing import Any, NamedTuple

from respkv.keyspace.rdb import crc64
from respkv.keyspace.rdb.packed import pack_listpack as listpack
from respkv.keyspace.rdb.strings import encode_length
from respkv.keyspace.values import HASH, LIST, SET, SORTED_SET

_INT_BYTES = (1, 2, 3, 4, 8)


def payload(code: int, body: bytes, version: int = 10) -> bytes:
    """Returns the DUMP payload for a value with RDB type `code` and encoding `body`."""
    head = bytes((code,)) + body + version.to_bytes(2, "little")
    return head + crc64(head).to_bytes(8, "little")


def plain(value: bytes) -> bytes:
    """Encodes a length-prefixed, uncompressed string."""
    return encode_length(len(value)) + value


def _number(item: bytes) -> int | None:
    digits = item.removeprefix(b"-")
    if not digits.isdigit() or b"%d" % int(item) != item or not -(1 << 63) <= int(item) < 1 << 63:
        return None
    return int(item)


def _signed(number: int, sizes: tuple[int, ...]) -> tuple[int, bytes]:
    size = next(size for size in sizes if -(1 << 8 * size - 1) <= number < 1 << 8 * size - 1)
    return size, number.to_bytes(size, "little", signed=True)


def ziplist(items: list[bytes]) -> bytes:
    entries, before, last = b"", 0, 0
    for item in items:
        last = len(entries)
        entries += (bytes((before,)) if before < 254 else b"\xfe" + before.to_bytes(4, "little")) + _ziplist_item(item)
        before = len(entries) - last
    return pack("<IIH", len(entries) + 11, last + 10, min(len(items), 65535)) + entries + b"\xff"


def _ziplist_item(item: bytes) -> bytes:
    number, length = _number(item), len(item)
    if number is not None and 0 <= number < 13:
        return bytes((0xF1 + number,))
    if number is not None:
        size, data = _signed(number, _INT_BYTES)
        return bytes(({1: 0xFE, 2: 0xC0, 3: 0xF0, 4: 0xD0, 8: 0xE0}[size],)) + data
    if length < 64:
        return bytes((length,)) + item
    if length < 1 << 14:
        return (0x4000 | length).to_bytes(2, "big") + item
    return b"\x80" + length.to_bytes(4, "big") + item


def intset(numbers: list[int]) -> bytes:
    size = max((_signed(number, (2, 4, 8))[0] for number in numbers), default=2)
    body = b"".join(number.to_bytes(size, "little", signed=True) for number in sorted(numbers))
    return pack("<II", size, len(numbers)) + body


def zipmap(words: list[bytes], unused: int = 0) -> bytes:
    """Encodes alternating fields and values as a zipmap, with `unused` bytes of padding after each value."""
    found = bytes((min(len(words) // 2, 254),))
    for at, word in enumerate(words):
        length = len(word)
        found += bytes((length,)) if length < 254 else b"\xfe" + length.to_bytes(4, "little")
        found += bytes((unused,)) + word + b"x" * unused if at % 2 else word
    return found + b"\xff"


ITEMS = [
    b"", b"a", b"0", b"12", b"13", b"-1", b"127", b"128", b"-128", b"-129", b"4095", b"4096", b"-4096", b"-4097",
    b"007", b"32767", b"32768", b"-8388608", b"8388608", b"2147483648", b"-9223372036854775808", b"9223372036854775808",
    b"-0", b"x" * 63, b"x" * 64, b"x" * 125, b"x" * 126, b"x" * 253, b"x" * 4095, b"x" * 4096, b"x" * 16382,
    b"x" * 16384, b"end",
]  # fmt: skip
INTEGERS = [item for item in ITEMS if item.lstrip(b"-").isdigit() and b"%d" % int(item) == item and len(item) < 19]
PAIRS = dict(zip(ITEMS, reversed(ITEMS), strict=True))
SCORES = {b"a": 1.5, b"b": -2.0, b"": float("inf"), b"5": -1e300, b"c": 0.1}
FLAT = [word for pair in PAIRS.items() for word in pair]
FLAT_SCORES = [word for member, score in SCORES.items() for word in (member, repr(score).encode())]
TEXT_SCORES = b"".join(plain(member) + plain(repr(score).encode()) for member, score in SCORES.items())


class Form(NamedTuple):
    code: int
    body: bytes  # the bytes after the type code
    type: int
    content: Any

    def __str__(self) -> str:
        return f"{self.code} of {len(self.body)} bytes"


FORMS = [Form(*row) for row in (
    (3, b"\x05" + TEXT_SCORES.replace(b"\x03inf", b"\xfe"), SORTED_SET, SCORES),
    (3, b"\x01\x01a\xff", SORTED_SET, {b"a": float("-inf")}),
    (9, plain(zipmap(FLAT)), HASH, PAIRS),
    (9, plain(zipmap([b"f", b"v", b"g", b"w"], unused=3)), HASH, {b"f": b"v", b"g": b"w"}),
    (10, plain(ziplist(ITEMS)), LIST, ITEMS),
    (11, plain(intset(list(map(int, INTEGERS)))), SET, sorted(INTEGERS, key=int)),
    (11, plain(intset([-3, 5])), SET, [b"-3", b"5"]),
    (12, plain(ziplist(FLAT_SCORES)), SORTED_SET, SCORES),
    (13, plain(ziplist(FLAT)), HASH, PAIRS),
    (14, b"\x03" + plain(ziplist(ITEMS)) + plain(ziplist([])) + plain(ziplist([b"z"])), LIST, [*ITEMS, b"z"]),
    (16, plain(listpack(FLAT)), HASH, PAIRS),
    (17, plain(listpack(FLAT_SCORES)), SORTED_SET, SCORES),
    (18, b"\x03\x02" + plain(listpack(ITEMS)) + b"\x01\x01z\x02" + plain(listpack([])), LIST, [*ITEMS, b"z"]),
    (20, plain(listpack(ITEMS)), SET, ITEMS),
    (20, plain(listpack([b"%d" % number for number in range(70_000)])), SET, [b"%d" % n for n in range(70_000)]),
)]  # fmt: skip
