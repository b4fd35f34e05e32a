"""Keeps a shard's time record (`respkv.shard.state.time_record`) current on its leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.keyspace.system import SystemRecord
from respkv.raft.timing import NEVER
from respkv.reply import Reply
from respkv.shard.pipeline.callers import Entrance, submit
from respkv.shard.protocol.operations import system_op
from respkv.shard.state import time_record
from respkv.shard.state.machine import Machine
from respkv.shard.state.time_record import TimeRecord
from respkv.storage.errors import Damaged

_CHECK_EVERY_S: Final = 1.0


class TimeRecorder:
    """`leading` returns the state machine while this node leads the shard."""

    def __init__(self, write: Entrance, leading: Callable[[], Machine | None]) -> None:
        self._write = write
        self._leading = leading
        self._checked_at = NEVER
        self._is_in_flight = False

    def tick(self) -> None:
        machine = self._leading()
        if machine is None or not machine.db.ahead_ms or not machine.engine.expiring_count or self._is_in_flight:
            return
        if (now := machine.clock.now()) - self._checked_at < _CHECK_EVERY_S:
            return
        self._checked_at = now
        try:
            version, content = machine.db.system_record(time_record.NAME)
        except Damaged:  # the engine has reported it to the replica
            return
        jump = machine.settings.pending_jump()  # a restart would accept it at once
        current = TimeRecord(machine.time.now_ms(), machine.unix_ms() if jump is None else min(jump))
        if TimeRecord.from_bytes(content).is_outdated_by(current):
            self._is_in_flight = True
            record = SystemRecord(version + 1, current.to_bytes())
            submit(self._write, system_op(time_record.NAME, version, record), self._on_outcome)

    def _on_outcome(self, _reply: Reply) -> None:
        self._is_in_flight = False
