"""Reads RESP2 and RESP3 replies with their types, which hiredis discards, and formats them as redis-cli does."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from io import BufferedIOBase
from typing import Final, NamedTuple

from respkv.text.printable import printable
from respkv.text.quoting import escaped

STATUS, ERROR, STRING, VERBATIM, NULL, BOOLEAN, ARRAY, MAP, SET, PUSH = "+-$=_#*%~>"
_NUMBERS: Final = {":": "integer", ",": "double", "(": "big number"}
_AGGREGATES: Final = {ARRAY: ("array", ")"), MAP: ("hash", "#"), SET: ("set", "~"), PUSH: ("push", ")")}
"""The name of each, and the character after the number of an element."""
_SIZED: Final = frozenset((STRING, VERBATIM, *_AGGREGATES))
_KINDS: Final = frozenset((STATUS, ERROR, NULL, BOOLEAN, *_NUMBERS, *_SIZED))
_LINE_BYTES_MAX: Final = 1 << 24


class Reply(NamedTuple):
    """`kind` is the first character of its encoding. The `items` of a map alternate between keys and values."""

    kind: str
    text: bytes = b""
    items: Sequence[Reply] = ()

    @property
    def error(self) -> bytes | None:
        """The text of the first error that the reply is or contains."""
        if self.kind == ERROR:
            return self.text
        for item in self.items:
            if (text := item.error) is not None:
                return text
        return None


def read_reply(stream: BufferedIOBase) -> Reply:
    """Raises EOFError, OSError, or ValueError if the stream is not RESP."""
    line = stream.readline(_LINE_BYTES_MAX)
    kind, text = line[:1].decode("latin-1"), line[1:-2]
    if line and kind not in _KINDS:
        raise ValueError(f"a reply starts with {printable(line[:20].strip())}")
    if not line.endswith(b"\r\n"):
        raise EOFError
    if kind not in _SIZED:
        return Reply(kind, text)
    if (size := int(text)) < 0:
        return Reply(NULL)
    if kind in _AGGREGATES:
        return Reply(kind, items=[read_reply(stream) for _ in range(2 * size if kind == MAP else size)])
    value = stream.read(size)
    if not stream.read(2):
        raise EOFError
    return Reply(kind, value[len("txt:") :] if kind == VERBATIM else value)


def raw(reply: Reply) -> bytes:
    """Returns the values unchanged, one per line."""
    if reply.kind == MAP:
        return b"\n".join(raw(key) + b" " + raw(value) for key, value in _pairs(reply))
    if reply.kind in _AGGREGATES:
        return b"\n".join(map(raw, reply.items))
    if reply.kind == BOOLEAN:
        return b"(true)" if reply.text == b"t" else b"(false)"
    return reply.text + b"\n" if reply.kind == ERROR else reply.text


def formatted(reply: Reply) -> list[bytes]:
    """Returns the lines for a person: with types, quoted strings and numbered elements."""
    kind = reply.kind
    if kind in _AGGREGATES:
        name, mark = _AGGREGATES[kind]
        elements = [_entry(*pair) for pair in _pairs(reply)] if kind == MAP else list(map(formatted, reply.items))
        lines, width = [], len(str(len(elements)))
        for number, (first, *rest) in enumerate(elements, 1):
            lines += [f"{number:{width}}{mark} ".encode() + first, *(b" " * (width + 2) + line for line in rest)]
        return lines or [f"(empty {name})".encode()]
    if kind == STRING:
        return [b'"%b"' % escaped(reply.text)]
    if kind == NULL:
        return [b"(nil)"]
    if kind == ERROR or kind in _NUMBERS:
        return [f"({_NUMBERS.get(kind, 'error')}) ".encode() + reply.text]
    return [raw(reply)]


def _entry(key: Reply, value: Reply) -> list[bytes]:
    *before, last = formatted(key)
    lines = formatted(value)
    return [*before, last + b" => " + lines[0]] if len(lines) == 1 else [*before, last + b" => ", *lines]


def _pairs(reply: Reply) -> Iterator[tuple[Reply, Reply]]:
    return zip(reply.items[::2], reply.items[1::2], strict=True)


def for_terminal(output: bytes) -> bytes:
    """Escapes all control characters except line breaks."""
    return "\n".join(map(printable, output.replace(b"\r\n", b"\n").split(b"\n"))).encode()
