"""DUMP payloads: every encoding matches Redis byte for byte, and a corrupt or malicious payload is rejected safely."""

from __future__ import annotations

import random
from base64 import b64decode
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from respkv.keyspace.collections.streams import CONSUMER, GROUP, PENDING
from respkv.keyspace.rdb import BadChecksum, BadFormat, TooLarge, Value, crc64, dump, load, packed, streams
from respkv.keyspace.rdb.strings import Reader, encode_length, encode_string
from respkv.keyspace.rdb.values import skip_value
from respkv.keyspace.values import HASH, LIST, SET, SORTED_SET, STREAM, STRING
from tests.support.packed import FORMS, Form, intset, listpack, payload, plain, ziplist, zipmap

LIMIT = 1 << 20


def payload_of(body: bytes, version: int = 10) -> bytes:
    return payload(body[0], body[1:], version)


def dump_string(value: bytes) -> bytes:
    return dump(STRING, value)


def load_string(payload: bytes) -> bytes:
    value = load(payload, LIMIT)
    assert value.type == STRING
    assert type(value.content) is bytes
    return value.content


def test_the_checksum_matches_redis() -> None:
    assert crc64(b"123456789") == 0xE9C6D914C4B8D9CA  # crc64.c


@pytest.mark.parametrize(
    ("value", "body"),
    [
        (b"foo", b"\x00\x03foo"),
        (b"", b"\x00\x00"),
        (b"0", b"\x00\xc0\x00"),
        (b"-128", b"\x00\xc0\x80"),
        (b"128", b"\x00\xc1\x80\x00"),
        (b"-32769", b"\x00\xc2\xff\x7f\xff\xff"),
        (b"2147483647", b"\x00\xc2\xff\xff\xff\x7f"),
        (b"2147483648", b"\x00\x0a2147483648"),
        (b"01", b"\x00\x0201"),
        (b" 1", b"\x00\x02 1"),
        (b"1_0", b"\x00\x031_0"),
        (b"a" * 20, b"\x00\x14" + b"a" * 20),
        (b"a" * 100, b"\x00\xc3\x09\x40\x64\x01aa\xe0\x57\x00\x01aa"),
    ],
)
def test_strings_are_encoded_as_redis_encodes_them(value: bytes, body: bytes) -> None:
    assert dump_string(value) == payload_of(body)
    assert load_string(dump_string(value)) == value


@pytest.mark.parametrize("size", [21, 63, 64, 16383, 16384, 300_000])
def test_incompressible_strings_round_trip_with_every_length_encoding(size: int) -> None:
    value = random.Random(size).randbytes(size)
    payload = dump_string(value)
    assert len(payload) == size + 11 + (1 if size < 64 else 2 if size < 16384 else 5)
    assert load_string(payload) == value


@given(value=st.binary(max_size=300), unit=st.binary(min_size=1, max_size=4), times=st.integers(0, 5000))
def test_strings_round_trip(value: bytes, unit: bytes, times: int) -> None:
    for stored in (value, unit * times, value + unit * times):
        assert load_string(dump_string(stored)) == stored


@given(body=st.binary(min_size=1, max_size=60))
def test_arbitrary_bytes_are_decoded_or_rejected(body: bytes) -> None:
    with pytest.raises(BadChecksum):
        load(body + b"\xff\xff" + bytes(8), LIMIT)
    try:
        value = load(payload_of(body), LIMIT)
    except BadFormat:
        return
    content = value.content.items() if isinstance(value.content, dict) else value.content
    assert load(dump(value.type, content), LIMIT) == value


@given(value=st.binary(max_size=60), where=st.integers(0, 10_000), bit=st.integers(0, 7))
def test_a_flipped_bit_is_detected(value: bytes, where: int, bit: int) -> None:
    payload = bytearray(dump_string(value))
    payload[where % len(payload)] ^= 1 << bit
    with pytest.raises(BadChecksum):
        load_string(bytes(payload))


def test_newer_versions_are_refused_and_older_ones_read() -> None:
    for version in (6, 11, 12, 15, 80):
        assert load_string(payload_of(b"\x00\x01a", version)) == b"a"
    for version in (16, 79, 83, 0x0A00):
        with pytest.raises(BadChecksum):
            load_string(payload_of(b"\x00\x01a", version))


@pytest.mark.parametrize(
    "body",
    [
        b"\x00", b"\x01\x01a", b"\x06", b"\x0f\x00", b"\xff",
        b"\x00\x02a", b"\x00\x40", b"\x00\x80\x00\x00", b"\x00\x82\x01a", b"\x00\xc4\x01",
        b"\x00\x81" + b"\xff" * 8, b"\x00\xc2\xff", b"\x00\xc3\x02", b"\x00\xc3\xc0\x01a", b"\x00\xc3\x03\x04\x01ab",
        b"\x00\xc3\x04\x04\x20\xff\xff\xff", b"\x00\xc3\x02\x80\x00\x0f\xff\xff\x00a",
        b"\x00\xc3\x02\x81" + b"\xff" * 8 + b"\x00a", b"\x00\xc3\x00\x00", b"\x00\xc3\x04\x01\x02abc",
    ],
)  # fmt: skip
def test_a_malformed_payload_with_a_valid_checksum_is_bad_format(body: bytes) -> None:
    with pytest.raises(BadFormat):
        load_string(payload_of(body))


def test_a_small_payload_cannot_allocate_much_memory() -> None:
    bomb = dump_string(bytes(2 * LIMIT))
    assert len(bomb) < LIMIT // 16
    with pytest.raises(BadFormat):
        load_string(bomb)
    half = dump_string(bytes(LIMIT // 2 + 1))[1:-10]
    with pytest.raises(BadFormat):
        load(payload(1, b"\x02" + half + half), LIMIT)


# --- collections


@pytest.mark.parametrize("form", FORMS, ids=str)
def test_every_redis_encoding_is_decoded(form: Form) -> None:
    code, body, value_type, content = form
    assert load(payload(code, body), LIMIT) == Value(value_type, content)


@pytest.mark.parametrize("form", FORMS, ids=str)
def test_every_encoding_can_be_skipped(form: Form) -> None:
    source = Reader(form.body + b"more", 0, len(form.body) + 4, version=10, available_bytes=LIMIT)
    skip_value(form.code, source)
    assert source.take(4) == b"more"


items = st.one_of(st.binary(max_size=30), st.integers(-(1 << 70), 1 << 70).map(b"%d".__mod__), st.just(b"x" * 300))


@given(
    members=st.lists(items, min_size=1, unique=True),
    pairs=st.dictionaries(items, items, min_size=1),
    scores=st.dictionaries(items, st.floats(allow_nan=False), min_size=1),
)
def test_collections_round_trip(members: list[bytes], pairs: dict[bytes, bytes], scores: dict[bytes, float]) -> None:
    assert load(dump(LIST, members * 2), LIMIT) == Value(LIST, members * 2)
    assert load(dump(SET, members), LIMIT) == Value(SET, members)
    assert load(dump(HASH, pairs.items()), LIMIT) == Value(HASH, pairs)
    assert load(dump(SORTED_SET, scores.items()), LIMIT) == Value(SORTED_SET, scores)


LATER = 1_700_000_000_000
BASE = LATER.to_bytes(8, "little")
FIELDS = {b"a": b"1", b"b": b"2", b"c": b""}
EXPIRING = Value(HASH, FIELDS, {b"a": LATER, b"c": LATER + 99})
NEVER = b"\xff" * 8
AS_WORDS = [b"a", b"1", b"%d" % LATER, b"b", b"2", b"0", b"c", b"", b"%d" % (LATER + 99)]


@pytest.mark.parametrize(
    ("code", "body", "version"),
    [
        (24, BASE + b"\x03\x01\x01a\x011\x00\x01b\x012\x40\x64\x01c\x00", 12),
        (25, BASE + plain(listpack(AS_WORDS)), 12),
        (22, b"\x03\x01a\x011" + BASE + b"\x01b\x012" + NEVER + b"\x01c\x00" + (LATER + 99).to_bytes(8, "little"), 80),
    ],
)
def test_field_expiries_are_decoded(code: int, body: bytes, version: int) -> None:
    assert load(payload(code, body, version), LIMIT) == EXPIRING
    for other in (10, 12, 80):
        if (other == 80) != (version == 80):  # Redis and Valkey assign this code differently
            with pytest.raises(BadFormat):
                load(payload(code, body, other), LIMIT)


def test_field_expiries_are_encoded_as_in_redis_7_4() -> None:
    written = dump(HASH, FIELDS.items(), EXPIRING.expiries)
    assert written == payload(24, BASE + b"\x03\x01\x01a\xc0\x01\x00\x01b\xc0\x02\x40\x64\x01c\x00", 12)
    assert load(written, LIMIT) == EXPIRING


NAN = b"\0\0\0\0\0\0\xf8\x7f"
ENTRY = listpack([b"a"])


@pytest.mark.parametrize(
    ("code", "body"),
    [
        *((code, b"\x00") for code in range(1, 6)), *((code, b"") for code in range(22)),
        (1, b"\x81" + b"\xff" * 8 + b"\x01a"), (1, b"\xc0\x01\x01a"), (2, b"\x02\x01a\x01a"),
        (4, b"\x02\x01a\x01b\x01a\x01c"), (4, b"\x01\x01a"), (5, b"\x01\x01a" + NAN), (5, b"\x01\x01a" + bytes(7)),
        (5, b"\x02" + (b"\x01a" + bytes(8)) * 2), (3, b"\x01\x01a\xfd"), (3, b"\x01\x01a\x01x"),
        (9, plain(zipmap([]))), (9, plain(b"\x02" + zipmap([b"a", b"b"])[1:])), (9, plain(zipmap([b"a", b"b"] * 2))),
        (9, plain(b"\x01\xfe\xff\xff\xff\xffab\xff")), (9, plain(b"\x01\x01a\xff")),
        (9, plain(b"\x01\x01a\x09\x00b\xff")), (10, plain(ziplist([]))), (10, plain(ziplist([b"a"])[:-1])),
        (10, plain(ziplist([b"a", b"b"]).replace(b"\x03", b"\x02"))),
        (11, plain(intset([]))), (11, plain(intset([1, 2])[:-1])), (11, plain(intset([1]) + b"\0\0")),
        (11, plain(b"\x02\0\0\0\x02\0\0\0\x02\0\x01\0")), (11, plain(b"\x03\0\0\0\x01\0\0\0\x02\0\x01")),
        (12, plain(ziplist([b"a", b"x"]))), (13, plain(ziplist([b"a"]))), (13, plain(ziplist([b"a", b"b"] * 2))),
        (14, b"\x01" + plain(ziplist([]))), (14, b"\x01\x00"), (16, plain(listpack([b"a", b"b", b"c"]))),
        (17, plain(listpack([b"a", b"nan"]))), (18, b"\x01\x03" + plain(ENTRY)), (18, b"\x01\x01\x00"),
        (20, plain(listpack([b"a", b"a"]))), (20, plain(ENTRY[:-2] + b"\x03\xff")), (20, plain(ENTRY[:-1] + b"\x00")),
        (20, plain(b"\x09" + ENTRY[1:])), (20, plain(ENTRY[:4] + b"\x02" + ENTRY[5:])),
        (24, BASE + b"\x00"), (24, BASE + b"\x02" + b"\x01\x01a\x011" * 2), (24, NEVER[:7] + b"\x7f\x01\x01\x01a\x011"),
        (25, BASE + plain(listpack(AS_WORDS[:2]))), (25, BASE + plain(listpack([b"a", b"b", b"c"]))),
        (20, plain(b"\x09\0\0\0\x01\0\xbf\x01\xff")), (20, plain(b"\x09\0\0\0\x01\0\xf5\x01\xff")),
    ],
)  # fmt: skip
def test_inconsistent_collections_are_bad_format(code: int, body: bytes) -> None:
    with pytest.raises(BadFormat):
        load(payload(code, body), LIMIT)


def test_streams_of_redis_8_are_read() -> None:
    """The payloads are from redis-server 8.8: one has idempotent producers, and one an entry released by XNACK."""
    produced = b64decode(
        "GwEQAAABoqSL0eoAAAAAAAAAAMMpMxEzAAAAFAADAQABAQGBZgIAAQIgCgUAAYF2AgRgCiAVwAoAAmAKAQH/A4EAAAGipIvR6gKB"
        "AAABoqSL0eoAAAADAEBkQGQCBHBpZDECBGlpZDGBAAABoqSL0eoABGlpZDKBAAABoqSL0eoBBHBpZDIBEG6Vcp7nJ/CBSu3/ulVz"
        "AHmBAAABoqSL0eoCAwA="
    )
    _, entries, rows = load(payload_of(produced, 14), 1000).content
    assert [fields for _, fields in entries] == [[b"f", b"v"]] * 3
    assert rows == []

    released = b64decode(
        "GwEQAAAAAAAAAAEAAAAAAAAAAcMnMBEwAAAAFAADAQABAQGBYQIAAQIgCkAMAAQgCQAB4AAJQBUgEwEB/wMDAQEBAAADAQFnAwED"
        "AwAAAAAAAAABAAAAAAAAAAEAAAAAAAAAAAEAAAAAAAAAAgAAAAAAAAAB7tGLpKIBAAABAAAAAAAAAAMAAAAAAAAAAQAAAAAAAAAA"
        "AQECYzHu0YukogEAAO7Ri6SiAQAAAQAAAAAAAAACAAAAAAAAAAECAAAAAAAAAAEAAAAAAAAAAQAAAAAAAAADAAAAAAAAAAFAZEBk"
        "AAAA"
    )
    value = load(payload_of(released, 14), 1000)
    assert [row[0] for key, row in value.content[2] if len(key) == 21] == [b"", b"c1", b""]
    assert load(dump(value.type, value.content), 1000) == value


def test_entries_read_is_derived_for_old_stream_encodings() -> None:
    """Redis 5 and 6 do not store how many entries a group has read."""
    ids = [number.to_bytes(8, "big") + bytes(8) for number in range(10)]
    body = [encode_length(1), streams._node([(ids[5], [b"f", b"1"]), (ids[6], [b"f", b"2"])]), encode_length(2)]
    body += [streams._pair(ids[8]), encode_length(5)]
    for name, last_id in zip(b"abcde", (ids[0], ids[4], ids[5], ids[6], ids[8]), strict=True):
        body += [encode_string(bytes((name,))), streams._pair(last_id), encode_length(0), encode_length(0)]
    _, _, rows = load(payload(15, b"".join(body), 9), 1 << 20).content
    assert [row[2] for _, row in rows] == [0, 0, 1, None, 2]


@pytest.mark.parametrize(
    ("entry_bytes", "of_redis_7", "of_redis_8"),
    [
        (127, "7f", "7f"),
        (128, "0180", "0180"),
        (16382, "7ffe", "7ffe"),
        (16383, "00ffff", "7fff"),
        (16384, "018080", "018080"),
        (2097150, "7ffffe", "7ffffe"),
        (2097151, "00ffffff", "7fffff"),
        (2097152, "01808080", "01808080"),
    ],
)
def test_both_encodings_of_a_listpack_back_length_are_read(entry_bytes: int, of_redis_7: str, of_redis_8: str) -> None:
    item = b"x" * (entry_bytes - (2 if entry_bytes < 4096 else 5))
    for padded, back_length in ((True, of_redis_7), (False, of_redis_8)):
        data = packed.pack_listpack([item, b"0"], padded=padded)
        assert data.endswith(b"x" + bytes.fromhex(back_length) + b"\x00\x01\xff")
        assert packed.listpack(data) == [item, b"0"]


GROUP_1 = (1).to_bytes(4, "big")


def stream_of(fields: list[bytes], count: int, consumer: bytes, released: int = 0) -> list[Any]:
    """A stream with a group named "", in which all entries are pending. XNACK has released the first `released`."""
    ids = [number.to_bytes(16, "big") for number in range(1, count + 1)]
    rows = [(GROUP, [1, ids[-1], count]), (CONSUMER + GROUP_1 + consumer, [LATER, LATER])]
    rows += [(PENDING + GROUP_1 + each, [b"", 0, 1]) for each in ids[:released]]
    rows += [(PENDING + GROUP_1 + each, [consumer, LATER, 1]) for each in ids[released:]]
    return [[ids[-1], bytes(16), count, 1], [(each, fields) for each in ids], rows]


@pytest.mark.parametrize(("released", "code"), [(0, streams.CODE), (1, streams.CODE_WITH_RELEASED)])
def test_a_consumer_with_an_empty_name_owns_its_entries(released: int, code: int) -> None:
    content = stream_of([b"", b""], 3, b"", released)
    written = dump(STREAM, content)
    assert written[0] == code
    assert load(written, LIMIT).content == content


def test_a_consumer_that_was_never_active_round_trips() -> None:
    content = stream_of([b"f", b"v"], 1, b"c", released=1)
    content[2][1][1][1] = 0
    written = dump(STREAM, content)
    assert b"\x01c" + BASE + NEVER in written
    assert load(written, LIMIT).content == content


@pytest.mark.parametrize(
    ("field", "consumer"), [(b"f" * 50_000, b"c"), (b"f", b"c" * 50_000)], ids=["field", "consumer"]
)
def test_names_that_a_stream_repeats_count_towards_the_limit(field: bytes, consumer: bytes) -> None:
    with pytest.raises(TooLarge):
        load(dump(STREAM, stream_of([field, b"v"], 100, consumer)), LIMIT)


@pytest.mark.parametrize("form", [form for form in FORMS if form.code > 3], ids=str)
def test_packed_elements_count_towards_the_limit(form: Form) -> None:
    with pytest.raises(TooLarge):
        load(payload(form.code, form.body), LIMIT, items_max=len(form.content) - 2)


def test_a_sorted_set_has_members_of_every_encoding_and_cannot_be_truncated() -> None:
    scores = {b"": 0.5, b"short": -1.0, b"-300": 2.0, b"packed" * 9: 1e300, bytes(range(70)): float("inf"), b"z": 3.0}
    dumped = dump(SORTED_SET, scores.items())
    assert load(dumped, LIMIT).content == scores
    body = dumped[1:-10]
    skip_value(dumped[0], source := Reader(body, 0, len(body), version=10, available_bytes=0))
    assert source.at == len(body)
    for end in range(len(body)):
        with pytest.raises(BadFormat):
            load(payload(dumped[0], body[:end]), LIMIT)
        with pytest.raises(BadFormat):
            skip_value(dumped[0], Reader(body, 0, end, version=10, available_bytes=0))


def test_too_many_elements_are_refused_before_any_is_parsed() -> None:
    node = b"\x02" + encode_string(listpack([b"1"] * 1000))
    bomb = payload(18, encode_length(100) + node * 100)
    parsed: list[None] = []
    with pytest.raises(TooLarge):
        load(bomb, LIMIT, 99_999, check=lambda: parsed.append(None))
    assert not parsed
    assert len(load(bomb, LIMIT, 100_000, check=lambda: parsed.append(None)).content) == 100_000
    assert len(parsed) == 50


@pytest.mark.parametrize("form", FORMS, ids=str)
def test_a_small_value_is_loaded_without_a_chance_of_suspension(form: Form) -> None:
    checks: list[None] = []
    load(payload(form.code, form.body), LIMIT, check=lambda: checks.append(None))
    assert len(checks) <= len(form.body) // 4000
