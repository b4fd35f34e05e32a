"""Deletes the keys, timers and pages of the slots that a shard's slot record lists as `dropping`.

It needs nothing but that record, so any leader continues the work of the previous one. One request is in flight at a
time, and each is built in a few milliseconds. Empty requests pace the searches that find nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.slots import SlotRecord, slot_set
from respkv.replies.reply import Reply, RespError
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.jobs.background import Throttle
from respkv.shard.protocol.migration import DropKeys, FinishDrop, request_args
from respkv.shard.protocol.operations import SWEEP_OP
from respkv.shard.state.indexes import Indexes
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch

_SWEEP_STEPS: Final = 4  # the most steps of the search for orphans between two requests
_FIRST_REST_S: Final = 0.05  # the clients that the handover has paused go first
_INDEXING_TICKS_MAX: Final = 600  # so that an index which is stuck cannot block the change

Requests = Iterator[list[bytes] | Fetch]


def _requests(engine: Reader, record: SlotRecord, indexes: Indexes, throttle: Throttle) -> Requests:
    """Yields the operations that complete the drop, and the fetches that they need. Each must end before the next.

    An empty list waits for the next tick.
    """
    for keys in slot_set(record.dropping).scan(engine):
        count = max(1, round(len(keys) / throttle.request_keys(engine.tunables.migration_delete_keys)))
        for number in range(count):
            yield request_args(DropKeys(keys[number * len(keys) // count : (number + 1) * len(keys) // count]))
    yield request_args(DropKeys([]))  # it executes only after the last deletion is applied
    for number, step in enumerate(Orphans(engine).find_without_waiting(), 1):
        if isinstance(step, Fetch):
            yield step
        elif step or number % _SWEEP_STEPS == 0:
            yield [SWEEP_OP, *step]
    for _ in range(_INDEXING_TICKS_MAX):
        if not indexes.has_many_deferred_keys:  # queries would wait for them once the slots are no longer hidden
            break
        yield []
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
        group, machine = self._handle.leadership.group, self._handle.state.writer
        if group is None or machine is None or not group.readable or machine.engine.closed:
            return None
        record = machine.db.slot_record
        return (machine.engine, group.term, record.drop_id) if record.dropping else None

    def tick(self) -> None:
        due = self._due()
        if due != self._started_for:
            self._started_for, self._requests, self._is_in_flight = due, None, False
            if due is not None:
                machine = self._handle.state.writer
                assert machine is not None
                self._requests = _requests(due[0], machine.db.slot_record, machine.indexes, self._throttle)
                if self._handle.traffic.node_load.is_busy:
                    self._throttle.rest(_FIRST_REST_S)
        if self._requests is not None and not self._is_in_flight:
            self._send_next(self._requests)

    def _send_next(self, requests: Requests) -> None:
        if self._throttle.is_resting:
            return
        self._throttle.begin_request()
        try:
            step = next(requests, None)
        except Damaged:  # the engine has reported it to the replica
            step = None
        if step is None:
            self._stop()
        if not step:
            return
        self._is_in_flight = True
        if isinstance(step, Fetch):
            step.then(partial(self._on_outcome, requests, None))
        else:
            self._handle.submit(step, partial(self._on_outcome, requests))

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
