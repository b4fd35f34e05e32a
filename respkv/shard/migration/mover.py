"""`Mover`: does one shard's part in slot migrations while this node leads it, and reports the status."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Final, NamedTuple

from respkv.keyspace.slots import CopyAttempt
from respkv.replies.reply import Reply
from respkv.shard.handle import ShardHandle
from respkv.shard.migration.dropper import Dropper
from respkv.shard.migration.sender import Sender
from respkv.shard.pipeline.jobs.background import Throttle
from respkv.shard.protocol.migration import AdoptEpoch, Cancel, request_args
from respkv.shard.replica.repair import Repair
from respkv.shard.state.machine import Machine
from respkv.shard.state.migration import is_recreated

_BUSY_SHARE: Final = 1 / 2  # an operator waits for it, and the clients' worst wait is one request at any share
_BUSY_SIZE_DIVISOR: Final = 2  # smaller requests slow a migration down, because each costs every replica a sync


class Move(NamedTuple):
    """The migration `id`, which moves `slots` from the shard `source` to the shard `target`.

    Ids are positive and increase from one migration to the next. `is_target_new` says that the target owns no slots.
    """

    id: int
    source: int
    target: int
    slots: frozenset[int]
    is_target_new: bool = False


class Phase(Enum):
    COPYING = "copying"
    READY = "ready"
    """The copy has caught up, so the handover can be tried."""
    DROPPING = "dropping"
    DONE = "done"
    """The source has dropped the keys after the handover, or the target has dropped them after a cancellation."""


class Status(NamedTuple):
    """How far a shard has got with the migration whose id is `migration`.

    Attributes:
        staged_keys: how many of the clients' keys the current attempt has brought to the target.
        problem: why the copy is not advancing, for the operator; empty if it is.
    """

    migration: int
    phase: Phase
    staged_keys: int = 0
    problem: str = ""


class Mover:
    """Copies and drops the slots of one shard. It is idle unless this node leads the shard.

    `handle_of` returns the handle of another shard, or None. `wake` schedules a call of `resume`. `announce_stall` is
    called before a read that may block the event loop. `repair` returns that of the local replica.
    """

    def __init__(
        self,
        handle: ShardHandle,
        handle_of: Callable[[int], ShardHandle | None],
        wake: Callable[[], None],
        announce_stall: Callable[[], None],
        repair: Callable[[], Repair],
    ) -> None:
        self._repair = repair
        self._handle = handle
        self._handle_of = handle_of
        self._wake = wake
        self._announce_stall = announce_stall
        self._throttle = Throttle(handle.traffic.node_load, self._on_rested, _BUSY_SHARE, _BUSY_SIZE_DIVISOR)
        self._has_rested = False
        self._dropper = Dropper(handle, self._throttle)
        self._sender: Sender | None = None
        self._sender_for: tuple[Move, Machine] | None = None
        self._move: Move | None = None
        self._ended_id = 0
        self._attempts = 0
        self._is_request_in_flight = False

    def follow(self, move: Move | None, ended_id: int) -> None:
        """Takes the migration in this node's cluster map, if any.

        No migration with an id up to `ended_id` will be handed over any more. That includes `move` if it is cancelled.
        """
        self._move, self._ended_id = move, ended_id
        if self._sender_for != self._outgoing():
            self.close()

    def close(self) -> None:
        """Ends the copy attempt in progress, if any, and closes the file that it may hold open."""
        if self._sender is not None:
            self._sender.close()
            self._sender = self._sender_for = None

    def tick(self) -> None:
        """Starts and retries work. Call it about every 0.1 s."""
        self._dropper.tick()
        outgoing = self._outgoing()
        if self._sender_for != outgoing:
            self.close()
        if outgoing is not None:
            self._send(*outgoing)
        self._cancel_ended()
        self._restore_epoch()

    def _on_rested(self) -> None:
        self._has_rested = True
        self._wake()

    def resume(self) -> None:
        """Continues the copy or the drop if the throttle's rest has ended."""
        if self._has_rested:
            self._has_rested = False
            self._dropper.tick()
            if self._sender is not None and self._sender_for == self._outgoing():
                self._sender.resume()

    def status(self) -> Status | None:
        """Returns the status of the map's migration, or None unless this node leads the shard that must act next.

        That is the source, or the target if the migration is cancelled.
        """
        move, machine = self._move, self._leading()
        if move is None or machine is None:
            return None
        record, shard = machine.db.slot_record, self._handle.shard
        if record.handed_over >= move.id:
            return Status(move.id, Phase.DROPPING if record.dropping else Phase.DONE) if shard == move.source else None
        if move.id <= self._ended_id:
            is_done = record.attempt.migration > move.id and not record.hidden
            return Status(move.id, Phase.DONE if is_done else Phase.DROPPING) if shard == move.target else None
        if shard != move.source:
            return None
        sender = self._sender
        if sender is None:
            return Status(move.id, Phase.COPYING)
        keys = 0 if sender.copy is None else sender.copy.staged_keys
        phase = Phase.READY if sender.is_ready else Phase.COPYING
        return Status(move.id, phase, keys, sender.problem)

    def _leading(self) -> Machine | None:
        """Returns the shard's state machine if this node leads it and has applied an entry of its term."""
        group = self._handle.leadership.group
        return self._handle.state.writer if group is not None and group.readable else None

    def _outgoing(self) -> tuple[Move, Machine] | None:
        """Returns the migration that this node should copy now, and the state machine to copy from."""
        move, machine = self._move, self._leading()
        if move is None or machine is None or move.source != self._handle.shard:
            return None
        return (move, machine) if move.id > max(self._ended_id, machine.db.slot_record.handed_over) else None

    def _send(self, move: Move, machine: Machine) -> None:
        if self._sender is None:
            target, new_attempt = partial(self._handle_of, move.target), partial(self._new_attempt, move.id)
            self._sender = Sender(
                machine,
                move.slots,
                target,
                new_attempt,
                self._announce_stall,
                self._throttle,
                self._repair(),
                is_target_new=move.is_target_new,
            )
            self._sender_for = move, machine
        self._sender.tick()

    def _new_attempt(self, migration: int) -> CopyAttempt:
        self._attempts += 1
        return CopyAttempt(migration, self._handle.leadership.term, self._attempts)

    def _cancel_ended(self) -> None:
        """Cancels the copy attempts of ended migrations, including those whose `Import` may still arrive."""
        move, machine = self._move, self._leading()
        if machine is None or self._is_request_in_flight:
            return
        record = machine.db.slot_record
        is_cancelled_target = move is not None and move.target == self._handle.shard and move.id <= self._ended_id
        if (record.importing or is_cancelled_target) and record.attempt.migration <= self._ended_id:
            self._submit(Cancel(self._ended_id))

    def _restore_epoch(self) -> None:
        """Lets a shard that was recreated empty (`accept-data-loss`) serve again. All requests wait for its epoch.

        A prepared handover is settled before the request executes, and makes it a no-op.
        """
        machine, epoch = self._leading(), self._handle.batcher.slot_epoch
        if machine is None or machine.slot_epoch >= epoch or machine.locks.has_intent or self._is_request_in_flight:
            return
        if is_recreated(machine.db.slot_record, machine.db):
            self._submit(AdoptEpoch(epoch))

    def _submit(self, request: Cancel | AdoptEpoch) -> None:
        self._is_request_in_flight = True
        self._handle.submit(request_args(request), self._on_outcome)

    def _on_outcome(self, _reply: Reply) -> None:
        self._is_request_in_flight = False
