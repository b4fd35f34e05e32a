"""Size limits for client requests, and the error for protocol violations."""

from __future__ import annotations

from typing import Any, Final

HEADER_BYTES_MAX: Final = 64 * 1024
"""The maximum length of a header or inline command, without its terminator (Redis: PROTO_INLINE_MAX_SIZE)."""
UNAUTHENTICATED_ARRAY_MAX: Final = 10
UNAUTHENTICATED_BULK_BYTES_MAX: Final = 16 * 1024

ARGUMENT_BYTES_MIN: Final = 6
"""The size of the shortest encoded argument, `$0\\r\\n\\r\\n`. It bounds the number of arguments in a chunk."""


class Limits:
    """The size limits of one command. All connections share one instance, whose attributes may change at any time.

    Attributes:
        max_bulk_bytes: the maximum size of an argument (`proto-max-bulk-len`).
        max_array: the maximum number of arguments.
        query_buffer_bytes: the maximum encoded size of a command, including headers (`client-query-buffer-limit`).
        safe_chunk_bytes: derived. A chunk up to this size cannot contain a complete command that exceeds a limit.
    """

    __slots__ = ("max_array", "max_bulk_bytes", "query_buffer_bytes", "safe_chunk_bytes")

    max_bulk_bytes: int
    max_array: int
    query_buffer_bytes: int
    safe_chunk_bytes: int

    def __init__(
        self,
        max_bulk_bytes: int = 512 << 20,
        max_array: int = 1 << 20,
        query_buffer_bytes: int = 1 << 30,
    ) -> None:
        set_plain = object.__setattr__
        set_plain(self, "max_bulk_bytes", max_bulk_bytes)
        set_plain(self, "max_array", max_array)
        self.query_buffer_bytes = query_buffer_bytes

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(self, name, value)
        safe_chunk_bytes = min(self.max_bulk_bytes, self.query_buffer_bytes, self.max_array * ARGUMENT_BYTES_MIN)
        object.__setattr__(self, "safe_chunk_bytes", safe_chunk_bytes)


class ProtocolError(Exception):
    """A protocol violation. The server replies to `commands`, sends `-ERR <text>`, and closes the connection.

    Attributes:
        text: Redis's message, without `ERR`. Client bytes that are not valid UTF-8 appear as surrogate escapes.
        commands: the complete commands that precede the malformed frame in the same chunk.
    """

    def __init__(self, text: str, commands: list[list[bytes]] | None = None) -> None:
        super().__init__(text)
        self.text = text
        self.commands: list[list[bytes]] = [] if commands is None else commands
