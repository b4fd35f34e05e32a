"""The format of log entries written by version 0.1.0, which hold commands instead of records.

Any journal can contain such entries. One is a zero byte followed by the MessagePack array
`[now_ms, seed, origins, runs]`; in a chunked entry the array is the head. The runs are those of
`respkv.shard.protocol.runs`, plus `[3, [[name, arg...]]]` for a transaction that watches keys.
"""

from __future__ import annotations

from typing import Final

import msgspec

from respkv.shard.protocol.runs import BY_OP, LongPut, Ops, Puts

_MARK: Final = b"\x94"  # an array of four


class Guarded(Ops, tag=3):
    """A transaction that watches keys; without any argument if its leader has refused it."""


class OldEntry(msgspec.Struct, array_like=True, gc=False):
    now_ms: int
    seed: int
    origins: list[tuple[str, int, int, int]]
    runs: list[Puts | Ops | LongPut | Guarded]


_decode = msgspec.msgpack.Decoder(OldEntry).decode


def decode(content: bytes | memoryview) -> OldEntry:
    """Raises msgspec.DecodeError."""
    entry = _decode(content)
    for run in entry.runs:
        if isinstance(run, Ops):  # which client that caches has sent them does not matter any more
            run.commands = [args[2:] if args[:1] == [BY_OP] else args for args in run.commands]
    return entry


def is_old(content: bytes | memoryview) -> bool:
    """Whether `content`, an entry behind its first byte or the head of a long one, is of that version."""
    return content[:1] == _MARK
