"""Planted bugs in cross-shard transactions, which each remove a rule of `docs/internals/cross-shard.md`."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from msgspec.structs import replace as changed

from respkv.commands.waiting import UNLIMITED, Condition
from respkv.replies.reply import NULL_ARRAY
from respkv.server.dispatch.cross_shard import reads
from respkv.server.dispatch.cross_shard.read_groups import ReadGroups
from respkv.server.dispatch.cross_shard.waiting import CrossShardWait
from respkv.server.dispatch.general import GeneralRoute
from respkv.server.dispatch.multi_step import MultiStepCall
from respkv.shard.cross_shard.coordinator import TransactionCoordinator
from respkv.shard.cross_shard.messages import Executed, Outcome
from respkv.shard.cross_shard.pacer import RoundPacer
from respkv.shard.cross_shard.participant import Participant, Phase
from respkv.shard.cross_shard.round import Round
from respkv.shard.cross_shard.transaction import CrossShardTransaction
from respkv.shard.pipeline.leading.leader import LeaderRole
from respkv.shard.pipeline.reading.confirmations import Confirmations
from respkv.shard.protocol import operations
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD, OUTCOME_OP, VALIDATE_OP
from respkv.shard.state import locks, recent_writes, wait_queues
from respkv.shard.state.local import LocalState
from respkv.shard.state.locks import Locks
from respkv.shard.state.machine import Machine
from respkv.shard.state.recent_writes import RecentWrites
from respkv.shard.state.wait_queues import WaitQueues
from tests.sim.mutations.planting import Replace, mutation, wrap

# --- holding a participant ---


@mutation("a participant begins a round with entries in flight")
def round_begins_early(replace: Replace) -> None:
    is_caught_up = vars(Participant)["_is_caught_up"].fget
    replace(Participant, "_is_caught_up", property(lambda self: self._part is None or is_caught_up(self)))


def _admit_writes_while_prepared(replace: Replace, *, commands: bool) -> None:
    @wrap(replace, Participant, "advance")
    def advance(original: Any, self: Participant) -> bool:
        is_reserved = original(self)
        is_prepared = self._part is not None and self._part.phase is Phase.PREPARED
        return is_reserved and not (is_prepared and self._role._has_commands == commands)


@mutation("a prepared shard executes other commands")
def commands_while_prepared(replace: Replace) -> None:
    _admit_writes_while_prepared(replace, commands=True)


@mutation("a prepared shard proposes plain SETs")
def plain_sets_while_prepared(replace: Replace) -> None:
    _admit_writes_while_prepared(replace, commands=False)


@mutation("a new leader proposes plain SETs before its first entry is applied")
def sets_before_first_entry(replace: Replace) -> None:
    advance = Participant.advance
    replace(Participant, "advance", lambda self: self._handle.leadership.group.readable and advance(self))
    replace(LeaderRole, "_knows_slot_epoch", property(lambda _self: True))  # it holds the same SETs back


@mutation("a new leader ignores a stored intent")
def intent_not_taken_over(replace: Replace) -> None:
    replace(Participant, "is_active", property(lambda self: bool(self._part or self._next)))


@mutation("a round begins although writes have waited for the previous one")
def no_entry_between_rounds(replace: Replace) -> None:
    replace(Participant, "_is_next_due", property(lambda self: self._next is not None))
    replace(RoundPacer, "advance", lambda _self: False)  # its delay between rounds usually lets the writes through too


# --- reads of locked keys ---


def _ignore_locks(replace: Replace, method: str, applies: Callable[..., bool] = lambda *_: True) -> None:
    @wrap(replace, Machine, method)
    def unlocked(original: Any, self: Machine, *args: Any, **options: Any) -> Any:
        are_held = self.locks.are_held
        self.locks.are_held = are_held and not applies(*args)
        try:
            return original(self, *args, **options)
        finally:
            self.locks.are_held = are_held


def _keep_fast_path(replace: Replace, name: str) -> None:
    @wrap(replace, LocalState, "_bypass_locked_keys")
    def bypass(original: Any, self: LocalState, *args: Any) -> None:
        unguarded = getattr(self, name)
        original(self, *args)
        setattr(self, name, unguarded)


@mutation("GET's fast path reads locked keys")
def plain_get_ignores_locks(replace: Replace) -> None:
    _keep_fast_path(replace, "get_plain")


@mutation("the read cache serves locked keys")
def cached_get_ignores_locks(replace: Replace) -> None:
    _keep_fast_path(replace, "get_cached")


@mutation("the batched route reads locked keys")
def answer_ignores_locks(replace: Replace) -> None:
    _ignore_locks(replace, "answer")


@mutation("queued and forwarded reads see locked keys")
def read_ignores_locks(replace: Replace) -> None:
    _ignore_locks(replace, "read", operations.uses_only_named_keys)


@mutation("a locked large value is read")
def large_read_ignores_locks(replace: Replace) -> None:
    _ignore_locks(replace, "large_value")


@mutation("a read that names no keys does not wait for the intent")
def keyless_read_ignores_locks(replace: Replace) -> None:
    replace(locks, "uses_only_named_keys", lambda _args: True)


@mutation("a prepared FLUSHALL locks no keys")
def flush_locks_nothing(replace: Replace) -> None:
    replace(Locks, "_intent_covers", lambda self, key: key in self.intent.writes.keys)


@mutation("a round locks the keys of the previous one")
def locks_of_previous_round(replace: Replace) -> None:
    @wrap(replace, Locks, "refresh")
    def refresh(original: Any, self: Locks) -> None:
        keys = self._keys
        original(self)
        self._keys = keys


# --- reads without locks ---


@mutation("validation ignores the writes since the read")
def validation_ignores_writes(replace: Replace) -> None:
    replace(RecentWrites, "note", lambda *_: None)


@mutation("validation ignores locks")
def validation_ignores_locks(replace: Replace) -> None:
    _ignore_locks(replace, "read", lambda args: args[0] == VALIDATE_OP)


@mutation("validation ignores expiry")
def validation_ignores_expiry(replace: Replace) -> None:
    replace(recent_writes, "_may_have_expired", lambda *_: False)


@mutation("the last shard of a read is not validated, although another shard has replied after it")
def last_shard_never_validated(replace: Replace) -> None:
    @wrap(replace, reads, "_ask")
    def ask(original: Any, *args: Any) -> Any:
        return (yield from original(*args))[0], True


@mutation("a read group ignores the result of its validation")
def read_group_not_validated(replace: Replace) -> None:
    @wrap(replace, ReadGroups, "_validate")
    def validate(original: Any, *args: Any) -> Any:
        yield from original(*args)
        return []


# --- preparing and deciding ---


@mutation("a participant answers the last request as soon as it has proposed its intent")
def prepared_before_commit(replace: Replace) -> None:
    @wrap(replace, Participant, "_run")
    def run(original: Any, self: Participant, part: Any, now_ms: int) -> None:
        original(self, part, now_ms)
        if part.phase is Phase.PREPARING:
            part.phase = Phase.PREPARED
            self._send(part.coordinator, Executed(self._shard, part.round, part.last_replies))


@mutation("the coordinator decides without waiting for the participants to prepare")
def decision_before_prepare(replace: Replace) -> None:
    def prepare(self: Round) -> None:
        self.wait()
        for branch in self.branches.values():
            self._request(branch, True)

    replace(Round, "prepare", prepare)


@mutation("a participant that has only read is not prepared")
def read_only_not_prepared(replace: Replace) -> None:
    @wrap(replace, Round, "_request")
    def request(original: Any, self: Round, branch: Any, is_last: bool) -> None:
        is_read_only = not branch.is_open and all(map(operations.can_read, branch.buffered))
        original(self, branch, is_last and not is_read_only)


@mutation("a commit is announced when the decision is proposed")
def commit_announced_early(replace: Replace) -> None:
    @wrap(replace, TransactionCoordinator, "decide")
    def decide(original: Any, self: TransactionCoordinator, db: Any) -> None:
        if self._round is not None:
            self._round.announce(is_committed=True)
        original(self, db)


@mutation("a broken link aborts a round whose decision has been proposed")
def abort_after_decision(replace: Replace) -> None:
    @wrap(replace, TransactionCoordinator, "link_down")
    def link_down(original: Any, self: TransactionCoordinator, peer: str) -> None:
        if self._decided is not None:
            self._decided.abort()
        original(self, peer)


@mutation("a participant abandons a round whose intent it has proposed")
def abandoned_while_preparing(replace: Replace) -> None:
    @wrap(replace, Participant, "_abandon_unprepared")
    def abandon(original: Any, self: Participant, part: Any) -> None:
        original(self, part)
        if part.phase is Phase.PREPARING:
            self._learn(part, False)


# --- outcomes ---


@mutation("the outcome query is a read of shard 0's applied state")
def outcome_read_from_state(replace: Replace) -> None:
    @wrap(replace, Participant, "_ask")
    def ask(original: Any, self: Participant, part: Any) -> None:
        def read(args: list[bytes], on_reply: Any) -> None:
            home.query(args, on_reply, client=Mock(is_write_blocked=False))

        home = self._home
        self._home = SimpleNamespace(submit=read)  # type: ignore[assignment]
        original(self, part)
        self._home = home

    replace(operations.OPERATIONS, OUTCOME_OP, operations.Operation(is_read=lambda _args: True))


@mutation("the decision of any round means commit")
def any_decision_commits(replace: Replace) -> None:
    @wrap(replace, Participant, "_ask")
    def ask(original: Any, self: Participant, part: Any) -> None:
        def submit(args: list[bytes], on_reply: Any) -> None:
            home.submit(args, lambda last: on_reply(b"%d" % part.round if isinstance(last, bytes) else last))

        home = self._home
        self._home = SimpleNamespace(submit=submit)  # type: ignore[assignment]
        original(self, part)
        self._home = home


@mutation("the coordinator accepts a response to an earlier round")
def responses_of_any_round(replace: Replace) -> None:
    @wrap(replace, TransactionCoordinator, "receive")
    def receive(original: Any, self: TransactionCoordinator, peer: str, message: Any) -> None:
        if isinstance(message, Executed) and self._round is not None:
            branch = self._round.branches.get(message.shard)
            if branch is None or branch.awaited is None:
                return
            message = changed(message, round=self._round.id)
        original(self, peer, message)


@mutation("a participant accepts the outcome of another round")
def outcomes_of_any_round(replace: Replace) -> None:
    @wrap(replace, Participant, "receive")
    def receive(original: Any, self: Participant, peer: str, message: Any) -> None:
        if isinstance(message, Outcome) and self._part is not None:
            message = changed(message, round=self._part.round)
        original(self, peer, message)


@mutation("a follow-up request begins a new run")
def follow_up_without_run(replace: Replace) -> None:
    @wrap(replace, Participant, "_on_execute")
    def on_execute(original: Any, self: Participant, peer: str, message: Any, part: Any) -> None:
        original(self, peer, changed(message, is_first=part is None), part)


@mutation("a read across shards takes its keys as unchanged since its start")
def read_current_at_start(replace: Replace) -> None:
    @wrap(replace, RecentWrites, "stamped")
    def stamped(original: Any, self: RecentWrites, *args: Any) -> list:
        return [*original(self, *args)[:3], 1]


# --- read-only rounds ---


@mutation("a participant ends a read-only round without confirming its leadership")
def read_round_without_confirmation(replace: Replace) -> None:
    @wrap(replace, Confirmations, "request")
    def request(original: Any, self: Confirmations, on_outcome: Any, *timeout_s: float) -> None:
        if timeout_s:  # an unconfirmed read
            original(self, on_outcome, *timeout_s)
        else:
            on_outcome(True)


@mutation("a participant leaves a read-only round before the others are held")
def read_round_left_early(replace: Replace) -> None:
    @wrap(replace, Round, "end_read")
    def end_read(original: Any, self: Round) -> None:
        self.wait = lambda: None
        original(self)


@mutation("a round counts as read-only although shard 0 writes")
def read_round_beside_a_write(replace: Replace) -> None:
    replace(TransactionCoordinator, "_may_end_as_read", lambda _self, current, _db: current.is_read_only)


@mutation("a read-only round that has seen a key expire gets no entry")
def read_round_forgets_expiry(replace: Replace) -> None:
    replace(Machine, "needs_entry", lambda _self, result, *_: bool(result.changes.batch or result.changes.after))


# --- aborted rounds ---


def _keep_after_abort(
    replace: Replace, owner: Callable[[Machine], Any], method: str, instead: Callable[[Any], None] = lambda _owner: None
) -> None:
    """Replaces one method while a participant settles."""

    @wrap(replace, Participant, "_settle")
    def settle(original: Any, self: Participant, part: Any) -> None:
        place = owner(self._machine)
        setattr(place, method, lambda: instead(place))
        original(self, part)
        delattr(place, method)


@mutation("an aborted round's pages stay in memory")
def abort_keeps_pages(replace: Replace) -> None:
    _keep_after_abort(replace, lambda machine: machine.db.pages, "forget")


@mutation("a waiter that an aborted round has served is not queued again")
def abort_keeps_waiters_served(replace: Replace) -> None:
    _keep_after_abort(replace, lambda machine: machine.wait_queues, "roll_back", instead=lambda queues: queues.keep([]))


@mutation("the libraries of an aborted round stay loaded")
def abort_keeps_libraries(replace: Replace) -> None:
    _keep_after_abort(replace, lambda machine: machine.scripts, "invalidate")


# --- clients ---


@mutation("watched keys on other shards are not compared")
def remote_watches_ignored(replace: Replace) -> None:
    @wrap(replace, CrossShardTransaction, "_are_unchanged")
    def are_unchanged(original: Any, self: CrossShardTransaction, watched: list[Any]) -> bool:
        return bool(original(self, [each for each in watched if self._owner_of(each) == COORDINATOR_SHARD]))


@mutation("watched keys are compared after the commands have executed")
def watches_compared_last(replace: Replace) -> None:
    @wrap(replace, CrossShardTransaction, "execute")
    def execute(original: Any, self: CrossShardTransaction, transaction: Any) -> Any:
        result = original(self, changed(transaction, watched=[]))
        return result if self._are_unchanged(transaction.watched) else lambda: NULL_ARRAY


@mutation("a cross-shard command overtakes its client's earlier commands")
def earlier_commands_not_awaited(replace: Replace) -> None:
    replace(GeneralRoute, "_is_cross_shard", lambda _self, _call: False)


@mutation("a client's later commands overtake its cross-shard command")
def later_commands_not_held(replace: Replace) -> None:
    _hold_only_if(replace, lambda call: call.spec.kind == "server")


@mutation("a client's later commands overtake its cross-shard EXEC")
def commands_after_exec_not_held(replace: Replace) -> None:
    _hold_only_if(replace, lambda call: not call.spec.routing.runs_transaction)


def _hold_only_if(replace: Replace, condition: Callable[[MultiStepCall], bool]) -> None:
    is_holding = MultiStepCall.is_holding.fget
    replace(MultiStepCall, "is_holding", property(lambda self: condition(self) and is_holding(self)))


# --- blocking commands ---


@mutation("one element wakes all peeks")
def element_wakes_all_peeks(replace: Replace) -> None:
    wrap(replace, Condition, "supply")(lambda original, *args: original(*args) and UNLIMITED)


@mutation("a burst of elements wakes one peek at a time")
def burst_wakes_one_peek(replace: Replace) -> None:
    replace(wait_queues, "demand_of", lambda _args: UNLIMITED)


@mutation("a client that overtakes another woken one is counted twice, which wakes a third")
def spent_peek_is_forgotten(replace: Replace) -> None:
    replace(WaitQueues, "_set_role", lambda self, peek, _role: self._remove(peek))


@mutation("a woken client that leaves the element does not tell the leader")
def wake_up_is_not_passed_on(replace: Replace) -> None:
    replace(CrossShardWait, "_pass_on", lambda self: None)


@mutation("the leader does not replace the woken peeks of a failed node")
def woken_peeks_are_not_reviewed(replace: Replace) -> None:
    replace(WaitQueues, "_stalled", lambda self: [])


@mutation("the leader waits forever for a woken client")
def woken_peek_is_never_overdue(replace: Replace) -> None:
    replace(WaitQueues, "_is_overdue", lambda self, peek: False)


@mutation("a blocked client times out although its keys were never empty together")
def registrations_are_not_validated(replace: Replace) -> None:
    replace(CrossShardWait, "_validate", lambda self: setattr(self, "has_checked_keys", True))
