"""A private, unreplicated shard in a temporary directory, in which no key ever expires.

Redis does not expire keys while it loads an append-only file, because a later command may renew them. This shard gets
the same behavior from a clock that stays at the Unix epoch. Like a node, it keeps key names in memory and values on
disk.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import respkv.commands  # noqa: F401 - fills the table
from respkv.admin.transfer.declarations import Command, declarations_of
from respkv.admin.transfer.dumping import DumpedKey, live_keys
from respkv.admin.transfer.rewriting import error_in
from respkv.keyspace.values import STRING
from respkv.replies.reply import RespError
from respkv.shard.protocol.entry import columns_of, decode_entry, encode_entry, written
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandAborted
from respkv.shard.state.machine import Machine
from respkv.storage.engine import Engine
from respkv.system.clock import SYSTEM_CLOCK

FROZEN_MS: Final = 1
MAINTENANCE_INTERVAL_BATCHES: Final = 1000


class ScratchShard:
    """Executes commands on an empty storage `engine`.

    A command for a database other than 0 must be wrapped by `respkv.shard.protocol.runs.sent_by`, which prefixes it
    with the database number. The `now_ms` of `execute` is the Unix time that commands see, by default `FROZEN_MS`.
    """

    def __init__(self, engine: Engine) -> None:
        self._machine = Machine(engine, lambda: FROZEN_MS)
        self._batch_count = 0

    def execute(self, commands: Sequence[list[bytes]], now_ms: int = FROZEN_MS) -> tuple[int, RespError] | None:
        """Executes the commands in order. Stops at the first that fails, and returns its index and error."""
        start = 0
        while start < len(commands):
            count = len(commands) - start
            # A command may fail only because its batch is full, so it is tried again at the start of a batch.
            while (failure := self._commit(commands[start : start + count], now_ms)) and failure[0]:
                count = failure[0]
            if failure:
                return start, failure[1]
            start += count
            self._batch_count += 1
            if self._batch_count % MAINTENANCE_INTERVAL_BATCHES == 0:
                self._reclaim_space()
        return None

    def _commit(self, commands: Sequence[list[bytes]], now_ms: int) -> tuple[int, RespError] | None:
        """Applies all of the commands, or applies none and returns the index and error of the first that fails."""
        machine = self._machine
        try:
            result = machine.run(now_ms, [Ops(list(commands))])
        except CommandAborted as aborted:
            return aborted.position, aborted.reply
        for index, reply in enumerate(result.replies):
            if isinstance(error := error_in(reply), RespError):
                machine.discard_execution()
                return index, error
        entry = decode_entry(encode_entry(FROZEN_MS, [], [written(result.changes.batch.columns())]))
        machine.apply(machine.applied + 1, 1, FROZEN_MS, columns_of(entry.writes), result)
        return None

    def _reclaim_space(self) -> None:
        """Frees disk space: removes the elements of deleted collections and runs Bitcask merges."""
        for keys in filter(None, self._machine.db.track_drops().find()):
            self._commit([[SWEEP_OP, *keys]], FROZEN_MS)
        engine = self._machine.engine
        point = engine.sync_point()
        point.run()
        engine.synced_to(point)
        for task in filter(None, engine.maintain()):
            task()

    def expire_ms(self, database: int, key: bytes) -> int:
        """The key's expiry as a Unix time; 0 if it has none or is absent."""
        self._machine.db.now_ms = FROZEN_MS
        return max(0, self._machine.db.database(database).expire_at_ms(key))

    def string(self, database: int, key: bytes) -> bytes:
        """The key's value; empty if it has another type or is absent."""
        self._machine.db.now_ms = FROZEN_MS
        db = self._machine.db.database(database)
        return (db.string(key) or b"") if db.type_of(key) == STRING else b""

    def keys_in(self, slots: range) -> list[bytes]:
        """The keys of database 0 in `slots`."""
        self._machine.db.now_ms = FROZEN_MS
        return [key for slot in slots for key in self._machine.db.keys.in_slot(slot)]

    def libraries(self) -> bytes:
        """The shard's function libraries, as the payload of FUNCTION DUMP."""
        return self._machine.scripts.libraries.dump()

    def declarations(self) -> list[Command]:
        return declarations_of(self._machine.db)

    def live_keys(self) -> Iterator[DumpedKey]:
        """Yields each key that has not expired by the system clock."""
        return live_keys(self._machine.db, SYSTEM_CLOCK.unix_ms())
