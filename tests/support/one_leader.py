"""A shard leader without Raft that executes commands and applies their writes at once, and replicas that follow it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

import respkv.commands  # noqa: F401  (fills the table)
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.keyspace.digest import Digest, digest
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.values import ReadNeedsLog
from respkv.shard.protocol.entry import columns_of, decode_entry, encode_entry, is_entry, written
from respkv.shard.protocol.runs import Ops, Puts
from respkv.shard.protocol.transaction import WATCH_OP, Watched, exec_args
from respkv.shard.state import legacy
from respkv.shard.state.executor import Result
from respkv.shard.state.machine import Machine
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.record import encode_puts
from respkv.system.clock import Clock
from tests.support.clock import ManualTime
from tests.support.engines import open_test_engine

T = 1_700_000_000_000


class Leader:
    """One replica's state machine. `entries` is the log that all replicas share.

    The test sets the time of day, `now_ms`, and advances the monotonic clock, `time`, unless it passes a `clock`.
    """

    def __init__(
        self,
        path: Path,
        entries: list[bytes] | None = None,
        tunables: Tunables = DEFAULT_TUNABLES,
        clock: Clock | None = None,
    ) -> None:
        self.path = path
        self.now_ms = T
        self.time = ManualTime()
        self.clock = clock or self.time.clock
        self.tunables = tunables
        self.entries = [] if entries is None else entries
        self.open()

    def open(self) -> None:
        self.engine = open_test_engine(self.path, segment_bytes=1 << 20, cache_bytes=100_000, tunables=self.tunables)
        self.machine = Machine(self.engine, self.unix_ms, self.clock)

    def unix_ms(self) -> int:
        return self.now_ms

    def restart(self) -> None:
        self.engine.close()
        self.open()

    # -- leader role

    def run(self, *runs: Any, body: tuple[bytes, ...] = ()) -> Result:
        """Executes commands without applying their writes."""
        return self.machine.run(self.machine.next_timestamp_ms(), runs, [memoryview(part) for part in body])

    def commit(self, result: Result) -> list[Any]:
        """Logs and applies the result of the last execution, and returns its replies."""
        columns, now_ms = result.changes.batch.columns(), self.machine.next_timestamp_ms()
        self.entries.append(encode_entry(now_ms, [], [written(columns)]))
        self.machine.wait_queues.keep(result.served)
        self.machine.apply(self.machine.applied + 1, 1, now_ms, columns, result)
        return result.replies

    def apply(self, *runs: Any, body: tuple[bytes, ...] = ()) -> list[Any]:
        return self.commit(self.run(*runs, body=body))

    def __call__(self, *lines: str) -> list[Any]:
        """Executes and applies the commands as one log entry."""
        return self.apply(ops(*lines))

    def put(self, key: bytes, value: bytes) -> None:
        self.apply(puts(key, value))

    def read(self, args: list[bytes]) -> Any:
        """Reads locally, or through the log if a local read cannot decide the result."""
        try:
            return self.machine.read(args)
        except ReadNeedsLog:
            return self.apply(Ops([args]))[0]

    def watch(self, *keys: bytes) -> list[Watched]:
        return watched(keys, self.read([WATCH_OP, *keys]))

    def exec(self, watched: list[Watched], *lines: str) -> Any:
        return self.apply(transaction(watched, *lines))[0]

    # -- follower role

    def follow(self) -> None:
        """Applies the log entries that this replica has not applied yet."""
        for command in self.entries[self.machine.applied :]:
            index = self.machine.applied + 1
            if is_entry(command):
                entry = decode_entry(command)
                self.machine.apply(index, 1, entry.now_ms, columns_of(entry.writes))
            else:
                legacy.apply(self.machine, index, 1, command[1:])

    def digest(self) -> Digest:
        """Returns the digest of the keys that are visible at the current time."""
        self.machine.db.now_ms = self.machine.next_timestamp_ms()
        slices = digest(self.machine.db)
        while True:
            try:
                next(slices)
            except StopIteration as over:
                found: Digest = over.value
                return found


def ops(*lines: str) -> Ops:
    return Ops([line.encode().split() for line in lines])


def puts(key: bytes, value: bytes) -> Puts:
    return Puts([slot_of(key)], [key], *encode_puts([key], [value]))


def old_entry(*runs: Any, now_ms: int = T) -> bytes:
    """Encodes a log entry in the format of version 0.1.0 (see `respkv.shard.state.legacy`)."""
    return b"\0" + msgspec.msgpack.encode((now_ms, 1, [("n2", 7, 0, 0)], runs))


def transaction(watched: list[Watched], *lines: str) -> Ops:
    return Ops([exec_args(watched, ops(*lines).commands)])


def watched(keys: tuple[bytes, ...], reply: Any) -> list[Watched]:
    """Converts the reply to `WATCH_OP` into the watch list that EXEC carries."""
    return [Watched(key, *reply[2 * i : 2 * i + 2]) for i, key in enumerate(keys)]


def corrupt_on_disk(cask: Bitcask, value: bytes) -> None:
    """Corrupts one byte of `value` in every data file that contains it."""
    for file in cask.files:
        data = bytearray(file.path.read_bytes())
        if (at := data.find(value)) >= 0:
            with file.path.open("r+b") as writable:
                writable.seek(at + len(value) // 2)
                writable.write(b"!")


@contextmanager
def leading(path: Path, entries: list[bytes] | None = None, tunables: Tunables = DEFAULT_TUNABLES) -> Iterator[Leader]:
    leader = Leader(path, entries, tunables)
    yield leader
    leader.engine.close()
