"""DUMP payloads of Redis's module type ReJSON-RL, built without respkv's encoder."""

from __future__ import annotations

import struct

from tests.support.packed import payload, plain

REJSON_ID = 0x45E25238DF912C00
"""The module ID of ReJSON-RL in Redis's RDB files, with the encoding version 0."""


def module_payload(version: int, fields: bytes, module_id: int = REJSON_ID) -> bytes:
    return payload(7, b"\x81" + (module_id + version).to_bytes(8) + fields + b"\0")


def string_field(data: bytes) -> bytes:
    return b"\x05" + plain(data)


def number_fields(*numbers: int) -> bytes:
    return b"".join(b"\x02\x81" + (number % (1 << 64)).to_bytes(8) for number in numbers)


def cbor_payload(hexadecimal: str) -> bytes:
    return module_payload(4, string_field(bytes.fromhex(hexadecimal)))


TEXT = '{"é":[null,true,false,-2,1.5,"x"],"b":{}}'.encode()
_VERSION_0 = (
    *(number_fields(32, 2, 128), string_field("é".encode())),
    *(number_fields(64, 6, 1, 16), string_field(b"1"), number_fields(16), string_field(b"0")),
    *(number_fields(8, -2, 4), b"\x04" + struct.pack("<d", 1.5), number_fields(2), string_field(b"x")),
    *(number_fields(128), string_field(b"b"), number_fields(32, 0)),
)
DOCUMENT_PAYLOADS = (
    module_payload(0, b"".join(_VERSION_0)),
    module_payload(2, string_field(TEXT) + number_fields(0)),
    module_payload(2, string_field(TEXT) + number_fields(1) + string_field(b"key") + string_field(b"index")),
    module_payload(3, string_field(TEXT.replace(b",", b", "))),
    cbor_payload("a2 62c3a9 86 f6 f5 f4 21 f93e00 6178 6162 a0"),
)
"""`TEXT` in every encoding version."""
