"""Planted bugs in the direct calls from a script into a participant on the same node."""

from __future__ import annotations

from typing import Any

from respkv.peers import codec
from respkv.scripting import Ended
from respkv.shard.cross_shard.messages import Executed
from respkv.shard.cross_shard.participant import Participant
from respkv.shard.protocol.runs import Ops
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import FAULTS

BANK: dict[str, Any] = {
    "nodes": 3, "shards": 3, "replicas": 3, "cross_shard": True, "kinds": ("bank",), "keys": 1, "clients": 5,
    "gathers_leaders": True, "return_after_s": 1e9, "script_fault_s": 0.3, "steps": 12, "step_s": 1.0,
    "latency_s": (0.0005, 0.003), "sync_s": (0.0005, 0.004), "drop": 0.0, "reorder": 0.0,
    "faults": dict.fromkeys(FAULTS, 0.0) | {"nothing": 1.0},
}  # fmt: skip


@mutation("a direct call executes in the round that has replaced its own", seed=1, **BANK | {"shards": 2})
def direct_call_into_another_round(replace: Replace) -> None:
    """The replaced round is also not declined. Otherwise its coordinator would make no further call."""
    wrap(replace, Participant, "_is_open")(lambda original, self, part, _round: original(self, part, part.round))

    @wrap(replace, Participant, "_fail")
    def fail(original: Any, self: Participant, part: Any, error: Any) -> None:
        if self._next is not None and part.coordinator == self._node:
            self._end(part)
        else:
            original(self, part, error)


@mutation("a deposed leader executes direct calls on its replica, and then reports that it is prepared", **BANK)
def direct_call_on_deposed_leader(replace: Replace) -> None:
    """The calls alone do no harm, because a deposed leader cannot prepare (rule 6)."""
    deposed: set[tuple[int, int]] = set()  # shards and rounds

    @wrap(replace, Participant, "_decline")
    def decline(original: Any, self: Participant, coordinator: str, round_id: int) -> None:
        if coordinator != self._node or self._handle.leadership.leads or not round_id:
            original(self, coordinator, round_id)

    @wrap(replace, Participant, "call")
    def call(original: Any, self: Participant, round_id: int, commands: Any, size: int) -> Any:
        if self._handle.attachment.leader_role is None or self._handle.leadership.leads:
            return original(self, round_id, commands, size)
        deposed.add((self._shard, round_id))
        self._role.execution.abandon()
        replies = self._machine.run(self._machine.db.now_ms, [Ops(commands)]).replies
        self._machine.discard_execution()
        return replies

    @wrap(replace, Participant, "_on_execute")
    def on_execute(original: Any, self: Participant, peer: str, message: Any, part: Any) -> None:
        if (self._shard, message.round) in deposed and message.is_last:
            replies = [None] * len(codec.decode(message.commands))
            self._send(peer, Executed(self._shard, message.round, codec.encode(replies)))
        else:
            original(self, peer, message, part)


@mutation(
    "a direct call returns nil for the commands that its participant has yet to finish", slows_scripts=True, **BANK
)
def reply_of_suspended_participant(replace: Replace) -> None:
    @wrap(replace, Participant, "call")
    def call(original: Any, self: Participant, round_id: int, commands: Any, size: int) -> Any:
        replies = original(self, round_id, commands, size)
        if replies is not None or self._part is None or self._machine.suspender.is_waiting:
            return replies
        while not self._machine.suspender.is_waiting:  # otherwise its late response would give the bug away
            original(self, round_id, [], 0)
        return [None] * len(commands)


@mutation("the pages that direct calls have changed stay cached after an abort", seed=1, **BANK)
def abort_keeps_direct_changes(replace: Replace) -> None:
    called: set[int] = set()  # rounds

    @wrap(replace, Participant, "call")
    def call(original: Any, self: Participant, round_id: int, *args: Any) -> Any:
        called.add(round_id)
        return original(self, round_id, *args)

    @wrap(replace, Participant, "_serve")
    def serve(original: Any, self: Participant, part: Any, local: Any) -> None:
        try:
            original(self, part, local)
        except Ended:
            if part.round in called:
                local.db.pages._open, local.db.pages.changed = {}, {}
            raise
