"""The format of log entries written by version 0.1.0, which hold commands instead of the resulting writes.

Any Raft log can still contain such entries. Each is a zero byte followed by the MessagePack array
`[now_ms, seed, origins, runs]`; in a large entry, which is replicated in chunks, the array is the head that
accompanies them. `now_ms` is the entry's Unix time. `seed` (for random choices) and `origins` (the requests that the
commands came from) are not used any more.

Besides the runs of `respkv.shard.protocol.runs`, this format has the run `[3, [[name, arg...]]]` for a transaction that
watches keys.
"""

from __future__ import annotations

from typing import Final

import msgspec

from respkv.shard.protocol.runs import BY_OP, LargePut, Ops, Puts

_MARK: Final = b"\x94"  # MessagePack's header for an array of four


class Guarded(Ops, tag=3):
    """A run with one transaction that watches keys. Its command has no arguments if the leader aborted it."""


class LegacyEntry(msgspec.Struct, array_like=True, gc=False):
    now_ms: int
    seed: int
    origins: list[tuple[str, int, int, int]]
    runs: list[Puts | Ops | LargePut | Guarded]


_decode = msgspec.msgpack.Decoder(LegacyEntry).decode


def decode(content: bytes | memoryview) -> LegacyEntry:
    """Decodes an entry without its leading zero byte. Raises msgspec.DecodeError."""
    entry = _decode(content)
    for run in entry.runs:
        if isinstance(run, Ops):  # drop the CLIENT TRACKING wrapper, which is irrelevant on replay
            run.commands = [args[2:] if args[:1] == [BY_OP] else args for args in run.commands]
    return entry


def is_legacy(content: bytes | memoryview) -> bool:
    """Whether `content` is in the 0.1.0 format. It is an entry without its zero byte, or the head of a chunked one."""
    return content[:1] == _MARK
