"""Checks that a subscriber gets every message in order, or is disconnected, and that only faults disconnect it.

A *lone crash*, that of one node of a healthy cluster, disconnects only the subscribers of notifications.

An announcer sends one *announcement* at a time: a command, transaction or script that publishes its own name, writes
keys with that name, or both. A listener is *owed* the pushes of the announcements that were sent after it subscribed,
and that were acknowledged or have committed.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from tests.sim.checks.catalog import Check
from tests.sim.checks.excuses import ANY_FAULT, FAULT_MARGIN_S, IN_FLIGHT_S, SAMPLE_S, SILENCE, Cause
from tests.sim.checks.linearizable import FOREVER
from tests.sim.checks.model import NEXT
from tests.sim.workloads.client_tasks import (
    SLOTS_USED,
    ClientTask,
    Command,
    Disconnected,
    Steps,
    key_in,
    outcome_of,
    words,
)
from tests.sim.workloads.effect_order import SCRIPT

if TYPE_CHECKING:
    from tests.sim.world import World

CHANNEL = b"announced"
NOTICE_S = 3.0  # a listener has a push, or is disconnected, within this time
DELAYS = SILENCE | Cause.LOSSY_NETWORK | Cause.DISK_FAULT  # a closed link or a dead node is noticed in time

SUBSCRIPTIONS = {
    "PUBLISH": (words("SUBSCRIBE", CHANNEL), words("PSUBSCRIBE announce?")),
    "SPUBLISH": (words("SSUBSCRIBE", CHANNEL),),
    "SET": (words("SUBSCRIBE __keyevent@0__:set"), words("PSUBSCRIBE __keyevent@*__:set")),
}


@dataclass(eq=False)
class Announcement:
    """`commands` run atomically. It is certain since `known_at` that they have taken effect."""

    connection: str
    commands: list[Command]
    sent_at: float
    known_at: float = FOREVER
    is_acknowledged: bool = False

    def pushes(self, command: str) -> list[bytes]:
        """Returns the payloads for a subscriber of the messages or notifications of `command`."""
        return [each[1 if command == "SET" else 2] for each in self.commands if each[0] == command.encode()]

    def __str__(self) -> str:
        text = b"; ".join(map(b" ".join, self.commands)).decode()
        return f"{text} ({self.connection}, sent at {self.sent_at:.4f}, known at {self.known_at:.4f})"


@dataclass
class Subscription:
    """One connection of a listener to the pushes of `command`. It was open until `open_until`."""

    node: str
    command: str
    since: float = FOREVER
    open_until: float = 0.0
    is_disconnected: bool = False
    pushes: list[bytes] = field(default_factory=list)

    def __str__(self) -> str:
        return f"the subscriber of {self.command} on {self.node} from {self.since:.4f} to {self.open_until:.4f}"


class Deliveries:
    """The announcements and subscriptions of one run."""

    def __init__(self, world: World) -> None:
        self.announcements: list[Announcement] = []
        self.subscriptions: list[Subscription] = []
        self.announcers: list[Announcer] = []
        self._world = world

    def violations(self) -> Iterator[str]:
        for each in self.subscriptions:
            owed = [sent for sent in self.announcements if each.since < sent.sent_at and sent.known_at < FOREVER]
            self._world.checks[Check.DELIVERY] += bool(owed)
            for problem in (*self._losses(each, owed), *self._disorder(each, owed), *self._disconnect(each)):
                yield f"{each} {problem}"

    def _losses(self, subscription: Subscription, owed: list[Announcement]) -> Iterator[str]:
        received = set(subscription.pushes)
        for each in owed:
            if not received.issuperset(each.pushes(subscription.command)):
                due_at = self._world.excuses.recovered_at(each.known_at, DELAYS) + NOTICE_S
                if self._world.excuses.recovered_at(due_at, DELAYS) < subscription.open_until:
                    yield f"has stayed connected without a push of {each}"

    def _disorder(self, subscription: Subscription, owed: list[Announcement]) -> Iterator[str]:
        """Checks each connection's messages, and its notifications of each slot."""
        position = {push: at for at, push in enumerate(subscription.pushes)}
        if len(position) < len(subscription.pushes):
            yield "has received a push twice"
        streams: dict[tuple[str, bytes], list[tuple[int, Announcement]]] = {}
        for each in owed:
            for push in each.pushes(subscription.command) if each.is_acknowledged else ():
                if push in position:
                    slot = push.partition(b"}")[0] if subscription.command == "SET" else b""
                    streams.setdefault((each.connection, slot), []).append((position[push], each))
        for stream in streams.values():
            for (first, earlier), (second, later) in pairwise(stream):
                if first > second and not self._may_be_late(subscription, earlier, later):
                    yield f"has received {later} before {earlier}"

    def _may_be_late(self, subscription: Subscription, earlier: Announcement, later: Announcement) -> bool:
        excuses, start = self._world.excuses, earlier.sent_at - IN_FLIGHT_S
        if subscription.is_disconnected and subscription.open_until < later.known_at + NOTICE_S:
            return True
        if subscription.command == "SET":
            is_moving = excuses.overlaps(Cause.MAP_CHANGE, start, later.known_at)
            return is_moving and excuses.grant_during("notifications out of log order", SILENCE, start, later.known_at)
        return excuses.grant_during("message out of order", SILENCE, start, later.known_at)

    def _disconnect(self, subscription: Subscription) -> Iterator[str]:
        faults, end = ANY_FAULT & ~Cause.MAP_CHANGE, subscription.open_until
        if not subscription.is_disconnected:
            return
        excuses, start = self._world.excuses, end - 2 * FAULT_MARGIN_S
        stays = subscription.command != "SET" and not excuses.overlaps(Cause.NODE_DOWN, start, end, subscription.node)
        if stays and subscription.since < self._lone_crash_at(start, end) - IN_FLIGHT_S:
            yield "was disconnected by the crash of another node"
        elif not excuses.grant_during("disconnected subscriber", faults, start, end):
            yield "was disconnected, although nothing had failed"

    def _lone_crash_at(self, start: float, end: float) -> float:
        """Returns when a node died, if it is still down and nothing else has failed in the interval. Otherwise 0."""
        excuses, parameters = self._world.excuses, self._world.parameters
        if min(parameters.replicas, parameters.nodes) < 3 or parameters.requests:  # a shard may lack its majority
            return 0
        down, closed = (
            [(first, last) for first, last in excuses.periods(cause) if first <= end and start <= last]
            for cause in (Cause.NODE_DOWN, Cause.CLOSED_LINK)
        )
        if len(down) != 1 or excuses.overlaps(ANY_FAULT & ~(Cause.NODE_DOWN | Cause.CLOSED_LINK), start, end):
            return 0
        [(died_at, down_until)] = down
        is_lone = set(closed) <= {(died_at, died_at)} and down_until >= end - SAMPLE_S
        was_stable = not excuses.overlaps(Cause.LEADER_CHANGE, died_at - IN_FLIGHT_S, died_at)
        return died_at if is_lone and was_stable else 0


class Announcer(ClientTask):
    def __init__(self, world: World, name: str, deliveries: Deliveries) -> None:
        super().__init__(world, name)
        self._announcements = deliveries.announcements
        deliveries.announcers.append(self)

    def use_connection(self) -> Steps[None]:
        while not self.should_stop and self.rng.random() > 0.05:
            kinds = self.rng.choices(tuple(SUBSCRIPTIONS), (2, 1, 3), k=self.rng.choice((1, 1, 2, 3)))
            commands = [self._command(kind, at) for at, kind in enumerate(kinds)]
            announcement = Announcement(f"{self} #{self.connections}", commands, self.world.now)
            self._announcements.append(announcement)
            if outcome_of((yield from self.call(*self._atomically(commands)))) == "applied":
                announcement.known_at, announcement.is_acknowledged = self.world.now, True
            yield self.think_s()

    def _command(self, kind: str, at: int) -> Command:
        name = key_in(self.world, self.rng.randrange(SLOTS_USED), f"announced{len(self._announcements)}.{at}")
        return words("SET", name, 1) if kind == "SET" else words(kind, CHANNEL, name)

    def _atomically(self, commands: list[Command]) -> list[Command]:
        if len(commands) == 1:
            return commands
        if self.rng.random() < 0.5:
            return [words("MULTI"), *commands, words("EXEC")]
        keys = [each[1] for each in commands if each[0] == b"SET"]
        return [words("EVAL", SCRIPT, len(keys), *keys, *(word for each in commands for word in (NEXT, *each)))]


class Listener(ClientTask):
    """Subscribes again after each disconnect, and stays subscribed until all outcomes are known."""

    def __init__(self, world: World, name: str, deliveries: Deliveries) -> None:
        super().__init__(world, name)
        self._deliveries = deliveries
        notifies = "notify_keyspace_events" in world.parameters.options
        self._commands = [command for command in SUBSCRIPTIONS if notifies or command != "SET"]

    def use_connection(self) -> Steps[None]:
        self._subscription = subscription = Subscription(self.socket.node.name, self.rng.choice(self._commands))
        self._deliveries.subscriptions.append(subscription)
        yield from self.call(words("HELLO 3"), self.rng.choice(SUBSCRIPTIONS[subscription.command]))
        subscription.since = self.world.now
        try:
            while not all(each.has_ended for each in self._deliveries.announcers):
                yield from self._listen(0.1)
            yield from self._find_committed()
            yield from self._listen(FAULT_MARGIN_S + NOTICE_S + 0.5)
        except Disconnected:
            subscription.is_disconnected, subscription.open_until = self.socket.is_closed, self.world.now
            raise

    def _listen(self, seconds: float) -> Steps[None]:
        end = self.world.now + seconds
        while self.world.now < end:
            yield from self.await_push(min(end - self.world.now, 0.1))
            self._subscription.open_until = self.world.now

    def _find_committed(self) -> Steps[None]:
        for each in self._deliveries.announcements:
            keys = each.pushes("SET")
            if each.known_at == FOREVER and keys and (yield from self.call(words("EXISTS", keys[-1]))) == 1:
                each.known_at = self.world.now

    def on_push(self, message: list[Any]) -> None:
        if CHANNEL in message[-1]:  # not the notification of another workload's key
            self._subscription.pushes.append(message[-1])
        self._subscription.open_until = self.world.now
