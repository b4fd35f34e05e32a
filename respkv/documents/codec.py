"""Parses and prints JSON.

Members keep their order. Integers and floats stay distinct, and a float prints in the shortest form that parses back to
it. As in Redis, an integer beyond 64 bits becomes a float, and NaN, infinity, invalid UTF-8 and unpaired surrogates are
errors.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Any, Final, TypeAlias

import msgspec

from respkv import errors
from respkv.reply import RespError

Json: TypeAlias = "dict[str, Json] | list[Json] | str | int | float | bool | None"

DOCUMENT_BYTES_MAX: Final = 32 << 20
DEPTH_MAX: Final = 128
"""The number of arrays and objects that may enclose each other."""
OUTPUT_BYTES_MAX: Final = 4 * DOCUMENT_BYTES_MAX
"""The limit on the printed matches of one document, which may overlap or repeat."""
INTEGERS: Final = range(-(1 << 63), 1 << 64)

_CHECK_EVERY: Final = 4096
_ONLY_DIGITS: Final = bytes(48 if byte in b"0123456789" else byte if byte in b"." else 32 for byte in range(256))
_LONG_INTEGER: Final = b" " + b"0" * 19  # after translation with _ONLY_DIGITS; any shorter integer fits into 64 bits
_TOKEN: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"|\[\]|\{\}|[][{},:]|[^][{},:"]+')

_decode: Final[Callable[[bytes], Json]] = msgspec.json.Decoder().decode
serialize: Final[Callable[[Json], bytes]] = msgspec.json.Encoder().encode
"""Prints a value without white space."""


def too_large() -> RespError:
    return errors.generic(f"the JSON document would exceed the limit of {DOCUMENT_BYTES_MAX} bytes")


def too_deep() -> RespError:
    return errors.generic(f"recursion limit exceeded: JSON may be nested {DEPTH_MAX} levels deep")


def check_output(output_bytes: int) -> None:
    if output_bytes > OUTPUT_BYTES_MAX:
        raise errors.generic(f"the selected JSON exceeds the limit of {OUTPUT_BYTES_MAX} bytes; use a narrower path")


def parse(text: bytes, check: Callable[[], None] = lambda: None) -> Json:
    """Raises RespError if `text` is not JSON, or exceeds the limit on size or depth."""
    if len(text) > DOCUMENT_BYTES_MAX:
        raise too_large()
    try:
        value = _decode(text)
        # Visiting every value costs more than parsing, so the text decides whether that is needed.
        if text.count(b"[") + text.count(b"{") > DEPTH_MAX and depth_of(value, check) > DEPTH_MAX:
            raise too_deep()
        if _LONG_INTEGER in (b" " + text).translate(_ONLY_DIGITS):
            return _with_64_bit_integers(value, check)
    except RecursionError:
        raise too_deep() from None
    except (OverflowError, msgspec.ValidationError):
        raise errors.generic("invalid JSON: number out of range") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = str(error).removeprefix("JSON is malformed: ")
        raise errors.generic(f"invalid JSON: {reason[:1].lower()}{reason[1:]}") from None
    return value


def depth_of(value: Json, check: Callable[[], None]) -> int:
    """Returns 0 for a scalar, 1 for an array or object of scalars, and so on."""
    depth = 0
    level: list[Any] = [value] if isinstance(value, dict | list) else []
    while level:
        depth += 1
        children: list[Any] = []
        for count, container in enumerate(level, 1):
            children += container.values() if type(container) is dict else container
            if not count % _CHECK_EVERY:
                check()
        level = []
        for start in range(0, len(children), _CHECK_EVERY):
            level += [each for each in children[start : start + _CHECK_EVERY] if type(each) in (dict, list)]
            check()
    return depth


def _with_64_bit_integers(value: Json, check: Callable[[], None]) -> Json:
    """Replaces the integers that do not fit with floats, in place. Raises OverflowError."""
    root = [value]
    pending: list[Any] = [root]
    count = 0
    while pending:
        container = pending.pop()
        for step, child in container.items() if type(container) is dict else enumerate(container):
            if type(child) in (dict, list):
                pending.append(child)
            elif type(child) is int and child not in INTEGERS:
                container[step] = float(child)
            count += 1
            if not count % _CHECK_EVERY:
                check()
    return root[0]


def serialize_each(values: Iterable[Json], check: Callable[[], None]) -> list[bytes]:
    """Prints the matches of a path. Raises RespError as soon as they exceed `OUTPUT_BYTES_MAX`."""
    texts = []
    output_bytes = 0
    for value in values:
        texts.append(serialize(value))
        output_bytes += len(texts[-1])
        check_output(output_bytes)
        check()
    return texts


def copy_of(value: Json) -> Json:
    return _decode(serialize(value)) if isinstance(value, dict | list) else value


def indented(text: bytes, indent: bytes, newline: bytes, space: bytes, check: Callable[[], None]) -> bytes:
    """Lays out the result of `serialize` with one value on each line. Raises RespError beyond `OUTPUT_BYTES_MAX`."""
    output = bytearray()
    depth = 0
    for count, token in enumerate(map(itemgetter(0), _TOKEN.finditer(text)), 1):
        if token == b":":
            output += token + space
        elif token in (b"[", b"{", b",", b"]", b"}"):
            is_closing = token in b"]}"
            depth += (token in b"[{") - is_closing
            check_output(len(output) + len(newline) + len(indent) * depth)
            line_start = newline + indent * depth
            output += line_start + token if is_closing else token + line_start
        else:
            output += token
        check_output(len(output))
        if not count % _CHECK_EVERY:
            check()
    return bytes(output)
