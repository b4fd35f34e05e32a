"""The strict request parser: handles all input that the faster hiredis-based one cannot, and reports protocol errors.

It accepts any bytes, however they are split into input chunks, and checks limits before it allocates.

A command is an array of bulk strings or an inline command (any other first byte):

    *<arguments>\\r\\n  then for each argument  $<bytes>\\r\\n<argument>\\r\\n      | word word "quoted word"\\r\\n

Counts are decimal without leading zeros or `+`. Empty arrays (`*0`, `*-1`) and blank lines are ignored. As in Redis
(`networking.c`, the source of the error texts), the two bytes after an argument are skipped without a check. Unlike in
Redis, a header ends with `\\r\\n`, not with `\\r` and any byte.

Input accumulates in one growing buffer, so an argument is assembled in linear time and about twice its size in memory,
however it is split. An argument of `LARGE_BYTES` or more gets its own buffer, which becomes the argument without a
copy: copying half a gigabyte would block the event loop.
"""

from __future__ import annotations

from io import BytesIO
from typing import Final

from respkv.resp.limits import (
    HEADER_BYTES_MAX,
    UNAUTHENTICATED_ARRAY_MAX,
    UNAUTHENTICATED_BULK_BYTES_MAX,
    Limits,
    ProtocolError,
)
from respkv.text.quoting import UnbalancedQuotesError, split_words

_STAR: Final = ord("*")
_DOLLAR: Final = ord("$")
_NO_BULK: Final = -1
_LOGIN_COMMANDS: Final = frozenset((b"AUTH", b"HELLO"))
_UNLIMITED: Final = 1 << 62
LARGE_BYTES: Final = 1 << 20
_MANY_ARGUMENTS: Final = 1000


class StrictParser:
    """Parses the byte stream of one connection into commands. It must not be fed again after a ProtocolError.

    While `authenticated` is False, Redis's lower limits on the number and size of arguments apply. Commands that follow
    AUTH or HELLO in the same chunk are exempt, because the result of the authentication is not known yet and their
    bytes are already in memory.
    """

    __slots__ = (
        "_arguments",
        "_at",
        "_buffer",
        "_bulk_bytes",
        "_command_bytes",
        "_exempt",
        "_large",
        "_limits",
        "_missing",
        "_searched",
        "authenticated",
    )

    def __init__(self, limits: Limits, authenticated: bool = True) -> None:
        self.authenticated = authenticated
        self._limits = limits
        self._buffer = bytearray()
        self._at = 0  # the buffer is parsed up to this offset
        self._searched = 0  # there is no line terminator between `_at` and this offset
        self._arguments: list[bytes] = []  # of the incomplete command
        self._missing = 0  # the number of arguments still expected; 0 at a command boundary
        self._bulk_bytes = _NO_BULK  # the length of the next argument, once its header is read
        self._command_bytes = 0  # the bytes of the incomplete command that are already parsed
        self._exempt = False
        self._large: BytesIO | None = None  # the received part of the next argument, if it is large

    @property
    def pending_bytes(self) -> int:
        """The number of bytes received for the incomplete command; 0 at a command boundary."""
        large_bytes = self._large.tell() if self._large is not None else 0
        return self._command_bytes + large_bytes + len(self._buffer) - self._at

    @property
    def argument_bytes(self) -> int:
        """The total size of the arguments parsed so far for the command that is still being received."""
        return sum(map(len, self._arguments))

    @property
    def argument_count(self) -> int:
        """The number of arguments parsed so far for the command that is still being received."""
        return len(self._arguments)

    def feed(self, data: bytes, commands_max: int = _UNLIMITED) -> list[list[bytes]]:
        """Consumes `data` and returns up to `commands_max` commands that it completes. Raises ProtocolError."""
        self._exempt = False
        if self._large is not None:
            missing = self._bulk_bytes - self._large.tell()
            self._large.write(memoryview(data)[:missing])
            data = data[missing:]
        self._buffer += data
        commands: list[list[bytes]] = []
        try:
            self._check_still_allowed()
            while len(commands) < commands_max:
                command = self._next_command()
                if command is None:
                    break
                if command:
                    commands.append(command)
                    self._exempt = self._exempt or command[0].upper() in _LOGIN_COMMANDS
        except ProtocolError as error:
            error.commands = commands
            raise
        finally:
            self._drop_parsed()
        return commands

    def take_rest(self) -> bytes:
        """Removes and returns the unparsed bytes after a `feed` that stopped at `commands_max`."""
        rest = bytes(self._buffer)
        self._buffer.clear()
        return rest

    def _drop_parsed(self) -> None:
        if self._at == len(self._buffer):
            self._buffer.clear()
        else:
            del self._buffer[: self._at]
        self._searched = max(0, self._searched - self._at)
        self._at = 0

    def _next_command(self) -> list[bytes] | None:
        """Returns the next command, an empty list for input that is ignored, or None if more bytes are needed."""
        if not self._missing:
            if self._at == len(self._buffer):
                return None
            if self._buffer[self._at] != _STAR:
                return self._inline()
            if not self._array_header():
                return None
            if not self._missing:
                self._command_bytes = 0
                return []
        arguments, may_split = self._arguments, self._missing > _MANY_ARGUMENTS
        while self._missing:
            if self._bulk_bytes == _NO_BULK and not self._bulk_header():
                return None
            argument = self._large_argument() if self._bulk_bytes >= LARGE_BYTES else self._argument()
            if argument is None:
                return None
            arguments.append(argument)
            self._command_bytes += self._bulk_bytes + 2
            self._bulk_bytes = _NO_BULK
            self._missing -= 1
            if may_split:
                may_split = False
                self._split_arguments()
        self._arguments = []
        self._command_bytes = 0
        return arguments

    def _split_arguments(self) -> None:
        """Consumes the complete arguments at the start of the buffer, up to the first that contains a CRLF.

        This is ten times as fast as parsing them one by one, which is left to report errors and exceeded limits.
        """
        limits, size = self._limits, len(self._buffer) - self._at
        if size > limits.max_bulk_bytes or self._command_bytes + size > limits.query_buffer_bytes:
            return
        lines = bytes(self._buffer[self._at :]).split(b"\r\n", 2 * self._missing)
        found = lines[1:-1:2]
        headers = [b"$%d" % len(argument) for argument in found]
        if headers != lines[: 2 * len(found) : 2]:
            del found[next(at for at, header in enumerate(headers) if header != lines[2 * at]) :]
        size = sum(map(len, lines[: 2 * len(found)])) + 4 * len(found)
        self._arguments += found
        self._missing -= len(found)
        self._command_bytes += size
        self._at = self._searched = self._at + size

    def _argument(self) -> bytes | None:
        """Consumes the argument whose `$<bytes>` header was just read. Returns None if it or its CRLF is incomplete."""
        start = self._at
        end = start + self._bulk_bytes
        if end + 2 > len(self._buffer):
            return None
        self._at = self._searched = end + 2
        with memoryview(self._buffer) as view:
            return bytes(view[start:end])

    def _large_argument(self) -> bytes | None:
        """Accumulates a large argument in its own buffer. Returns it once it and its terminator are complete."""
        large = self._large
        if large is None:
            large = self._large = BytesIO()
            end = self._at + self._bulk_bytes
            with memoryview(self._buffer) as view:
                self._at += large.write(view[self._at : end])
            self._searched = self._at
        if large.tell() < self._bulk_bytes or self._at + 2 > len(self._buffer):
            return None
        self._at = self._searched = self._at + 2
        self._large = None
        return large.getvalue()

    def _array_header(self) -> bool:
        """Consumes a `*<arguments>` header and stores the count in `_missing`. Returns False if it is incomplete."""
        line = self._header("Protocol error: too big mbulk count string")
        if line is None:
            return False
        count = _decimal(line)
        if count is None or count > self._limits.max_array:
            raise ProtocolError("Protocol error: invalid multibulk length")
        if count > UNAUTHENTICATED_ARRAY_MAX and self._is_restricted:
            raise ProtocolError("Protocol error: unauthenticated multibulk length")
        self._missing = max(0, count)
        return True

    def _bulk_header(self) -> bool:
        """Consumes a `$<bytes>` header and stores the length in `_bulk_bytes`. Returns False if it is incomplete."""
        if self._at == len(self._buffer):
            return False
        if self._buffer[self._at] != _DOLLAR:
            got = bytes(self._buffer[self._at : self._at + 1]).decode(errors="surrogateescape")
            raise ProtocolError(f"Protocol error: expected '$', got '{got}'")
        line = self._header("Protocol error: too big bulk count string")
        if line is None:
            return False
        count = _decimal(line)
        if count is None or not 0 <= count <= self._limits.max_bulk_bytes:
            raise ProtocolError("Protocol error: invalid bulk length")
        if count > UNAUTHENTICATED_BULK_BYTES_MAX and self._is_restricted:
            raise ProtocolError("Protocol error: unauthenticated bulk length")
        if self._command_bytes + count + 2 > self._limits.query_buffer_bytes:
            raise ProtocolError("Protocol error: command exceeds client-query-buffer-limit")
        self._bulk_bytes = count
        return True

    def _header(self, too_big: str) -> bytes | None:
        """Consumes the next header line and returns it without its type byte and CRLF, or None if it is incomplete.

        Raises ProtocolError with the text `too_big` if the line exceeds `HEADER_BYTES_MAX`.
        """
        buffer = self._buffer
        end = buffer.find(b"\r\n", self._searched)
        if end < 0:
            # A trailing \r may be the first half of the terminator, so it is not counted and is searched again.
            end = len(buffer) - buffer.endswith(b"\r")
            self._searched = max(end, self._at)
            line = None
        else:
            line = bytes(buffer[self._at + 1 : min(end, self._at + 32)])
        if end - self._at > HEADER_BYTES_MAX:
            raise ProtocolError(too_big)
        if line is not None:
            self._command_bytes += end + 2 - self._at
            self._at = self._searched = end + 2
        return line

    def _inline(self) -> list[bytes] | None:
        buffer = self._buffer
        end = buffer.find(b"\n", self._searched)
        if (end if end >= 0 else len(buffer)) - self._at > HEADER_BYTES_MAX:
            raise ProtocolError("Protocol error: too big inline request")
        if end < 0:
            self._searched = len(buffer)
            return None
        line = bytes(buffer[self._at : end])
        self._at = self._searched = end + 1
        try:
            return split_words(line.removesuffix(b"\r"))
        except UnbalancedQuotesError:
            raise ProtocolError("Protocol error: unbalanced quotes in request") from None

    @property
    def _is_restricted(self) -> bool:
        return not self.authenticated and not self._exempt

    def _check_still_allowed(self) -> None:
        """Raises ProtocolError if the client is unauthenticated and its incomplete command exceeds the lower limits.

        That command was exempt while it followed an AUTH or HELLO in the same chunk, but the authentication has failed.
        """
        if self.authenticated:
            return
        if self._missing + len(self._arguments) > UNAUTHENTICATED_ARRAY_MAX:
            raise ProtocolError("Protocol error: unauthenticated multibulk length")
        if self._bulk_bytes > UNAUTHENTICATED_BULK_BYTES_MAX:
            raise ProtocolError("Protocol error: unauthenticated bulk length")


def _decimal(text: bytes) -> int | None:
    """Parses an integer by the rules of Redis's `string2ll`. Returns None if `text` is not one."""
    digits = text.removeprefix(b"-")
    if not digits.isdigit() or (digits[0] == 0x30 and text != b"0"):
        return None
    value = int(text)
    return value if -(1 << 63) <= value < 1 << 63 else None
