"""Parses Redis's append-only files (AOF) and their manifest, without doing any I/O.

| part of a file | format                                                                              |
| -------------- | ----------------------------------------------------------------------------------- |
| preamble       | optional: a complete RDB file (`respkv.admin.transfer.files`)                       |
| command        | a RESP array of bulk strings; MULTI and EXEC enclose a transaction                  |
| annotation     | a line that starts with `#`, such as `#TS:1700000000` (`aof-timestamp-enabled yes`) |

Since Redis 7.0 the log consists of several files. The manifest has one line of name-value pairs for each:
`file appendonly.aof.1.base.rdb seq 1 type b`. The type is `b` for the base, `i` for an incremental file, and `h` for an
obsolete file that is about to be deleted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from mmap import mmap
from typing import Final, NamedTuple

import hiredis

from respkv.admin.transfer import files
from respkv.admin.transfer.files import FileError
from respkv.text.quoting import UnbalancedQuotesError, split_words

MANIFEST_BYTES_MAX: Final = 1 << 20
_SHORT_BYTES: Final = 2048
_ARRAY: Final = re.compile(rb"\*([1-9][0-9]{0,9})\r\n")
_BULK: Final = re.compile(rb"\$([0-9]{1,10})\r\n")
_TRUNCATED_HEADER: Final = re.compile(rb"(?:[*$][0-9]{0,10}\r?)?\Z")
_PREAMBLE_FIELDS: Final = (b"aof-base", b"aof-preamble")  # since and before Redis 7.0


class Command(NamedTuple):
    """A command, with the byte offset at which it starts."""

    at: int
    words: list[bytes]


class _Truncated(Exception):
    """The data ends within a command or an annotation."""


def is_aof(data: bytes | mmap) -> bool:
    """Whether the data looks like an append-only file, as opposed to a plain RDB file."""
    if not files.is_rdb(data):
        return data[:1] in (b"*", b"#")
    # An RDB file that was renamed to start a log has neither field. Replaying a plain RDB file is correct too.
    return any(files.aux_field(data, name) == b"1" for name in _PREAMBLE_FIELDS) or data[-2:] == b"\r\n"


def complete_end(data: bytes | mmap, start: int) -> int:
    """Validates the commands from `start` on, and returns the offset after the last complete command or transaction.

    The result is less than the size of the data if its tail is truncated. Raises FileError if the data is corrupt.
    """
    at = end = start
    in_transaction = False
    while at < len(data):
        try:
            words, after = _parse(data, at)
        except _Truncated:
            break
        name = words[0].upper() if words else b""
        # Redis 6.2 logs a lone EXEC after an XREADGROUP that changes nothing. Only a log without its start begins so.
        if (name == b"MULTI" and in_transaction) or (name == b"EXEC" and at == start):
            raise _corrupt(at)
        if name in (b"MULTI", b"EXEC"):
            in_transaction = name == b"MULTI"
        at = after
        if not in_transaction:
            end = at
    return end


def commands(data: bytes | mmap, start: int, end: int) -> Iterator[Command]:
    """Yields the commands between `start` and the offset that `complete_end` returned."""
    at = start
    while at < end:
        words, after = _parse(data, at)
        if words:
            yield Command(at, words)
        at = after


def _parse(data: bytes | mmap, at: int) -> tuple[list[bytes], int]:
    """Returns the name and arguments of the command at offset `at` (empty for an annotation), and its end offset."""
    if data[at : at + 1] == b"#":
        if (newline := data.find(b"\n", at)) < 0:
            raise _Truncated
        return [], newline + 1
    count, first = _header(_ARRAY, data, at)
    # Most commands are short, and each of their words is one line. Encoding those lines again shows whether that is so.
    words = data[first : first + _SHORT_BYTES].split(b"\r\n", 2 * count)[1::2]
    packed = hiredis.pack_command(tuple(words))  # type: ignore[arg-type]
    if data[at : at + len(packed)] == packed:
        return words, at + len(packed)
    words, at = [], first
    for _ in range(count):
        size, at = _header(_BULK, data, at)
        end = at + size
        if end + 2 > len(data):
            raise _Truncated
        if data[end : end + 2] != b"\r\n":
            raise _corrupt(end)
        words.append(data[at:end])
        at = end + 2
    return words, at


def _header(pattern: re.Pattern[bytes], data: bytes | mmap, at: int) -> tuple[int, int]:
    if match := pattern.match(data, at):
        return int(match[1]), match.end()
    raise _Truncated if _TRUNCATED_HEADER.match(data, at) else _corrupt(at)


def _corrupt(at: int) -> FileError:
    return FileError(
        f"the append-only file is corrupt at byte {at}; redis-check-aof --fix drops all later writes, so run it"
        " on a copy"
    )


def parse_manifest(text: bytes) -> list[bytes]:
    """Returns the names of the files to load, in order: the base, then the incremental files.

    Raises FileError if the manifest is invalid.
    """
    if len(text) > MANIFEST_BYTES_MAX:
        raise FileError(f"not a manifest: it is larger than {MANIFEST_BYTES_MAX} bytes")
    names: dict[bytes, list[bytes]] = {b"b": [], b"i": [], b"h": []}
    last_sequence = -1
    for number, line in enumerate(text.split(b"\n"), 1):
        if not line.strip() or line.startswith(b"#"):
            continue
        try:
            words = split_words(line.strip())
            fields = dict(zip(map(bytes.lower, words[::2]), words[1::2], strict=True))
            name, kind, sequence = fields[b"file"], fields[b"type"], int(fields[b"seq"])
            names[kind].append(name)
        except (UnbalancedQuotesError, ValueError, KeyError):
            raise FileError(f"line {number} of the manifest is not `file NAME seq NUMBER type b|i|h`") from None
        if not name or b"/" in name or b"\0" in name:
            raise FileError(f"line {number} of the manifest does not name a file in its directory")
        if kind == b"i":
            if sequence <= last_sequence:
                raise FileError(f"line {number} of the manifest is out of sequence")
            last_sequence = sequence
    if len(names[b"b"]) > 1:
        raise FileError("the manifest lists more than one base file")
    if not names[b"b"] and not names[b"i"]:
        raise FileError("the manifest lists no files")
    return names[b"b"] + names[b"i"]
