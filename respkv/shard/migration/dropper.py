"""Deletes the keys, timers and pages of the slots that a shard's slot record lists as `dropping`.

It needs nothing but that record, so any leader continues the work of the previous one. One request is in flight at a
time, and each is built in a few milliseconds. Empty requests pace the searches that find nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final

from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.slots import SlotRecord, slot_set
from respkv.reply import Reply, RespError
from respkv.shard.handle import ShardHandle
from respkv.shard.migration.throttle import Throttle
from respkv.shard.protocol.migration import DropKeys, FinishDrop, request_args
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged

_SWEEP_STEPS: Final = 4  # steps of the search for orphans per request

Requests = Iterator[list[bytes]]


def _requests(engine: Reader, record: SlotRecord) -> Requests:
    """Yields the operations that complete the drop. Each must be committed before the next one is built."""
    keys_max = engine.tunables.migration_delete_keys
    for keys in slot_set(record.dropping).scan(engine):
        for start in range(0, max(1, len(keys)), keys_max):
            yield request_args(DropKeys(keys[start : start + keys_max]))
    yield request_args(DropKeys([]))  # it executes only after the last deletion is applied
    steps = Orphans(engine, set()).find()
    while found := list(islice(steps, _SWEEP_STEPS)):
        yield [SWEEP_OP, *(key for keys in found for key in keys)]
    yield request_args(FinishDrop(record.drop_id))


class Dropper:
    """Drops the keys of one shard while this node leads it."""

    def __init__(self, handle: ShardHandle, throttle: Throttle) -> None:
        self._handle = handle
        self._throttle = throttle
        self._is_in_flight = False
        self._requests: Requests | None = None
        self._started_for: tuple[Reader, int, int] | None = None

    def _due(self) -> tuple[Reader, int, int] | None:
        """Identifies the drop that this node should run now, by engine, term and drop id. None if there is none."""
        group, machine = self._handle.group, self._handle.state.writer
        if group is None or machine is None or not group.readable or machine.engine.closed:
            return None
        record = machine.db.slot_record
        return (machine.engine, group.term, record.drop_id) if record.dropping else None

    def tick(self) -> None:
        due = self._due()
        if due != self._started_for:
            self._started_for, self._requests, self._is_in_flight = due, None, False
            if due is not None:
                assert self._handle.state.writer is not None
                self._requests = _requests(due[0], self._handle.state.writer.db.slot_record)
        if self._requests is not None and not self._is_in_flight:
            self._send_next(self._requests)

    def _send_next(self, requests: Requests) -> None:
        if self._throttle.is_resting:
            return
        self._throttle.begin_request()
        try:
            args = next(requests, None)
        except Damaged:  # the engine has reported it to the replica
            args = None
        if args is None:
            self._stop()
            return
        self._is_in_flight = True
        self._handle.submit(args, partial(self._on_outcome, requests))

    def _on_outcome(self, requests: Requests, reply: Reply) -> None:
        if requests is not self._requests:
            return
        self._throttle.end_request()
        self._is_in_flight = False
        if isinstance(reply, RespError) or self._due() != self._started_for:
            self._stop()
        else:
            self._send_next(requests)

    def _stop(self) -> None:
        """Ends the drop after an error or its last request. The next tick starts it again if it is still due."""
        self._started_for = self._requests = None
