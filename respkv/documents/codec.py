"""Parses and prints JSON.

Members keep their order. Integers and floats stay distinct, and a float prints in the shortest form that parses back to
it. As in Redis, an integer beyond 64 bits becomes a float, and NaN, infinity, invalid UTF-8 and unpaired surrogates are
errors.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable
from functools import partial
from itertools import accumulate
from typing import Any, Final, TypeAlias

import msgspec

from respkv.documents import pieces
from respkv.replies import errors
from respkv.replies.reply import RespError

Json: TypeAlias = "dict[str, Json] | list[Json] | str | int | float | bool | None"
Printer: TypeAlias = Callable[[Json], bytes]

DOCUMENT_BYTES_MAX: Final = 32 << 20
DEPTH_MAX: Final = 128
"""The number of arrays and objects that may enclose each other."""
OUTPUT_BYTES_MAX: Final = 4 * DOCUMENT_BYTES_MAX
"""The limit on the printed matches of one document, which may overlap or repeat."""
INPUT_BYTES_MAX: Final = OUTPUT_BYTES_MAX
"""The limit on a text with its white space and escapes. Whatever JSON.GET has indented can be parsed again."""
ONE_STEP_BYTES_MAX: Final = 512 << 10
"""A larger value is parsed and printed in steps. This much takes at most about 50 ms."""
INTEGERS: Final = range(-(1 << 63), 1 << 64)

_CHECK_EVERY: Final = 4096
_PIECES_BYTES_MAX: Final = DOCUMENT_BYTES_MAX * 3 // 2  # leaves room for the brackets and placeholders of each piece
_ONLY_DIGITS: Final = bytes(48 if byte in b"0123456789" else byte if byte in b"." else 32 for byte in range(256))
_LONG_INTEGER: Final = b" " + b"0" * 19  # after translation with _ONLY_DIGITS; any shorter integer fits into 64 bits
_NOT_OPENING: Final = bytes(set(range(256)) - set(b"[{"))
_DEPTH_CHANGES: Final = bytes.maketrans(b"[{]}", b"\1\1\xff\xff")
_LINE: Final = re.compile(rb'("[^"]*+":|)("[^"]*+"|\[\]|\{\}|[][{}]|[^][{},]+)(,?)')  # a name, a value and a comma
_OPENING, _CLOSING = (b"[", b"{"), (b"]", b"}")

_decode: Final[Callable[[bytes], Json]] = msgspec.json.Decoder().decode
serialize: Final[Printer] = msgspec.json.Encoder().encode
"""Prints a value without white space, in one step. For a value that may be large, use `printer`."""


def too_large() -> RespError:
    return errors.generic(f"the JSON document would exceed the limit of {DOCUMENT_BYTES_MAX} bytes")


def too_deep() -> RespError:
    return errors.generic(f"recursion limit exceeded: JSON may be nested {DEPTH_MAX} levels deep")


def check_output(output_bytes: int) -> None:
    if output_bytes > OUTPUT_BYTES_MAX:
        raise errors.generic(f"the selected JSON exceeds the limit of {OUTPUT_BYTES_MAX} bytes; use a narrower path")


def printer(bytes_max: int, check: Callable[[], None]) -> Printer:
    """Returns the equivalent of `serialize` for values whose text has up to about `bytes_max` bytes."""
    return serialize if bytes_max <= ONE_STEP_BYTES_MAX else partial(pieces.encode, check=check)


def decode(text: bytes, before_parsing: Callable[[int], None]) -> Json:
    """Parses the result of `serialize`. For a large text, `before_parsing` is called with the size of each step."""
    if len(text) <= ONE_STEP_BYTES_MAX:
        return _decode(text)
    value: Json = pieces.decode(text, _decode, before_parsing, is_for_encode=False)
    return value


def compact(text: bytes, before_parsing: Callable[[int], None]) -> bytes:
    """Returns `serialize(parse(text))`, with much less time and memory for large arrays. Raises like `parse`."""
    value = parse(text, before_parsing, is_for_encode=True)
    text = serialize(value) if len(text) <= ONE_STEP_BYTES_MAX else pieces.encode(value, partial(before_parsing, 0))
    if len(text) > DOCUMENT_BYTES_MAX:
        raise too_large()
    return text


def parse(
    text: bytes, before_parsing: Callable[[int], None] = lambda _bytes: None, is_for_encode: bool = False
) -> Json:
    """Like `decode`, for any text. Raises RespError if it is not JSON, is nested too deeply, or is far too large.

    White space and escapes do not count toward `DOCUMENT_BYTES_MAX`, so the caller checks the size of what it stores.
    """
    if len(text) > INPUT_BYTES_MAX:
        raise errors.generic(f"the JSON text exceeds the limit of {INPUT_BYTES_MAX} bytes, white space included")
    try:
        if len(text) > ONE_STEP_BYTES_MAX:
            check_depth(text, 0, partial(before_parsing, 0))
            decode_piece = _limited_decoder() if len(text) > DOCUMENT_BYTES_MAX else _decode_with_64_bit_integers
            value: Json = pieces.decode(text, decode_piece, before_parsing, is_for_encode=is_for_encode)
        else:
            value = _decode_with_64_bit_integers(text)
            if len(text) > 2 * DEPTH_MAX:
                check_depth(text, 0)
    except RecursionError:
        raise too_deep() from None
    except (OverflowError, msgspec.ValidationError):
        raise errors.generic("invalid JSON: number out of range") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = _wrong_encoding(text) or str(error).removeprefix("JSON is malformed: ")
        raise errors.generic(f"invalid JSON: {reason[:1].lower()}{reason[1:]}") from None
    return value


def _limited_decoder() -> Callable[[bytes], Json]:
    """Returns a decoder for the pieces of one text, which raises RespError before they take too much memory."""
    compact_bytes = 0

    def decode_piece(piece: bytes) -> Json:
        nonlocal compact_bytes
        value = _decode_with_64_bit_integers(piece)
        compact_bytes += len(serialize(value))
        if compact_bytes > _PIECES_BYTES_MAX:
            raise too_large()
        return value

    return decode_piece


def _wrong_encoding(text: bytes) -> str:
    """Explains why a text is invalid, if its start shows that a file was not saved as plain UTF-8."""
    if text.startswith(codecs.BOM_UTF8):
        return "it starts with a byte-order mark; save it as UTF-8 without one"
    if text.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or 0 in text[:2]:
        return "it seems to be UTF-16 or UTF-32; save it as UTF-8 without a byte-order mark"
    return ""


def check_depth(text: bytes, depth: int, check: Callable[[], None] = lambda: None) -> None:
    """Raises RespError unless the value in `text` fits below `depth` arrays and objects."""
    if len(text) <= ONE_STEP_BYTES_MAX and depth + len(text.translate(None, _NOT_OPENING)) <= DEPTH_MAX:
        return
    for _, window in pieces.scan(text):
        changes = memoryview(pieces.brackets_in(window).translate(_DEPTH_CHANGES)).cast("b")
        depths = [*accumulate(changes, initial=depth)]
        if max(depths) > DEPTH_MAX:
            raise too_deep()
        depth = depths[-1]
        check()


def _decode_with_64_bit_integers(text: bytes) -> Json:
    """Replaces the integers that do not fit with floats. Raises OverflowError, and the errors of msgspec."""
    value = _decode(text)
    # Visiting every value costs more than parsing, so the text decides whether that is needed.
    if _LONG_INTEGER not in (b" " + text).translate(_ONLY_DIGITS):
        return value
    root = [value]
    pending: list[Any] = [root]
    while pending:
        container = pending.pop()
        for step, child in container.items() if type(container) is dict else enumerate(container):
            if type(child) in (dict, list):
                pending.append(child)
            elif type(child) is int and child not in INTEGERS:
                container[step] = float(child)
    return root[0]


def serialize_each(values: list[Json], document_bytes: int, check: Callable[[], None]) -> list[bytes]:
    """Prints the matches of a path in a document. Raises RespError as soon as they exceed `OUTPUT_BYTES_MAX`."""
    texts = []
    output_bytes = next_check = 0
    for text in map(serialize, values) if document_bytes <= ONE_STEP_BYTES_MAX else pieces.encode_each(values, check):
        texts.append(text)
        output_bytes += len(text)
        if output_bytes > next_check:
            check_output(output_bytes)
            check()
            next_check = min(output_bytes + _CHECK_EVERY, OUTPUT_BYTES_MAX)
    return texts


def copy_of(value: Json, to_text: Printer, before_parsing: Callable[[int], None]) -> Json:
    return decode(to_text(value), before_parsing) if isinstance(value, dict | list) else value


def indented(text: bytes, indent: bytes, newline: bytes, space: bytes, check: Callable[[], None]) -> bytes:
    """Lays out the result of `serialize` with one value on each line. Raises RespError beyond `OUTPUT_BYTES_MAX`."""
    output = bytearray()
    depth = 0
    masked = bytearray()  # the pattern would take seconds for a long string with escapes
    for window in pieces.masked_windows(text):
        masked += window
        check()
    for count, line in enumerate(_LINE.finditer(bytes(masked)), 1):
        name, value, comma = line.groups()
        depth -= value in _CLOSING
        check_output(len(output) + len(newline) + len(indent) * depth)
        if output:
            output += newline + indent * depth
        if name:
            output += name.translate(pieces.UNMASK) + space
        output += value.translate(pieces.UNMASK) + comma
        depth += value in _OPENING
        if not count % _CHECK_EVERY:
            check()
    check_output(len(output))
    return bytes(output)
