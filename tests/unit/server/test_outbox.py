"""Tests output buffer limits for subscribers that do not read, and pub/sub requests to peers."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.config.limits import Limit, OutputLimits, output_limits
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.net.schema import BadMessage
from respkv.server.events.channels import BROADCAST_CLIENTS_MIN, Channels
from respkv.server.events.notify import Notifier
from respkv.server.events.outbox import Outbox
from respkv.server.events.peer_messages import EVENT_SUBSCRIPTION, PUBLISH, RESPONSE, PeerMessages, Publish, Response
from respkv.server.events.pubsub import Messaging
from respkv.server.session.subscriptions import CHANNEL, PATTERN
from respkv.shard.overload.budget import Budget
from tests.support.clock import ManualTime, stopped_clock
from tests.support.peer_services import FakePeers


class Client:
    """A stub client with `output_bytes` of unread output."""

    def __init__(self) -> None:
        self.session = SimpleNamespace(id=1, address="a:1", protocol=2, cluster_view=False, subscriptions=None)
        self.output_bytes = 0
        self.got: list[bytes] = []
        self.aborted = False

    def push_ahead_of_blocked(self, data: bytes) -> None:
        self.got.append(data)

    def abort(self) -> None:
        self.aborted = True


@pytest.fixture
def time() -> ManualTime:
    return ManualTime()


@pytest.fixture
def outbox(time: ManualTime) -> Outbox:
    made = Outbox(lambda: None, Budget(time.clock), lambda _: None)
    made.limit = Limit(hard_bytes=100, soft_bytes=50, soft_s=10)
    return made


def test_messages_of_one_loop_iteration_are_sent_in_one_write(outbox: Outbox) -> None:
    client: Any = Client()
    outbox.push(client, b"a")
    outbox.push(client, b"b")
    assert client.got == []
    outbox.move_to_connections()
    assert client.got == [b"ab"]
    outbox.move_to_connections()
    assert client.got == [b"ab"]


def test_a_client_above_the_hard_limit_is_disconnected_immediately(outbox: Outbox) -> None:
    client: Any = Client()
    client.output_bytes = 101
    outbox.push(client, b"a")
    outbox.move_to_connections()
    assert client.aborted
    assert outbox.closed == 1


def test_a_client_above_the_soft_limit_is_disconnected_after_the_grace_period(outbox: Outbox, time: ManualTime) -> None:
    patient, slow = Client(), Client()
    for client in (patient, slow):
        client.output_bytes = 51
        outbox.push(client, b"a")
    outbox.move_to_connections()
    time.advance(9)
    outbox.tick()
    patient.output_bytes = 50
    outbox.tick()
    time.advance(2)
    patient.output_bytes = 51
    outbox.tick()
    assert (patient.aborted, slow.aborted) == (False, True)


def test_messages_on_alternating_channels_are_joined_once_and_count_toward_the_limits(outbox: Outbox) -> None:
    channels, clients = Channels(outbox), [Client() for _ in range(BROADCAST_CLIENTS_MIN)]
    for client in clients:
        channels.subscribe(client, CHANNEL, b"a")
        channels.subscribe(client, PATTERN, b"b*")
    for channel in [b"a", b"b1", b"b2"] * 3:
        channels.deliver(channel, b"message")
    waiting_bytes, clients[0].output_bytes = outbox.waiting_bytes(clients[0]), 101
    outbox.move_to_connections()
    assert len(clients[0].got[0]) == waiting_bytes
    assert all(client.got[0] is clients[0].got[0] for client in clients)
    assert [client for client in clients if client.aborted] == clients[:1]


def test_broadcasts_give_each_client_what_it_would_get_alone() -> None:
    def received(numbers: range) -> list[list[bytes]]:
        rng, outbox = random.Random(1), Outbox(lambda: None, Budget(stopped_clock()), lambda _: None)
        channels, clients = Channels(outbox), [Client() for _ in range(count)]
        for number, client in enumerate(clients):
            client.session.protocol, client.session.cluster_view = 2 + number % 2, number % 3 == 0
        for step in range(1500):
            number, draw, data = rng.randrange(count), rng.random(), b"%d" % step
            client, subscription = clients[number], rng.choice([(CHANNEL, b"a"), (CHANNEL, b"b"), (PATTERN, b"*")])
            if draw < 0.6:
                channels.deliver(subscription[1], data, standalone_only=draw < 0.2)
            elif draw < 0.65:
                outbox.move_to_connections()
            elif draw < 0.75:
                outbox.push(client, data)
            elif draw < 0.8:
                client.got.append(outbox.take(client))
            elif number in numbers:
                (channels.subscribe if draw < 0.94 else channels.unsubscribe)(client, *subscription)
        return [clients[number].got for number in numbers]

    count, few = 2 * BROADCAST_CLIENTS_MIN, BROADCAST_CLIENTS_MIN - 1
    assert received(range(count))[:few] == received(range(few))


def test_writes_to_very_many_clients_are_announced_but_leave_the_budget_to_publishers() -> None:
    budget, stalls = Budget(stopped_clock()), []
    outbox = Outbox(lambda: None, budget, stalls.append)
    for _ in range(10_000):
        outbox.push(Client(), b"a")
    outbox.move_to_connections()
    assert stalls == [False]
    assert budget.left_s > 0


def test_output_limits_use_the_redis_syntax() -> None:
    default = OutputLimits()
    assert str(default) == "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60"
    changed = output_limits(default)("pubsub 1mb 512kb 5 replica 0 0 0")
    assert str(changed) == "normal 0 0 0 slave 0 0 0 pubsub 1048576 524288 5"
    assert str(output_limits(changed)("normal 1 2 3")) == "normal 1 2 3 slave 0 0 0 pubsub 1048576 524288 5"
    for bad in ("normal 1 2", "nobody 1 2 3", "normal x 2 3", "normal -1 0 0", "4096", 4096, True):
        with pytest.raises(ValueError, match=r"."):
            output_limits(default)(bad)


# --- requests to peers


def test_a_request_completes_when_all_peers_reply_disconnect_or_time_out(time: ManualTime) -> None:
    peers, answers = FakePeers("me", "a", "b"), []
    peer_messages = PeerMessages(peers.messenger, time.clock, DEFAULT_TUNABLES)
    peers.add(peer_messages)
    peer_messages.request_all(lambda request: Publish(0, request, False, b"c", b"m"), answers.append)
    request = peers.sent[0][1][2]
    assert peers.sent == [(name, (PUBLISH, 0, request, False, b"c", b"m")) for name in ("a", "b")]
    peers.receive("a", [RESPONSE, 0, request, [2], []])
    peers.receive("a", [RESPONSE, 0, request, [9], []])  # a duplicate reply
    assert answers == []
    peer_messages.link_down("b")
    assert answers == [[Response(0, request, [2], [])]]
    peers.receive("b", [RESPONSE, 0, request, [1], []])  # too late

    peer_messages.request_all(lambda request: Publish(0, request, False, b"c", b"m"), answers.append)
    time.advance(DEFAULT_TUNABLES.peer_response_timeout_s)
    peer_messages.tick()
    assert answers[1:] == [[]]


@pytest.mark.parametrize(
    "message",
    [
        [RESPONSE, 0, 1, [-1], []],
        [RESPONSE, 0, 1, [1], ["text"]],
        [PUBLISH, 0, 1, False, b"c"],
        [PUBLISH, 0, 1, 1, b"c", b"m"],
        [EVENT_SUBSCRIPTION, 0, 1 << 20, True],
    ],
)
def test_malformed_peer_messages_are_rejected(message: list[Any]) -> None:
    peers = FakePeers("me", "a")
    peer_messages = PeerMessages(peers.messenger, stopped_clock(), DEFAULT_TUNABLES)
    peers.add(peer_messages, Messaging(None, peer_messages), Notifier([], None, peers.messenger, *[None] * 4))
    with pytest.raises(BadMessage, match=r"^(Response|Publish|EventSubscription): "):
        peers.receive("a", message)
