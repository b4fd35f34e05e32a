"""Checks the order of messages against the *effects* of writes: keyspace notifications and invalidations.

A publisher sends pipelines of *actions*, each of which sets a new key or publishes that key's name. A push therefore
identifies its action. The pushes are checked at the end, when all outcomes are known.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations
from typing import TYPE_CHECKING, Any

from tests.sim.checks.excuses import (
    ANY_CAUSE,
    FAULT_MARGIN_S,
    IN_FLIGHT_S,
    INTERRUPTION,
    LOSS,
    NEW_SOURCE,
    Cause,
    Excuses,
)
from tests.sim.checks.linearizable import FOREVER, Outcome
from tests.sim.checks.model import NEXT
from tests.sim.workloads.client_tasks import SLOTS_USED, ClientTask, Command, Steps, key_in, outcome_of, words
from tests.sim.workloads.clients import RUN_ALL

if TYPE_CHECKING:
    from tests.sim.world import World

CHANNEL = b"effects"
SCRIPT = RUN_ALL.replace(b"pcall", b"call")
POLL_S = 0.02
DELIVERY_S = 1.0  # without a fault, every push arrives within this time after the reply


@dataclass(eq=False)
class Action:
    """A write in `slot`, or a message if that is None. Those of one transaction or script share their `request`."""

    name: bytes
    slot: int | None
    request: int
    outcome: Outcome = "unknown"
    is_overdue: bool = False  # its reply may have stopped waiting for its pushes

    @property
    def is_message(self) -> bool:
        return self.slot is None

    @property
    def delays(self) -> tuple[Cause, float]:
        """What can delay its push, and for how long after its own end."""
        return (ANY_CAUSE, FAULT_MARGIN_S) if self.is_overdue else (INTERRUPTION, IN_FLIGHT_S)

    @property
    def command(self) -> Command:
        return words("PUBLISH", CHANNEL, self.name) if self.is_message else words("SET", self.name, 1)

    def __str__(self) -> str:
        return f"{b' '.join(self.command).decode()} (request {self.request}, {self.outcome})"


@dataclass
class Subscription:
    """One connection of a subscriber."""

    node: str
    idle_at: float = 0.0  # when it last had read all its pushes, and awaited no reply


@dataclass
class Inbox:
    """What one subscriber's connection has received of one pipeline."""

    subscription: Subscription
    effect: str  # "notification" or "invalidation"
    expected: set[Action] = field(default_factory=set)  # the writes whose effects it must get
    pushes: list[Action] = field(default_factory=list)
    flushed: set[Action] = field(default_factory=set)  # the pushes that were part of a full invalidation
    last_push_at: float = 0.0


@dataclass(eq=False)
class Pipeline:
    publisher: str
    actions: list[Action]
    sent_at: float = FOREVER
    inboxes: list[Inbox] = field(default_factory=list)
    last_reply_at: float = FOREVER
    senders: set[str] = field(default_factory=set)  # the publisher's node and the leaders, from which pushes come

    def violations(self, excuses: Excuses) -> Iterator[str]:
        for inbox in self.inboxes:
            for problem in (*_surplus(inbox), *self._disorder(inbox, excuses), *self._losses(inbox, excuses)):
                lines = [f"a subscriber of {inbox.effect}s on {inbox.subscription.node}: {problem}"]
                lines.append(f"{self.publisher} has sent at {self.sent_at:.4f}:")
                lines += [*self.actions, f"pushes until {inbox.last_push_at:.4f}:", *inbox.pushes]
                yield "\n".join(map(str, lines))

    def _disorder(self, inbox: Inbox, excuses: Excuses) -> Iterator[str]:
        pushes, nodes = inbox.pushes, {inbox.subscription.node, *self.senders}
        for earlier, later in combinations(self.actions, 2):
            has_overtaken = later in pushes and earlier not in pushes[: pushes.index(later)]
            if has_overtaken and _must_precede(earlier, later, inbox):
                excuse, (causes, margin_s) = f"{inbox.effect} out of order", earlier.delays
                if not (earlier.is_message or later.is_message):  # one leader sends both over one link
                    excuse, causes = "notifications out of log order", NEW_SOURCE if earlier in pushes else LOSS
                if not excuses.grant_during(excuse, causes, self.sent_at - margin_s, inbox.last_push_at, *nodes):
                    yield f"the push for {later} has overtaken that for {earlier}"

    def _losses(self, inbox: Inbox, excuses: Excuses) -> Iterator[str]:
        for action in self.actions:
            is_owed = action.outcome == "applied" and (action.is_message or action in inbox.expected)
            if is_owed and action not in inbox.pushes:
                causes, margin_s = action.delays
                due_at = excuses.recovered_at(self.last_reply_at + DELIVERY_S, causes, margin_s)
                if excuses.overlaps(LOSS, self.sent_at - margin_s, due_at):  # the disconnect may need an election
                    due_at = excuses.recovered_at(due_at + FAULT_MARGIN_S)
                if due_at <= inbox.subscription.idle_at:
                    yield f"the push for {action} is lost"


def _surplus(inbox: Inbox) -> Iterator[str]:
    for action in inbox.pushes:
        is_exact = action.is_message or inbox.effect == "notification"  # invalidations may be unnecessary
        if is_exact and (inbox.pushes.count(action) > 1 or action.outcome == "not applied"):
            yield f"a surplus push for {action}"


def _must_precede(earlier: Action, later: Action, inbox: Inbox) -> bool:
    """Returns whether the push for `earlier` is guaranteed to precede that for `later`."""
    if earlier.outcome != "applied":
        return False
    if earlier.is_message:
        return earlier.request == later.request and later not in inbox.flushed
    is_in_log_order = inbox.effect == "notification" and earlier.slot == later.slot
    return earlier in inbox.expected and (later.is_message or is_in_log_order)


class Publisher(ClientTask):
    """Adds each pipeline to `pipelines` a while before it sends it, so that subscribers can cache its keys."""

    def __init__(self, world: World, name: str, pipelines: list[Pipeline]) -> None:
        super().__init__(world, name)
        self._pipelines = pipelines

    def use_connection(self) -> Steps[None]:
        world, rng = self.world, self.rng
        timeout_s = 0.9 * min(world.timeout_ms / 1000, world.tunables.follow_up_timeout_s)  # clocks may drift
        while not self.should_stop and rng.random() > 0.1:
            slots = [
                rng.choices((None, None, *range(SLOTS_USED)), k=rng.choice((1, 1, 2, 3, 4)))
                for _ in range(rng.randint(1, 3))
            ]
            slots.append([None])  # the last message reveals lost effects
            requests = [self._actions(number, each) for number, each in enumerate(slots)]
            pipeline = Pipeline(str(self), [action for request in requests for action in request])
            self._pipelines.append(pipeline)
            yield 2 * (POLL_S + self.think_s())
            pipeline.sent_at, commands = world.now, list(map(self._commands, requests))
            pipeline.senders.add(self.socket.node.name)
            self._note_leaders(pipeline)
            yield from self.send_in_packets([command for each in commands for command in each])
            for request, sent in zip(requests, commands, strict=True):
                reply = (yield from self.replies(len(sent)))[-1]
                # As in Redis, a script has published its earlier messages even if its first write is refused.
                is_partial = str(reply).startswith("MISCONF") and "@user_script" in str(reply)
                outcome = "unknown" if is_partial else outcome_of(reply)
                pipeline.last_reply_at = world.now
                self._note_leaders(pipeline)
                for action in request:
                    action.outcome, action.is_overdue = outcome, world.now - pipeline.sent_at >= timeout_s

    def _note_leaders(self, pipeline: Pipeline) -> None:
        pipeline.senders.update(leader.node for leader in map(self.world.leader_of, self.world.shards) if leader)

    def _actions(self, request: int, slots: list[int | None]) -> list[Action]:
        stem = f"effect{len(self._pipelines)}.{request}"
        return [Action(key_in(self.world, slot or 0, f"{stem}.{at}"), slot, request) for at, slot in enumerate(slots)]

    def _commands(self, request: list[Action]) -> list[Command]:
        commands = [action.command for action in request]
        if len(commands) == 1:
            return commands
        if self.rng.random() < 0.5:
            return [words("MULTI"), *commands, words("EXEC")]
        keys = [action.name for action in request if not action.is_message]
        return [words("EVAL", SCRIPT, len(keys), *keys, *(word for each in commands for word in (NEXT, *each)))]


class _EffectSubscriber(ClientTask):
    """Records the pushes for the pipelines that are created after it has subscribed."""

    effect: str
    command: Command  # enables the effects

    def __init__(self, world: World, name: str, pipelines: list[Pipeline]) -> None:
        super().__init__(world, name)
        self._pipelines = pipelines

    def expect(self, inbox: Inbox, writes: list[Action]) -> Steps[None]:
        """Fills `inbox.expected`."""
        raise NotImplementedError

    def use_connection(self) -> Steps[None]:
        self._watched: dict[bytes, tuple[Inbox, Action]] = {}
        yield from self.call(words("HELLO 3"), self.command, words("SUBSCRIBE", CHANNEL))
        seen, subscription = len(self._pipelines), Subscription(self.socket.node.name)
        while not self.should_stop and self.rng.random() > 0.003:
            if not (yield from self.await_push(POLL_S)):
                subscription.idle_at = self.world.now
            for pipeline in self._pipelines[seen:]:
                seen += 1
                if pipeline.sent_at == FOREVER:
                    pipeline.inboxes.append(inbox := Inbox(subscription, self.effect))
                    self._watched |= {action.name: (inbox, action) for action in pipeline.actions}
                    yield from self.expect(inbox, [action for action in pipeline.actions if not action.is_message])

    def record(self, name: bytes) -> None:
        if name in self._watched:
            inbox, action = self._watched[name]
            inbox.pushes.append(action)
            inbox.last_push_at = self.world.now
            self.world.event_log.counts[f"{self.effect} received"] += not action.is_message


class NotifiedSubscriber(_EffectSubscriber):
    """It needs `Parameters.options` to enable notifications."""

    effect = "notification"
    command = words("SUBSCRIBE __keyevent@0__:set")

    def expect(self, inbox: Inbox, writes: list[Action]) -> Steps[None]:
        inbox.expected.update(writes)
        yield 0.0

    def on_push(self, message: list[Any]) -> None:
        self.record(message[2])


class CachingSubscriber(_EffectSubscriber):
    effect = "invalidation"
    command = words("CLIENT TRACKING ON")

    def expect(self, inbox: Inbox, writes: list[Action]) -> Steps[None]:
        if writes:
            self.send(*(words("GET", write.name) for write in writes))
        for write in writes:
            if (yield from self.reply()) is None:
                inbox.expected.add(write)

    def on_push(self, message: list[Any]) -> None:
        if message[1] is None:
            for inbox, action in self._watched.values():
                if action in inbox.expected and action not in inbox.pushes:
                    inbox.flushed.add(action)
                    self.record(action.name)
        else:
            for name in message[1] if message[0] == b"invalidate" else message[2:]:
                self.record(name)
