"""The compact encodings in which Redis stores small collections. In RDB, each is written as one string.

| encoding | since | header                                        | each entry                                     |
| -------- | ----- | --------------------------------------------- | ---------------------------------------------- |
| listpack | 7.0   | u32 bytes, u16 entries                        | code, item, length of both                     |
| ziplist  | 2.2   | u32 bytes, u32 tail offset, u16 entries       | length of the previous entry, code, item       |
| intset   | 2.2   | u32 bytes per integer, u32 integers           | an integer, in ascending order                 |
| zipmap   | 2.0   | u8 pairs                                      | length, field, length, u8 unused bytes, value  |

All but the intset end with 0xFF. Integers are little endian unless stated otherwise. A count of 65,535 entries, or of
254 pairs, means that many or more. Every function raises `BadFormat` for input that Redis would reject, and a parser
also does so as soon as it finds more than `items_max` elements.

Each listpack entry ends with its own length, the back-length. For entries of exactly 2^14 - 1, 2^21 - 1 and 2^28 - 1
bytes there are two encodings: Redis 7.0 pads the back-length with a leading zero byte, and Redis 8.8 and Valkey 9.1 do
not. Each of these servers accepts only its own encoding, and no bytes are valid as both. We read both.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import ge
from struct import Struct, unpack_from
from typing import Final

from respkv.keyspace.rdb.strings import UNLIMITED, BadFormat, Reader, TooLarge

_END: Final = 0xFF
_MANY: Final = 0xFFFF
_LISTPACK: Final = Struct("<IH")
_ZIPLIST: Final = Struct("<IIH")
_INTSET: Final = Struct("<II")
_INTSET_CODES: Final = {2: "h", 4: "i", 8: "q"}
_LISTPACK_INTEGERS: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}  # code to bytes
_ZIPLIST_INTEGERS: Final = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}
_LONG_ENTRY: Final = 254  # in a ziplist, a 32-bit length of the previous entry follows this byte
_PADDED_LENGTHS: Final = frozenset((1 << bits) - 1 for bits in (14, 21, 28))
UNPORTABLE_ITEM_BYTES: Final = frozenset(length - 5 for length in _PADDED_LENGTHS)
"""The string lengths for which Redis 7.0 and Redis 8.8 encode the listpack back-length differently."""
_SMALL_INTEGERS: Final = [b"%d" % number for number in range(0x80)]
_ZIPMAP_MANY: Final = 254
_ZIPMAP_LONG: Final = 254


Parse = Callable[[bytes, int], list[bytes]]


def unpack(source: Reader, parse: Parse) -> list[bytes]:
    """Reads a string that holds a compact encoding from the RDB input `source`, and returns its elements. `parse` is
    that encoding's parser, such as `zipmap`."""
    data = source.string()
    count = _deduct_items(source, parse, data)
    source.pace(len(data))
    return parse(data, count)


def reserve(source: Reader, parse: Parse) -> Callable[[], list[bytes]]:
    """Reads a string that holds a compact encoding, deducts its element count from the budget `source.available_items`,
    and returns a function that parses it.

    Parsing is slow, so a caller with many such strings reserves all of them before it parses any. Raises `TooLarge` if
    the budget is exceeded.
    """
    data = source.string()
    count = _deduct_items(source, parse, data)

    def elements() -> list[bytes]:
        source.pace(len(data))
        return parse(data, count)

    return elements


def _deduct_items(source: Reader, parse: Parse, data: bytes) -> int:
    """Deducts and returns a bound for the number of elements: the header's count if it is exact, else what fits."""
    if parse is intset:
        count = min(int.from_bytes(data[4:8], "little"), len(data))
    elif parse is zipmap:
        count = len(data)
    elif (count := int.from_bytes(data[4:6] if parse is listpack else data[8:10], "little")) == _MANY:
        count = len(data) // 2
    source.available_items -= count
    if source.available_items < 0:
        raise TooLarge
    return count


def _integer(data: bytes, start: int, end: int) -> bytes:
    return b"%d" % int.from_bytes(data[start:end], "little", signed=True)


def listpack(data: bytes, items_max: int = UNLIMITED) -> list[bytes]:
    last = len(data) - 1
    if last < _LISTPACK.size or data[last] != _END:
        raise BadFormat
    size, count = _LISTPACK.unpack_from(data)
    at, found = _LISTPACK.size, []
    try:
        for _ in range(items_max):
            code = data[at]
            if code < 0x80:
                length = 1
                found.append(_SMALL_INTEGERS[code])
            elif code < 0xC0:
                length = code - 0x7F
                found.append(data[at + 1 : at + length])
            elif code < 0xE0:
                length = 2
                number = (code & 0x1F) << 8 | data[at + 1]
                found.append(b"%d" % (number - (number >> 12 << 13)))
            elif code < 0xF0:
                length = 2 + ((code & 0xF) << 8 | data[at + 1])
                found.append(data[at + 2 : at + length])
            elif code == 0xF0:
                length = 5 + int.from_bytes(data[at + 1 : at + 5], "little")
                found.append(data[at + 5 : at + length])
            elif code in _LISTPACK_INTEGERS:
                length = 1 + _LISTPACK_INTEGERS[code]
                found.append(_integer(data, at + 1, at + length))
            else:
                break
            at += length
            if data[at] == length and length < 0x80:
                at += 1
            elif data.startswith(back := _back_length(length, padded=data[at] == 0), at):
                at += len(back)
            else:
                raise BadFormat
    except IndexError:  # an entry extends beyond the end
        raise BadFormat from None
    if at != last or size != len(data) or count not in (len(found), _MANY):
        raise BadFormat
    return found


def _back_length(length: int, *, padded: bool) -> bytes:
    """Encodes the length of an entry so that it can be read from right to left, 7 bits per byte."""
    if length < 0x80:
        return bytes((length,))
    more = (length.bit_length() - 1) // 7 + (padded and length in _PADDED_LENGTHS)
    return bytes((length >> 7 * more, *(length >> 7 * each & 0x7F | 0x80 for each in range(more - 1, -1, -1))))


def pack_listpack(items: Sequence[bytes], *, padded: bool = True) -> bytes:
    """Builds a listpack. `padded` selects the back-lengths of Redis 7.0 rather than those of Redis 8.8."""
    entries = b"".join([_listpack_entry(item, padded) for item in items])
    size = _LISTPACK.size + len(entries) + 1
    return _LISTPACK.pack(size, min(len(items), _MANY)) + entries + bytes((_END,))


def _listpack_entry(item: bytes, padded: bool) -> bytes:
    number, length = _number(item), len(item)
    if number is not None and 0 <= number < 0x80:
        entry = bytes((number,))
    elif number is not None and -4096 <= number < 4096:
        entry = (0xC000 | number & 0x1FFF).to_bytes(2, "big")
    elif number is not None:
        bits = (number if number >= 0 else ~number).bit_length() + 1
        code, size = next((code, size) for code, size in _LISTPACK_INTEGERS.items() if bits <= 8 * size)
        entry = bytes((code,)) + number.to_bytes(size, "little", signed=True)
    elif length < 0x40:
        entry = bytes((0x80 | length,)) + item
    elif length < 0x1000:
        entry = (0xE000 | length).to_bytes(2, "big") + item
    else:
        entry = b"\xf0" + length.to_bytes(4, "little") + item
    return entry + _back_length(len(entry), padded=padded)


def _number(item: bytes) -> int | None:
    """Parses `item` as an integer; None if it is not the canonical spelling of a 64-bit integer."""
    if len(item) > 20 or not item.removeprefix(b"-").isdigit():
        return None
    number = int(item)
    return number if b"%d" % number == item and -1 << 63 <= number < 1 << 63 else None


def ziplist(data: bytes, items_max: int = UNLIMITED) -> list[bytes]:
    last = len(data) - 1
    if last < _ZIPLIST.size or data[last] != _END:
        raise BadFormat
    size, tail, count = _ZIPLIST.unpack_from(data)
    at, before, found = _ZIPLIST.size, _ZIPLIST.size, []
    while at < last:
        length, start = data[at], at
        at += 1
        if length == _LONG_ENTRY:
            length = int.from_bytes(data[at : at + 4], "little")
            at += 4
        if length != start - before or data[start] == _END or at >= last:
            raise BadFormat
        before, code = start, data[at]
        if code < 0x40:
            end = at + 1 + code
            item = data[at + 1 : end]
        elif code < 0x80:
            end = at + 2 + ((code & 0x3F) << 8 | data[at + 1])
            item = data[at + 2 : end]
        elif code < 0xC0:
            end = at + 5 + int.from_bytes(data[at + 1 : at + 5], "big")
            item = data[at + 5 : end]
        elif code in _ZIPLIST_INTEGERS:
            end = at + 1 + _ZIPLIST_INTEGERS[code]
            item = _integer(data, at + 1, end)
        elif 0xF0 < code < 0xFE:
            end = at + 1
            item = b"%d" % (code - 0xF1)
        else:
            raise BadFormat
        if end > last:
            raise BadFormat
        at = end
        found.append(item)
        if len(found) > items_max:
            raise BadFormat
    if size != len(data) or (found and tail != before) or tail > last or count not in (len(found), _MANY):
        raise BadFormat
    return found


def intset(data: bytes, items_max: int = UNLIMITED) -> list[bytes]:
    if len(data) < _INTSET.size:
        raise BadFormat
    size, count = _INTSET.unpack_from(data)
    if size not in _INTSET_CODES or len(data) != _INTSET.size + size * count:
        raise BadFormat
    if count > items_max:
        raise BadFormat
    numbers = unpack_from(f"<{count}{_INTSET_CODES[size]}", data, _INTSET.size)
    if any(map(ge, numbers, numbers[1:])):
        raise BadFormat
    return [b"%d" % number for number in numbers]


def zipmap(data: bytes, items_max: int = UNLIMITED) -> list[bytes]:
    """Parses a zipmap into alternating fields and values."""
    last = len(data) - 1
    if last < 1 or data[last] != _END:
        raise BadFormat
    at, found = 1, []
    while at < last:
        for unused in (0, 1):
            length = data[at]
            at += 1
            if length == _ZIPMAP_LONG:
                length = int.from_bytes(data[at : at + 4], "little")
                at += 4
            if length == _END or at + unused >= len(data):
                raise BadFormat
            gap = data[at] if unused else 0
            at += unused
            found.append(data[at : at + length])
            at += length + gap
            if at > last:
                raise BadFormat
        if len(found) > items_max:
            raise BadFormat
    if data[0] not in (len(found) // 2, _ZIPMAP_MANY):
        raise BadFormat
    return found
