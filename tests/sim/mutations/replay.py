"""Planted bugs in the recovery of messages after a leader, a link or a publisher's node has failed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace as replace_fields

from respkv.server.events.channels import Channels
from respkv.server.events.follow_ups import DeferredReplies
from respkv.server.events.numbering import MessageNumbering
from respkv.server.events.peer_messages import PeerMessages, Progress, Replay
from respkv.server.events.pubsub import Messaging
from respkv.server.events.replay import MessageReplay
from respkv.server.events.sequences import PushSequences
from tests.sim.mutations.gaps import _only
from tests.sim.mutations.planting import Replace, mutation, wrap

# A crash then often finds a message in flight, and is the only fault for a while.
_CRASHES = _only("kill", "start") | {"latency_s": (0.001, 0.02), "task_think_s": 0.02, "step_s": 6.0, "steps": 4}


@mutation("a leader's crash disconnects the subscribers of channels", **_CRASHES)
def crash_disconnects_subscribers(replace: Replace) -> None:
    replace(MessageReplay, "covers", lambda _self, _shard: False)


@mutation("a node does not deliver the messages of a replay")
def replay_not_delivered(replace: Replace) -> None:
    replace(MessageReplay, "_recover", lambda *_: None)


@mutation("a replay repeats the messages since the last progress")
def replay_repeats_messages(replace: Replace) -> None:
    @wrap(replace, MessageReplay, "_recover")
    def recover(original: Callable[..., None], self: MessageReplay, replay: Replay, through: int, _last: Any) -> None:
        original(self, replay, through, (0, -1))


@mutation("a leader's message is delivered although a replay has it")
def replayed_message_repeated(replace: Replace) -> None:
    @wrap(replace, MessageReplay, "is_new")
    def is_new(original: Callable[..., bool], *args: Any) -> bool:
        return original(*args) or True


@mutation("a replay that does not reach back far enough is no gap")
def short_replay_accepted(replace: Replace) -> None:
    @wrap(replace, MessageReplay, "_recover")
    def recover(original: Callable[..., None], self: MessageReplay, replay: Replay, *rest: Any) -> None:
        original(self, replace_fields(replay, after=0), *rest)


@mutation("a replay delivers a message that later ones have overtaken")
def overtaken_message_replayed(replace: Replace) -> None:
    replace(MessageReplay, "_on_overtaken", lambda *_: None)


@mutation("a replayed message without its payload is no gap")
def missing_payload_ignored(replace: Replace) -> None:
    replace(Channels, "disconnect_audience", lambda *_, **__: None)


@mutation("a new link does not get the parts of a sequence that were sent on the old one")
def parts_not_sent_again(replace: Replace) -> None:
    replace(PushSequences, "link_up", lambda _self, _peer: None)


@mutation("a leader's progress overtakes a message")
def progress_overtakes_message(replace: Replace) -> None:
    @wrap(replace, PeerMessages, "notify_all")
    def notify_all(original: Callable[..., None], self: PeerMessages, message: Any) -> None:
        original(self, replace_fields(message, through=message.through + 1) if type(message) is Progress else message)


@mutation("a leader hands over without reporting its progress")
def transfer_without_progress(replace: Replace) -> None:
    replace(MessageReplay, "when_received", lambda self, done: self._messaging.when_received(done))


@mutation("a reply from the log does not wait for the replay")
def reply_overtakes_replay(replace: Replace) -> None:
    replace(DeferredReplies, "await_replay", lambda _self, _shard: None)


@mutation("a replayed message overtakes the invalidations of the former leader")
def replay_overtakes_invalidation(replace: Replace) -> None:
    replace(Messaging, "skip_drain", lambda _self: None)


@mutation("the last messages of a dead node are not passed on")
def last_messages_not_passed_on(replace: Replace) -> None:
    replace(MessageNumbering, "_pass_on", lambda _self, _sender: None)


@mutation("a node gets messages that were acknowledged without it, after later ones")
def acknowledged_message_passed_on(replace: Replace) -> None:
    @wrap(replace, MessageNumbering, "_pass_on")
    def pass_on(original: Callable[..., None], self: MessageNumbering, sender: str) -> None:
        self._missing[sender] = []
        original(self, sender)


@mutation("a dead node's last messages are accepted although earlier ones are missing")
def last_messages_hide_gap(replace: Replace) -> None:
    @wrap(replace, MessageNumbering, "_complete")
    def complete(original: Callable[..., None], self: MessageNumbering, last: Any) -> None:
        original(self, replace_fields(last, after=0))
