"""Parses what a Redis master sends to a replica, without doing any I/O.

| step     | the master sends                                                                          |
| -------- | ----------------------------------------------------------------------------------------- |
| PSYNC    | `+FULLRESYNC <id> <offset>`, or `+CONTINUE [<id>]` if it can resume the stream            |
| snapshot | `$<length>` and so many bytes, or `$EOF:<mark>` and the bytes up to the same 40-byte mark |
| stream   | commands as RESP arrays of bulk strings                                                   |

Anything else raises `BadReplication`.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import hiredis

from respkv.admin.client import ClientError
from respkv.resp.limits import Limits, ProtocolError
from respkv.resp.parser import Parser

MARK_BYTES: Final = 40
LINE_BYTES_MAX: Final = 64 << 10
_SHOWN_BYTES: Final = 60
_COMMAND_BYTES_MAX: Final = 4 << 30
_RESYNC: Final = re.compile(rb"\+FULLRESYNC (\S+) (\d{1,19})|\+CONTINUE(?: (\S+))?")
_SNAPSHOT: Final = re.compile(rb"\$(\d{1,19})|\$EOF:(.{%d})" % MARK_BYTES)


class BadReplication(ClientError):
    """The source broke the replication protocol. Reconnecting does not help."""

    def __init__(self, problem: str, data: bytes) -> None:
        super().__init__(
            f"the source sent {problem}: {data[:_SHOWN_BYTES]!r}; "
            "check that it is a Redis or Valkey server and not a proxy, or import an RDB file instead",
            "PROTOCOL",
        )


class Resync(NamedTuple):
    """The reply to PSYNC: the master's replication ID, and the replication offset of its snapshot.

    In a partial resynchronization, `offset` is None and `id` is empty unless it changed.
    """

    id: bytes
    offset: int | None


def parse_resync(line: bytes) -> Resync:
    """Parses the successful reply to PSYNC."""
    match = _RESYNC.fullmatch(line)
    if match is None:
        raise BadReplication("an invalid reply to PSYNC", line)
    return Resync(match[1], int(match[2])) if match[1] else Resync(match[3] or b"", None)


def parse_snapshot_header(line: bytes) -> int | bytes:
    """Returns the snapshot's length in bytes or, for a diskless transfer, the EOF mark that ends it."""
    match = _SNAPSHOT.fullmatch(line)
    if match is None:
        raise BadReplication("an invalid snapshot header", line)
    return match[2] or int(match[1])


class CommandStream:
    """Splits the replication stream into commands. Memory grows with the bytes received, not with length headers."""

    def __init__(self) -> None:
        self._parser = Parser(Limits(_COMMAND_BYTES_MAX, (1 << 31) - 1, _COMMAND_BYTES_MAX))
        self._commands: deque[tuple[list[bytes], int]] = deque()
        self._unparsed_bytes = 0

    def feed(self, data: bytes) -> None:
        """Takes the next bytes of the stream. Raises BadReplication if they violate the replication protocol."""
        try:
            commands = self._parser.feed(data)
        except ProtocolError as error:
            raise BadReplication("an invalid replication stream", error.text.encode(errors="replace")) from None
        sizes = [len(hiredis.pack_command(tuple(command))) for command in commands]  # type: ignore[arg-type]
        self._unparsed_bytes += len(data) - sum(sizes)
        if self._unparsed_bytes != self._parser.pending_bytes:  # offsets are computed from the canonical encoding
            raise BadReplication("something other than commands in its replication stream", data)
        self._commands += zip(commands, sizes, strict=True)

    def take(self) -> tuple[list[bytes], int] | None:
        """The next complete command and its length in the stream, if there is one."""
        return self._commands.popleft() if self._commands else None


class interpreting:  # noqa: N801 - used like a function
    """Converts an IndexError or ValueError from parsing the arguments of `command` to BadReplication.

    A master replicates only valid commands, so a missing or non-numeric argument is a protocol violation. It is entered
    twice per write, and `contextmanager` would cost several times as much.
    """

    def __init__(self, command: Sequence[bytes]) -> None:
        self._command = command

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, (IndexError, ValueError)):
            shown = b" ".join(word[:_SHOWN_BYTES] for word in self._command[:8])
            raise BadReplication("a malformed command", shown) from None
