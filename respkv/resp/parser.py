"""The request parser of a connection: a fast tier for well-formed requests, and a strict tier for everything else.

The strict tier is `StrictParser`, a pure Python parser that accepts any input and checks every limit.

The fast tier is `hiredis.Reader`, a reply parser that trusts its peer and is unsafe for a server: it preallocates as
many elements as a header declares, buffers without limit, has no inline commands, and accepts any RESP type in any
position. It therefore gets only chunks that start with `*` at a command boundary and declare no huge aggregate. Its
result is used only if these cheap checks prove that the chunk consisted solely of arrays of bulk strings:

1. Every value is a non-empty sequence of bytes objects (they can be joined).
2. The chunk contains no type byte of another type that hiredis converts to bytes or an aggregate (`+(=>~|%`).
3. No data remains after the last value. This is checked before each value is read, because a failed read hides a type
   byte or a whole incomplete array from `has_data`.

If check 2 fails, the parser counts whether all such bytes are inside arguments. If a chunk ends within a command, its
complete commands are encoded again: the result must be a prefix of the chunk, and the rest goes to the strict tier. In
every other doubtful case the whole chunk goes to the strict tier, so only `StrictParser` reports errors. The fast tier
resumes at the next command boundary. The result thus depends only on the bytes, not on how they were split into chunks,
except that commands after AUTH or HELLO in the same chunk are exempt from the limits for unauthenticated clients.

Counting takes time per byte, whereas encoding and the strict tier take time per argument. They therefore replace it
for long arguments, which nearly always contain such bytes if they are compressed or serialized.
"""

from __future__ import annotations

import re
from itertools import chain
from typing import Final

import hiredis

from respkv.resp.encoder import encode_commands
from respkv.resp.limits import Limits, ProtocolError
from respkv.resp.strict import StrictParser

__all__ = ["Limits", "Parser", "ProtocolError"]

_find_large_array = re.compile(rb"\*\d{3}").search
_find_large_lengths = re.compile(rb"\*(\d{3,18})").findall
_AGGREGATES_AS_ARRAYS: Final = bytes.maketrans(b">~|", b"***")
_DECLARED_MAX: Final = 1 << 17
"""The maximum total length that RESP aggregates of 100 or more elements may declare in a chunk given to hiredis, which
preallocates 8 bytes for each element.

Smaller aggregates are harmless, because hiredis limits nesting to 1024 levels.
"""
_NOT_MISLEADING: Final = bytes(range(256)).translate(None, b"+(=>~|%")
_find_long_argument = re.compile(rb"\n\$(\d{4,9})\r").search
_LONG_CHUNK_BYTES: Final = 8192  # from this size on, checking every byte costs more than parsing one command strictly
_HEAD_BYTES: Final = 256  # has room for the name and the key that precede a value
_TAIL_BYTES: Final = 1024  # has the start of the last command, if a long chunk consists of short ones
_COUNTED_PAYLOAD_MAX: Final = 16  # in bytes per byte of framing; above that, encoding is faster than counting
_STAR: Final = ord("*")
_CR: Final = ord("\r")

_flat = chain.from_iterable
_join = b"".join


class Parser:
    """Parses the byte stream of one connection into commands: non-empty argument lists that start with the name.

    After a ProtocolError, every further `feed` raises the same error.

    Attributes:
        at_boundary: whether the client is authenticated and the next chunk starts a command.
    """

    __slots__ = ("_failure", "_limits", "_reader", "_strict", "at_boundary")

    def __init__(self, limits: Limits, authenticated: bool = True) -> None:
        self._limits = limits
        self._reader = hiredis.Reader()
        self._strict = StrictParser(limits, authenticated)
        self._failure: str | None = None
        self._choose_tier()

    @property
    def authenticated(self) -> bool:
        """Whether the client is authenticated or does not need to be. Until then, Redis's lower size limits apply."""
        return self._strict.authenticated

    @authenticated.setter
    def authenticated(self, value: bool) -> None:
        self._strict.authenticated = value
        self._choose_tier()

    @property
    def pending_bytes(self) -> int:
        """The number of bytes received for the incomplete command; 0 at a command boundary."""
        return 0 if self.at_boundary else self._strict.pending_bytes

    @property
    def argument_bytes(self) -> int:
        """The total size of the arguments parsed so far for the command that is still being received."""
        return self._strict.argument_bytes

    @property
    def argument_count(self) -> int:
        """The number of arguments parsed so far for the command that is still being received."""
        return self._strict.argument_count

    def feed(self, data: bytes, may_split: bool = True) -> list[list[bytes]]:
        """Consumes the next chunk of the stream and returns the commands that it completes, if any.

        Raises ProtocolError, which carries the commands that precede the malformed frame.
        """
        if not self.at_boundary or not data or data[0] != _STAR or len(data) > self._limits.safe_chunk_bytes:
            return self._feed_strict(data)
        if len(data) >= _LONG_CHUNK_BYTES and may_split and (end := data.rfind(b"\r\n*", -_TAIL_BYTES)) > 0:
            return self._feed_apart(data[: end + 2], data[end + 2 :])
        # Tests for + ( = > ~ | %. A loop would cost more than all seven tests, and `b"+" in data` is far slower than
        # testing for the byte value.
        ambiguous = 43 in data or 40 in data or 61 in data or 62 in data or 126 in data or 124 in data or 37 in data
        # A single array whose length has at most five digits needs no search.
        if (ambiguous or ((data.rfind(_STAR) or _CR not in data[:7]) and _find_large_array(data))) and (
            (len(data) >= _LONG_CHUNK_BYTES and _is_mostly_one_argument(data)) or _declares_too_much(data)
        ):
            return self._feed_strict(data)
        reader = self._reader
        try:
            reader.feed(data)
            command = reader.gets()
            if command and not reader.has_data():
                payload = _join(command)
                if not ambiguous or _are_all_inside(data, payload):
                    return [command]
            commands: list[list[bytes]] = []
            take, has_data = reader.gets, reader.has_data
            while command:
                commands.append(command)
                if not has_data():
                    break
                command = take()
            payload = _join(_flat(commands))
        except Exception:  # noqa: BLE001  # the strict tier diagnoses any failure
            return self._reparse(data)
        if ambiguous or not command:
            return self._validate(data, commands, payload, complete=bool(command))
        return commands

    def _feed_apart(self, head: bytes, tail: bytes) -> list[list[bytes]]:
        """Parses the last command of a long chunk separately.

        It is usually incomplete. To find where it starts, `_validate` would have to encode all the others again.
        """
        commands = self.feed(head, may_split=False)
        try:
            return commands + self.feed(tail)
        except ProtocolError as error:
            raise ProtocolError(error.text, commands + error.commands) from None

    def free_buffer(self) -> None:
        """Frees the fast tier's copy of the last chunk, which hiredis would keep until the next one."""
        self._reader = hiredis.Reader()

    def _validate(self, data: bytes, commands: list[list[bytes]], payload: bytes, complete: bool) -> list[list[bytes]]:
        """Verifies the `commands` that hiredis parsed from `data`, and reparses unverified bytes strictly.

        This is needed if the chunk contains type bytes of other RESP types, or does not end with a `complete` command.
        `payload` is all arguments, joined. Returns the chunk's commands.
        """
        has_short_arguments = len(payload) <= _COUNTED_PAYLOAD_MAX * (len(data) - len(payload))
        if complete and has_short_arguments and _are_all_inside(data, payload):
            return commands
        wire = encode_commands(commands)
        if not data.startswith(wire):
            return self._reparse(data)
        if len(wire) == len(data):
            return commands
        self._reader = hiredis.Reader()
        return self._feed_strict(data[len(wire) :], commands)

    def _reparse(self, data: bytes) -> list[list[bytes]]:
        """Discards the result of the fast tier and parses the whole chunk with the strict tier."""
        self._reader = hiredis.Reader()
        return self._feed_strict(data)

    def _feed_strict(self, data: bytes, before: list[list[bytes]] | None = None) -> list[list[bytes]]:
        """Feeds the strict tier and appends its commands to `before`, the earlier commands of the same chunk."""
        commands = [] if before is None else before
        if self._failure is not None:
            raise ProtocolError(self._failure)
        resumable = not self.at_boundary and self._strict.authenticated
        try:
            if resumable:
                # A command was split across chunks. Once it is complete, the fast tier can resume.
                commands += self._strict.feed(data, 1)
                if commands and (rest := self._strict.take_rest()):
                    self._choose_tier()
                    commands += self.feed(rest)
            else:
                commands += self._strict.feed(data)
        except ProtocolError as error:
            commands += error.commands
            self._failure = error.text
            self._choose_tier()
            raise ProtocolError(error.text, commands) from None
        self._choose_tier()
        return commands

    def _choose_tier(self) -> None:
        strict = self._strict
        # The strict tier also finishes any command that it has started.
        self.at_boundary = self._failure is None and strict.authenticated and strict.pending_bytes == 0


def _is_mostly_one_argument(data: bytes) -> bool:
    """Whether `data` seems to begin with a command that has an argument of at least half the length of `data`."""
    header = _find_long_argument(data, 0, _HEAD_BYTES)
    return header is not None and 2 * int(header[1]) >= len(data)


def _declares_too_much(data: bytes) -> bool:
    """Whether the headers in `data` could make hiredis preallocate too much memory."""
    return sum(map(int, _find_large_lengths(data.translate(_AGGREGATES_AS_ARRAYS)))) > _DECLARED_MAX


def _are_all_inside(data: bytes, payload: bytes) -> bool:
    """Whether the type bytes of check 2 occur in `data` only inside arguments. `payload` is all arguments, joined."""
    return data.translate(None, _NOT_MISLEADING) == payload.translate(None, _NOT_MISLEADING)
