"""Active expiry: a shard's leader proposes the removal of expired keys, one request at a time.

Each tick starts a request. While more keys have expired than fit into one, the next follows at once, or after a rest on
a busy node. It removes at least twice as many keys as were given an expiry meanwhile, so writes do not outpace it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from respkv.keyspace.system import timed_key
from respkv.raft.timing import NEVER
from respkv.replies.reply import Reply
from respkv.shard.pipeline.callers import Entrance, submit
from respkv.shard.pipeline.jobs.background import Load, Throttle
from respkv.shard.pipeline.jobs.time_recorder import TimeRecorder
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.state.machine import Machine

REQUEST_KEYS: Final = 1024
_DISK_REQUEST_KEYS: Final = 512  # a key on disk takes longer to remove
REQUEST_KEYS_MAX: Final = 4096
"""Requests grow up to this size to keep up with writes."""
_AFTER_TICK_S: Final = 0.25  # requests end when the ticks do


class ActiveExpiry:
    """Removes the expired keys of one shard.

    `leading` returns the state machine while this node leads the shard.

    Attributes:
        is_enabled: false after `DEBUG SET-ACTIVE-EXPIRE 0`.
        removed: the number of keys that were removed.
        limit_hits: how often more keys had expired than one request removes.
    """

    def __init__(self, load: Load, write: Entrance, leading: Callable[[], Machine | None]) -> None:
        self.is_enabled = True
        self.removed = 0
        self.limit_hits = 0
        self._now = load.now
        self._throttle = Throttle(load, self._send)
        self._time_recorder = TimeRecorder(write, leading)
        self._write = write
        self._leading = leading
        self._until = NEVER
        self._is_in_flight = self._has_failed = False
        self._expiring_left: int | None = None  # the keys with an expiry after the last request, if that was full

    def tick(self) -> None:
        """Proposes the removal of expired keys, and records the time by which they expire, if this node leads."""
        self._until = self._now() + _AFTER_TICK_S
        self._send()
        self._time_recorder.tick()

    def pause(self) -> None:
        """Sends no further request until the next tick."""
        self._until = NEVER

    def _send(self) -> None:
        machine = self._leading() if self.is_enabled else None
        if machine is None or self._is_in_flight or self._throttle.is_resting or self._now() > self._until:
            return
        self._throttle.begin_request()
        usual = self._throttle.request_keys(REQUEST_KEYS if machine.engine.has_keys_in_memory else _DISK_REQUEST_KEYS)
        expiring = machine.engine.expiring_count
        added = 0 if self._expiring_left is None else expiring - self._expiring_left
        limit = min(max(usual, 2 * added), REQUEST_KEYS_MAX)
        keys = machine.due(limit)
        self._expiring_left = expiring - limit if len(keys) == limit else None
        if self._has_failed:  # the hash of a timer may be unreadable, which must not keep keys from expiring
            self._has_failed, keys = False, [key for key in keys if timed_key(key) is None]
        if keys:
            self._is_in_flight = True
            submit(self._write, [EXPIRE_OP, *keys], partial(self._on_outcome, limit > usual))

    def _on_outcome(self, is_urgent: bool, removed: Reply) -> None:
        self._is_in_flight, was_full = False, self._expiring_left is not None
        if not isinstance(removed, int):  # the keys are still expired, so the next tick proposes them again
            self._has_failed = True
            return
        self.removed += removed
        if was_full:
            self.limit_hits += 1
            if not is_urgent:
                self._throttle.end_request()
            self._throttle.rest(0)  # the entry may not be applied until the end of this loop iteration
