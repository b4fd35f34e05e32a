"""Planted bugs in the choice of the entries that a restore applies, and in the readers of a growing log."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from respkv.admin.backup import bases, moments
from respkv.admin.backup.moments import Moments, ShardState, ShardWrites
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.sequencer import Sequencer
from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET, SLOT_RECORD_KEY
from respkv.shard.protocol.cross_shard import decode_intent
from respkv.storage.batch import Batch
from tests.sim.mutations.planting import Replace, mutation, wrap


def _stamp_after(replace: Replace, *, entry: bool) -> None:
    """Keeps only one half of rule 1: an entry follows the previous `entry`, or else the shard's last complete page."""
    stamp, stamps = Sequencer._stamp, dict[int, int]()

    def _stamp(self: Sequencer, cursor: Any, held: Any) -> int:
        number = next(number for number, shard in self._shards.items() if shard.cursor is cursor)
        if entry:
            cursor.time_us = stamps.get(number, 0)
        elif cursor.time_us == stamps.get(number):
            cursor.time_us = 0
        stamps[number] = stamp(self, cursor, held)
        return stamps[number]

    replace(Sequencer, "_stamp", _stamp)


@mutation("an entry can get an earlier archive time than the previous one of its shard")
def archived_before_previous_entry(replace: Replace) -> None:
    _stamp_after(replace, entry=False)


@mutation("an entry can get an archive time that is restorable already")
def archived_before_complete_page(replace: Replace) -> None:
    _stamp_after(replace, entry=True)


@mutation("a decision is archived before its intents have been read")
def decision_not_held(replace: Replace) -> None:

    @wrap(replace, Sequencer, "_lacking")
    def _lacking(original: Any, self: Sequencer, number: int, held: Any) -> list[int]:
        for _, participant, round_id in self._new_decisions(held):
            participant.undecided.setdefault(round_id, 0)
        return original(self, number, held)


@mutation("a decision can get an earlier archive time than its intents")
def decision_not_raised(replace: Replace) -> None:
    replace(Sequencer, "_after_intents", lambda _self, _held: 0)


@mutation("an entry that applies an intent is archived before the decision has been read")
def settle_not_held(replace: Replace) -> None:
    lacking = Sequencer._lacking
    replace(
        Sequencer, "_lacking", lambda self, number, held: [] if held.applies_intent else lacking(self, number, held)
    )


@mutation("an entry that applies an intent can get an earlier archive time than the decision")
def settle_not_raised(replace: Replace) -> None:
    replace(Sequencer, "_after_decision", lambda _self, _cursor: 0)


@mutation("a time is restorable once shard 0 has passed it")
def restorable_by_one_shard(replace: Replace) -> None:
    replace(Sequencer, "until_us", property(lambda self: self._shards[0].cursor.time_us))


@mutation("a time is restorable although a shard that was added has not passed it")
def added_shard_not_awaited(replace: Replace) -> None:

    @wrap(replace, Sequencer, "_follow")
    def _follow(original: Any, self: Sequencer, *args: Any) -> None:
        slotless = [shard.cursor for shard in self._shards.values() if not shard.cursor.owns_slots]
        original(self, *args)
        for cursor in slotless:
            cursor.owns_slots = False


@mutation("a restore applies every remaining intent")
def intent_always_restored(replace: Replace) -> None:

    @wrap(replace, Replay, "_settle")
    def _settle(original: Any, _self: Replay, engine: Any, _decision: bytes | None) -> None:
        if (record := engine.get(INTENT_KEY, RECORDS_BUCKET)) is not None:
            original(engine, b"%d" % decode_intent(record.value).round)


@mutation("a restore applies no remaining intent")
def intent_never_restored(replace: Replace) -> None:
    replace(Replay, "_settle", lambda _self, _engine, _decision: None)


@mutation("a restore includes the keys of hidden slots")
def hidden_slots_restored(replace: Replace) -> None:

    @wrap(replace, Replay, "shards")
    def shards(original: Any, self: Replay) -> Iterator[Any]:
        for shard, engine in original(self):
            batch = Batch(engine)
            batch.remove(SLOT_RECORD_KEY)
            engine.append(engine.applied + 1, engine.applied_term, engine.clock_ms, batch.columns())
            yield shard, engine


@mutation("a base copy is used from the time of its snapshots on, whatever archive times their entries have")
def base_used_too_early(replace: Replace) -> None:

    @wrap(replace, bases, "_first_restorable_us")
    def first_restorable_us(original: Any, snapshots: Any, *args: Any) -> int:
        original(snapshots, *args)
        return 1000 * snapshots[0].now_ms


@mutation("the records of a migration count as changes")
def migration_visible(replace: Replace) -> None:
    replace(ShardWrites, "is_visible", lambda _self, _key: True)


@mutation("a feed cursor does not lead back to an intent that awaits its decision")
def origin_without_intents(replace: Replace) -> None:
    replace(moments, "_origins_us", lambda states: (each.slots_us for each in states if each.slots.hidden))


@mutation("a feed cursor does not lead back to the slot record that hides slots")
def origin_without_hidden_slots(replace: Replace) -> None:
    replace(moments, "_origins_us", lambda states: (each.intent_us for each in states if each.intent))


@mutation("the entries that a merged log object repeats are read again")
def merged_entries_repeated(replace: Replace) -> None:

    @wrap(replace, Moments, "add")
    def add(original: Any, self: Moments, *args: Any) -> Any:
        for state in self._states.values():
            state.index = 0
        return original(self, *args)


@mutation("the hidden slots of a removed shard keep the origin of all later feed cursors old")
def removed_shard_remembered(replace: Replace) -> None:
    replace(ShardState, "removed_us", property(lambda _self: float("inf"), lambda _self, _value: None))
