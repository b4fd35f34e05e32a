"""Planted bugs that each remove one of the gate's rules in `docs/internals/migration.md`."""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any

from respkv.control.membership.changes import MembershipChanges
from respkv.control.migration import coordinator
from respkv.control.migration.coordinator import HandoverCoordinator
from respkv.control.migration.messages import GateDrained, OpenGate
from respkv.server import server
from respkv.server.clients import gate
from respkv.server.clients.backlog import NodeBacklog
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.blocking import BlockedCall, ShardWait
from respkv.server.dispatch.cross_shard.route import CrossShardRoute, _Submission
from respkv.server.dispatch.hooks import Hooks
from respkv.server.dispatch.multi_step import MultiStepCall
from respkv.server.limits.pause import Pause
from respkv.server.routing import SlotRouter
from respkv.server.server import Server
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.protocol.runs import command_of
from tests.sim.mutations.planting import Replace, mutation, wrap

# --- closing and opening ---


@mutation("a closed gate holds no client")
def gate_holds_nothing(replace: Replace) -> None:
    replace(Gate, "hold", lambda *_: False)


@mutation("the gate obeys an earlier leader of shard 0")
def gate_obeys_old_leader(replace: Replace) -> None:
    @wrap(replace, Gate, "receive")
    def receive(original: Any, self: Gate, *args: Any) -> None:
        self._term = 0
        original(self, *args)


@mutation("the new map does not open the gate")
def gate_ignores_new_map(replace: Replace) -> None:
    review = Gate.review
    replace(Gate, "review", lambda self: review(self) if self._maps.current.copying else None)


@mutation("a node confirms the gate with requests in flight")
def gate_confirmed_early(replace: Replace) -> None:
    replace(gate, "_has_requests_in_flight", lambda _handle: False)


@mutation("the handover starts after the first confirmation")
def confirmations_not_awaited(replace: Replace) -> None:
    @wrap(replace, HandoverCoordinator, "on_drained")
    def on_drained(original: Any, self: HandoverCoordinator, _node: str, message: GateDrained) -> None:
        for node in self._nodes():
            original(self, node, message)


@mutation("a confirmation of an earlier closure counts")
def confirmation_of_any_closure(replace: Replace) -> None:
    original = HandoverCoordinator.on_drained
    replace(
        HandoverCoordinator, "on_drained", lambda self, node, _: original(self, node, GateDrained(0, self._closures))
    )


@mutation("the gates stay closed while a confirmation is missing")
def gates_not_reopened(replace: Replace) -> None:
    replace(HandoverCoordinator, "_postpone", lambda *_: None)


@mutation("the gate has no timeout")
def gate_without_timeout(replace: Replace) -> None:
    review = Gate.review
    replace(Gate, "review", lambda self: None if self._maps.current.copying else review(self))


@mutation("a new coordinator opens the gates before it has the map")
def gates_opened_before_new_map(replace: Replace) -> None:
    replace(MembershipChanges, "is_map_pending", property(lambda _self: False))


@mutation("a deposed coordinator opens the gates")
def deposed_coordinator_opens_gates(replace: Replace) -> None:
    @wrap(replace, HandoverCoordinator, "_postpone")
    def postpone(original: Any, self: HandoverCoordinator, attempt: Any, reason: str) -> None:
        original(self, attempt, reason)
        self._announce(OpenGate(0, attempt.request.term))


# --- what delays the gate ---


@mutation("the gates close while a slow command is executing")
def gate_closed_during_slow_command(replace: Replace) -> None:
    replace(coordinator, "_busy_shard", lambda _migration, _view: None)


@mutation("a closed gate waits for a client that does not read its replies")
def congested_reads_not_drained(replace: Replace) -> None:
    replace(NodeBacklog, "is_congested", lambda _self, client: not isinstance(client, str) and client.is_write_blocked)


# --- CLIENT PAUSE ---


@mutation("a command that the gate releases ignores CLIENT PAUSE")
def gate_ends_pause(replace: Replace) -> None:
    def hold(self: Gate, connection: Any, spec: Any) -> bool:
        if is_held := hold_at_gate(self, connection, spec):
            held.add(connection)
        return is_held

    held: set[Any] = set()
    hold_at_gate, hold_if_paused = Gate.hold, Hooks.hold_if_paused
    replace(Gate, "hold", hold)
    replace(Hooks, "hold_if_paused", lambda self, each, call: each not in held and hold_if_paused(self, each, call))


@mutation("a command that CLIENT UNPAUSE releases ignores the gate")
def unpause_bypasses_gate(replace: Replace) -> None:
    def hold(self: Pause, connection: Any) -> None:
        held.add(connection)
        hold_for_pause(self, connection)

    held: set[Any] = set()
    hold_for_pause, hold_at_gate = Pause.hold, Gate.hold
    replace(Pause, "hold", hold)
    replace(Gate, "hold", lambda self, each, spec: each not in held and hold_at_gate(self, each, spec))


# --- commands between two steps ---


def _ignore_gate(replace: Replace, place: type, name: str) -> None:
    """Makes a method that returns `Steps` skip its waits for the gate."""

    @wrap(replace, place, name)
    def method(original: Any, *args: Any, **options: Any) -> Any:
        steps, result = original(*args, **options), None
        try:
            while True:
                step = steps.send(result)
                result = None if getattr(step, "__func__", None) is Gate.run else (yield step)
        except StopIteration as end:
            return end.value


@mutation("a transaction is resubmitted through a closed gate")
def resubmission_ignores_gate(replace: Replace) -> None:
    _ignore_gate(replace, _Submission, "_coordinate")


@mutation("a blocked cross-shard command is attempted through a closed gate")
def blocked_attempt_ignores_gate(replace: Replace) -> None:
    _ignore_gate(replace, CrossShardRoute, "transact")


@mutation("a cross-shard read is validated through a closed gate")
def validation_ignores_gate(replace: Replace) -> None:
    _ignore_gate(replace, MultiStepCall, "proceed")


@mutation("a cross-shard read keeps its shards after slots have moved")
def cross_shard_read_not_rerouted(replace: Replace) -> None:
    replace(MultiStepCall, "proceed", MultiStepCall.begin)


@mutation("the push that returns an element is routed before it waits for the gate")
def push_back_not_rerouted(replace: Replace) -> None:
    def route_restore(router: SlotRouter, own_gate: Gate, command: list[bytes]) -> None:
        own_gate.run(partial(router.handle_of(command_of(command)[1][1]).blocked.push_back, command))

    replace(server, "route_restore", route_restore)


@mutation("the push that returns an element is given up at its deadline")
def overdue_push_forgotten(replace: Replace) -> None:
    replace(ClientBatch, "is_tracked", property(lambda _self: False))


@mutation("an element that is popped after the client's -TIMEOUT is not returned")
def overdue_pop_forgotten(replace: Replace) -> None:
    replace(ClientBatch, "is_tracked", property(lambda _self: False))


# --- transactions with a keyspace-wide command ---


@mutation("the gate is confirmed before EXEC has submitted all parts")
def unsubmitted_parts_not_awaited(replace: Replace) -> None:
    @wrap(replace, Gate, "confirm_if_drained")
    def confirm_if_drained(original: Any, self: Gate, send: Any) -> None:
        self.unsubmitted.clear()
        original(self, send)


@mutation("EXEC submits its parts after slots have moved")
def outdated_parts_submitted(replace: Replace) -> None:
    replace(MultiStepCall, "have_slots_moved", property(lambda _self: False))


# --- blocked clients ---


@mutation("blocked clients keep waiting on the source")
def blocked_clients_not_rerouted(replace: Replace) -> None:
    replace(Gate, "reroute_blocked", lambda _self, _slots: None)


@mutation("a node that has missed the gate does not reroute its blocked clients")
def rerouted_only_at_the_gate(replace: Replace) -> None:
    replace(Server, "_on_slots_moved", lambda _self, _slots: None)


@mutation("a rerouted client gets a new arrival time")
def rerouting_resets_arrival_time(replace: Replace) -> None:
    def resubmit(self: BlockedCall) -> None:
        self._arrived_ms = next(later_ms)
        original(self)

    original, later_ms = BlockedCall._resubmit, itertools.count(1 << 45)
    replace(BlockedCall, "_resubmit", resubmit)


@mutation("a rerouted XREAD resolves `$` again")
def rerouting_resets_stream_ids(replace: Replace) -> None:
    replace(ShardWait, "args", property(lambda self: self._waiter.client.blocked._call.args))
