"""Parses and prints large JSON values in steps of a few milliseconds, whatever their shape.

Text is cut at commas. Each piece is completed with the brackets that are open at its ends, and with placeholders for
what lies beyond them, so that msgspec can parse and validate it alone. The pieces are then joined along those brackets.
Two steps cannot be split: parsing one string, and growing the hash table of one object.
"""

from __future__ import annotations

import gc
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from operator import length_hint
from typing import Any, Final

import msgspec

from respkv.documents.lazy_free import free_unused, hold, untrack
from respkv.system.cgroup import usable_bytes
from respkv.system.platform import resident_bytes

WINDOW_BYTES: Final = 64 << 10
"""The amount of text to scan in one step, and the usual size of a piece."""
UNMASK: Final = bytes.maketrans(b"\1\2", b'\\"')
"""The table with which `bytes.translate` restores the escapes in `masked_windows`."""

_WEIGHT_MAX: Final = 16 << 10  # the values and characters to print in one step
_CHILDREN_PER_STEP: Final = 256
_FREEING_STEPS_MIN: Final = 1024  # before other work may run, which needs memory too
_MEMBER_BYTES: Final = 4  # rehashing a member takes about as long as parsing this much
_MEMORY_SHARE_MAX: Final = 0.9  # of the machine's or container's memory
_PIECES_PER_MEMORY_CHECK: Final = 16
_PASSES_MAX: Final = 256  # more than any valid nesting
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b'[]{}"'))
_CLOSING: Final = bytes.maketrans(b"[{", b"]}")
_THROUGH_COMMA: Final = re.compile(rb'[^",]*+(?:"[^"]*+"[^",]*+)*,')  # a possessive group is faulty in Python 3.11.2
_ERROR_OFFSET: Final = re.compile(r"(?<=\(byte )\d+")
_EARLIER, _LATER = os.urandom(16).hex(), os.urandom(16).hex()  # the placeholders, which no document can contain

_encode: Final = msgspec.json.Encoder().encode


def masked_windows(text: bytes) -> Iterator[bytes]:
    """Yields consecutive parts of `text`, in which escaped quotes and backslashes are replaced by control bytes."""
    at = 0
    while at < len(text):
        window = text[at : at + WINDOW_BYTES].replace(b"\\\\", b"\1\1").replace(b'\\"', b"\1\2")
        window = window.removesuffix(b"\\") or window
        at += len(window)
        yield window


def scan(text: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields `masked_windows` with their offsets. One that starts inside a string gets an opening quote."""
    at, quote = 0, b""
    for masked in masked_windows(text):
        window = quote + masked
        yield at - len(quote), window
        at, quote = at + len(masked), b'"' * (window.count(b'"') % 2)


def brackets_in(window: bytes) -> bytes:
    """The brackets outside the strings of a window from `scan`."""
    return b"".join(window.translate(None, _NOT_STRUCTURE).replace(b'""', b"").split(b'"')[::2])


def _unmatched(brackets: bytes) -> bytes:
    for _ in range(_PASSES_MAX):
        before, brackets = brackets, brackets.replace(b"[]", b"").replace(b"{}", b"")
        if len(brackets) == len(before):
            break
    return brackets


def _cuts(text: bytes, before_parsing: Callable[[int], None]) -> Iterator[tuple[int, bytes]]:
    """Yields the offset at which each piece ends, and the brackets that are open there."""
    opened = b""
    for at, window in scan(text):
        before_parsing(0)
        if opened and (found := _THROUGH_COMMA.match(window)):
            yield at + found.end() - 1, _unmatched(opened + brackets_in(found[0]))
        opened = _unmatched(opened + brackets_in(window))
        if opened.strip(b"[{"):  # the text is invalid, so parsing the rest stops within this window
            break
    yield len(text), b""


def decode(
    text: bytes, decode_piece: Callable[[bytes], Any], before_parsing: Callable[[int], None], *, is_for_encode: bool
) -> Any:
    """Returns what `decode_piece` would for the whole text. `before_parsing` gets the size of each step's text.

    If `is_for_encode`, the elements of large arrays are printed at once, which saves their memory. Raises MemoryError
    before the kernel would kill the process.
    """
    _free_garbage(before_parsing)  # so that it cannot grow faster than it is freed
    with suppress(MemoryError):
        return _decode(text, decode_piece, before_parsing, is_for_encode)
    _free_garbage(before_parsing)  # at once, because the node needs that memory to go on
    raise MemoryError


def _free_garbage(before_parsing: Callable[[int], None]) -> None:
    for _ in islice(free_unused(), _FREEING_STEPS_MIN, None):
        before_parsing(0)


def _decode(
    text: bytes, decode_piece: Callable[[bytes], Any], before_parsing: Callable[[int], None], is_for_encode: bool
) -> Any:
    root: list[Any] = []
    containers = [root]  # the arrays and objects that are open at `start`
    start, head = 0, b""
    for count, (end, opened) in enumerate(_cuts(text, before_parsing), 1):
        before_parsing(end - start)
        if not count % _PIECES_PER_MEMORY_CHECK and _is_short_of_memory():
            raise MemoryError
        tail = b""
        if end < len(text):
            later = b'"%b"' % _LATER.encode()
            tail = b"," + (later + b":") * opened.endswith(b"{") + later + opened[::-1].translate(_CLOSING)
        try:
            piece = [decode_piece(b"".join((head, memoryview(text)[start:end], tail)))]
        except msgspec.DecodeError as error:
            error.args = (_moved(str(error), start - len(head)),)
            raise
        still_open = _path_to_later(piece) if tail else []
        if still_open:
            still_open[-1].pop(-1 if type(still_open[-1]) is list else _LATER)
        if start:
            _join(containers, piece, still_open, before_parsing, is_for_encode)
        else:
            untrack(root := piece)
        for container in (*containers[1:], *still_open[1:]):
            hold(container)
        containers, start, head = still_open, end, opened.replace(b"{", b'{"%b":' % _EARLIER.encode()) + b"0"
    return root[0]


def _is_short_of_memory() -> bool:
    resident, mapped = resident_bytes()
    return resident - mapped > _MEMORY_SHARE_MAX * usable_bytes()


def _moved(message: str, by_bytes: int) -> str:
    return _ERROR_OFFSET.sub(lambda offset: str(int(offset[0]) + by_bytes), message)


def _join(
    containers: list[Any], part: Any, still_open: list[Any], before_parsing: Callable[[int], None], is_for_encode: bool
) -> None:
    """Moves the children of a piece to the `containers` that it continues, which replace its own in `still_open`."""
    for depth, container in enumerate(containers):
        inner = part.pop(0 if type(part) is list else _EARLIER)
        if depth < len(still_open) and still_open[depth] is part:
            still_open[depth] = container
        if is_for_encode and type(part) is list and len(part) > 1:  # the last element may be open
            part[:-1] = [msgspec.Raw(_encode(part[:-1])[1:-1])]
        untrack([part])
        if type(part) is list:
            container.extend(part)
        else:
            if _table_bits(len(container)) < _table_bits(len(container) + len(part) + 1):
                before_parsing(_MEMBER_BYTES * len(container))
            container.update(part)
        part = inner


def _table_bits(members: int) -> int:
    """Grows by one whenever a dict rehashes all its members, which happens when its table is two thirds full."""
    return (members * 3 // 2).bit_length()


def _path_to_later(container: Any) -> list[Any]:
    """The containers around the placeholder that ends a piece. A repeated name keeps its earlier position."""
    for child in container[-1:] if type(container) is list else reversed(container.values()):
        if child == _LATER:
            return [container]
        if type(child) in (dict, list) and (path := _path_to_later(child)):
            return [container, *path]
    return []


def encode(value: Any, check: Callable[[], None]) -> bytes:
    """Prints a value without white space, and calls `check` after each step."""
    if type(value) not in (dict, list):
        return _encode(value)
    output = bytearray()
    _print(value, output, check)
    return bytes(output)


def encode_each(values: list[Any], check: Callable[[], None]) -> Iterator[bytes]:
    """Yields the result of `encode` for each value. Weighing them together costs much less than singly."""
    for start in range(0, len(values), _CHILDREN_PER_STEP):
        chunk = values[start : start + _CHILDREN_PER_STEP]
        yield from map(_encode, chunk) if _is_light(chunk) else (encode(value, check) for value in chunk)


def _print(value: Any, output: bytearray, check: Callable[[], None]) -> None:
    is_object = type(value) is dict
    if not (is_object or type(value) is list) or _is_light(value):
        output += _encode(value)
        return
    hold(value)  # it may have grown from small values
    output += b"{" if is_object else b"["
    children = iter(value.items() if is_object else value)
    while chunk := (dict if is_object else list)(islice(children, _CHILDREN_PER_STEP)):
        if len(value) > _CHILDREN_PER_STEP and _is_light(chunk):
            output += _encode(chunk)[1:-1] + b","
            check()
            continue
        for child in chunk:
            output += _encode(child) + b":" if is_object else b""
            _print(value[child] if is_object else child, output, check)
            output += b","
            check()
    output[-1:] = b"}" if is_object else b"]"


def _is_light(value: Any) -> bool:
    """Whether `value` can be printed in one step. It visits one level at a time, and no more than such a value has."""
    level, weight = [value], 0
    while level:
        weight += sum(map(length_hint, level))
        if weight > _WEIGHT_MAX:
            return False
        level = gc.get_referents(*level)
    return True
