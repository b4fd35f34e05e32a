"""A fast path for an input chunk that contains exactly one command with two to nine short arguments.

Clients that do not pipeline send such chunks: `GET key`, `SET key value`, `EVALSHA sha 1 key value`. The chunk is split
at each CRLF. The result is used only if every header matches the data, which rules out any other interpretation.
Anything else (a CRLF inside an argument, a long argument, extra or missing bytes) is left to the caller's full RESP
parser.

    *2  $<bytes> <name>  $<bytes> <key>                      followed by an empty word after the last CRLF
    *3  $<bytes> <name>  $<bytes> <key>  $<bytes> <value>
    *9  $<bytes> <name>  $<bytes> <key>  ...
"""

from __future__ import annotations

from typing import Final

_LENGTHS: Final = {b"$%d" % length: length for length in range(4096)}
_length_of: Final = _LENGTHS.get
_CRLF: Final = b"\r\n"
_WORDS_OF_TWO: Final = 6
_WORDS_OF_THREE: Final = 8
_WORDS_OF_NINE: Final = 20
_STARS: Final = frozenset(b"*%d\r" % count for count in range(4, 10))


def single_command(data: bytes) -> list[bytes] | None:
    """Returns the arguments if `data` is exactly one short command, otherwise None."""
    words = data.split(_CRLF, _WORDS_OF_THREE)
    count = len(words)
    if count == _WORDS_OF_TWO:
        stars, name_bytes, name, key_bytes, key, rest = words
        if stars == b"*2" and not rest and _length_of(name_bytes) == len(name) and _length_of(key_bytes) == len(key):
            return [name, key]
    elif count == _WORDS_OF_THREE:
        stars, name_bytes, name, key_bytes, key, value_bytes, value, rest = words
        if (
            stars == b"*3"
            and not rest
            and _length_of(name_bytes) == len(name)
            and _length_of(key_bytes) == len(key)
            and _length_of(value_bytes) == len(value)
        ):
            return [name, key, value]
    elif data[:3] in _STARS:
        words = data.split(_CRLF, _WORDS_OF_NINE)
        if words[-1]:
            return None
        lengths, args = words[1:-1:2], words[2:-1:2]
        if words[0] == b"*%d" % len(args) and list(map(_length_of, lengths)) == list(map(len, args)):
            return args
    return None
