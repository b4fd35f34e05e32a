"""The MessagePack encoding of peer messages, with extension types for the replies that have no native equivalent.

| extension | reply        | content                                              |
| --------- | ------------ | ---------------------------------------------------- |
| 1         | `Simple`     | the text                                             |
| 2         | `RespError`  | the text                                             |
| 3         | `Verbatim`   | the three-letter format, then the text               |
| 4         | `NullArray`  | empty                                                |
| 5         | `LargeBulk`  | its length (u64); the bytes are sent separately      |
| 6         | `Pairs`      | the encoded list of its elements                     |
| 7         | `OrderedSet` | the encoded list of its items                        |
| 8         | `BigNumber`  | the digits                                           |
| 9         | `PairMap`    | the encoded list of its pairs                        |
| 10        | `Decimal`    | the digits                                           |
| 11        | `ByProtocol` | the encoded list of its RESP2 and RESP3 forms        |

The classes are those of `respkv.replies.reply`, for RESP replies such as simple strings, errors and RESP3 sets and
maps. Decoding produces only these types and MessagePack's own. A Python set arrives as a list.
"""

from __future__ import annotations

from typing import Any

import msgspec

from respkv.replies.reply import (
    NULL_ARRAY,
    BigNumber,
    ByProtocol,
    Decimal,
    LargeBulk,
    NullArray,
    OrderedSet,
    PairMap,
    Pairs,
    RespError,
    Simple,
    Verbatim,
)

_Ext = msgspec.msgpack.Ext


def _to_wire(value: Any) -> Any:
    if isinstance(value, Simple):
        return _Ext(1, value.text)
    if isinstance(value, RespError):
        return _Ext(2, value.text.encode("utf-8", "surrogateescape"))
    if isinstance(value, Verbatim):
        return _Ext(3, value.format + value.text)
    if isinstance(value, NullArray):
        return _Ext(4, b"")
    if isinstance(value, LargeBulk):
        return _Ext(5, value.value_bytes.to_bytes(8, "little"))
    if isinstance(value, Pairs):
        return _Ext(6, encode(value.words))
    if isinstance(value, OrderedSet):
        return _Ext(7, encode(value.items))
    if isinstance(value, BigNumber):
        return _Ext(8, value.text)
    if isinstance(value, PairMap):
        return _Ext(9, encode(value.pairs))
    if isinstance(value, Decimal):
        return _Ext(10, value.text)
    if isinstance(value, ByProtocol):
        return _Ext(11, encode((value.resp2, value.resp3)))
    raise TypeError(f"{type(value).__name__} cannot be sent between nodes")


def _from_wire(code: int, data: memoryview) -> Any:
    if code == 1:
        return Simple(bytes(data))
    if code == 6:
        words = _decode_list(data)
        return Pairs(zip(words[::2], words[1::2], strict=True))
    if code == 7:
        return OrderedSet(_decode_list(data))
    if code == 9:
        return PairMap((key, value) for key, value in _decode_list(data))
    if code == 11:
        resp2, resp3 = _decode_list(data)
        return ByProtocol(resp2, resp3)
    content = bytes(data)  # collections, which may be large, are decoded without this copy
    if code == 2:
        return RespError(content.decode("utf-8", "surrogateescape"))
    if code == 3:
        return Verbatim(content[3:], content[:3])
    if code == 4:
        return NULL_ARRAY
    if code == 5:
        return LargeBulk(int.from_bytes(content, "little"), [])
    if code == 8:
        return BigNumber(content)
    if code == 10:
        return Decimal(content)
    raise ValueError(f"unknown extension {code}")


encode = msgspec.msgpack.Encoder(enc_hook=_to_wire).encode
decode = msgspec.msgpack.Decoder(ext_hook=_from_wire).decode
_decode_list = msgspec.msgpack.Decoder(list[Any], ext_hook=_from_wire).decode
