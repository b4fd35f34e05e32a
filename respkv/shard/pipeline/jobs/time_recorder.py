"""Keeps a shard's time record (`respkv.shard.state.time_record`) current on its leader."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from respkv.keyspace.system import NONE, SystemRecord
from respkv.raft.timing import NEVER
from respkv.replies.reply import Reply
from respkv.shard.pipeline.callers import Entrance, submit
from respkv.shard.protocol.operations import system_op
from respkv.shard.state import time_record
from respkv.shard.state.machine import Machine
from respkv.shard.state.time_record import TimeRecord

_CHECK_EVERY_S: Final = 1.0


class TimeRecorder:
    """`leading` returns the state machine while this node leads the shard."""

    def __init__(self, write: Entrance, leading: Callable[[], Machine | None]) -> None:
        self._write = write
        self._leading = leading
        self._checked_at = NEVER
        self._is_in_flight = False
        self._stored = NONE  # learned from the outcomes of writes, because a read could block the event loop

    def tick(self) -> None:
        if (machine := self._leading()) is None:
            self._stored = NONE
        if machine is None or not machine.db.ahead_ms or not machine.engine.expiring_count or self._is_in_flight:
            return
        if (now := machine.clock.now()) - self._checked_at < _CHECK_EVERY_S:
            return
        self._checked_at = now
        version, content = self._stored
        current = TimeRecord(machine.time.now_ms(), machine.recorded_unix_ms())
        if TimeRecord.from_bytes(content).is_outdated_by(current):
            self._is_in_flight = True
            record = SystemRecord(version + 1, current.to_bytes())
            submit(self._write, system_op(time_record.NAME, version, record), partial(self._on_outcome, record))

    def _on_outcome(self, written: SystemRecord, reply: Reply) -> None:
        self._is_in_flight = False
        if isinstance(reply, int):
            self._stored = written
        elif isinstance(reply, list):  # an earlier leader has written this one
            self._stored, self._checked_at = SystemRecord(*reply), NEVER
