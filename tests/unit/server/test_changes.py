"""A node invalidates the keys that its clients cache, and invalidates a whole shard if it may have missed a change."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from respkv.acl.user import User
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.hash_slot import slot_of
from respkv.net.schema import BadMessage
from respkv.resp.encoder import encode
from respkv.server.events.changes import LINGER_S, Feed
from respkv.server.events.peer_messages import CHANGED, PEER_BYTES_MAX, PeerMessages
from respkv.server.events.tracking import Tracker, Tracking
from respkv.server.session.session import Session
from respkv.server.session.subscriptions import Subscriptions
from tests.support.clock import ManualTime
from tests.support.peer_services import FakePeers

SHARDS = 2
READY_S, SILENT_S = DEFAULT_TUNABLES.tracking_ready_timeout_s, DEFAULT_TUNABLES.tracking_silence_s


@pytest.fixture
def time() -> ManualTime:
    return ManualTime()


class Node:
    """The node `me` in a cluster of three nodes and two shards. It leads the shards in `led`."""

    def __init__(self, time: ManualTime, led: tuple[int, ...] = ()) -> None:
        self.peers = FakePeers("me", "a", "b", shards=SHARDS)
        self.clients: dict[int, Any] = {}
        self.pushed: list[tuple[Any, bytes]] = []
        outbox = SimpleNamespace(
            wake=lambda: None, push=lambda connection, data: self.pushed.append((connection, data))
        )
        self.groups = [
            SimpleNamespace(leader=shard in led, readable=shard in led, is_replicated=True, confirmed=time.now, term=3)
            for shard in range(SHARDS)
        ]
        handles = [
            SimpleNamespace(shard=shard, leadership=SimpleNamespace(group=self.groups[shard]))
            for shard in range(SHARDS)
        ]
        self.messages = PeerMessages(self.peers.messenger, time.clock, DEFAULT_TUNABLES)
        slots = [slot % SHARDS for slot in range(16384)]
        self.tracking = Tracking(self.clients, outbox, slots, SHARDS, "life")  # type: ignore[arg-type]
        self.feed = Feed(
            "me",
            handles,
            self.messages,
            self.tracking,
            time.clock,
            DEFAULT_TUNABLES,
            on_subscription=self._note_subscription,
            when_settled=lambda _handles, done: done(),
        )
        self.peers.add(self.feed)
        self.subscriptions = []
        keys = [b"%d" % number for number in range(100)]
        self.key = [next(key for key in keys if slot_of(key) % SHARDS == shard) for shard in range(SHARDS)]

    def _note_subscription(self) -> None:
        self.subscriptions.append(self.feed.caches)

    def client(self, protocol: int = 3, **options: Any) -> Tracker:
        prefixes = options.pop("prefixes", [])
        session = Session(cluster_view=False, user=User(b"default"), authenticated=True)
        session.protocol = protocol
        connection: Any = SimpleNamespace(session=session, closing=False, reply_queue=())
        self.clients[session.id] = connection
        tracker = Tracker(connection, self.tracking.mark_of(session.id))
        for name, value in options.items():
            setattr(tracker, name, value)
        self.tracking.turn_on(tracker, prefixes)
        return tracker

    def invalidations(self) -> list[Any]:
        """Returns the (connection, encoded message) pairs that were pushed since the last call."""
        self.tracking.end_iteration()
        pushed, self.pushed = self.pushed, []
        return pushed

    def receive_changes(
        self, peer: str, shard: int, term: int, *keys: bytes, generation: int = 0, whole: bool = False
    ) -> None:
        self.peers.receive(peer, [CHANGED, shard, term, generation, whole, [[key, b""] for key in keys]])

    def start_feed(self, *leaders: str) -> None:
        """Starts the change feed of each shard from its leader in `leaders`, in term 1."""
        self.feed.begin()
        for shard, leader in enumerate(leaders):
            self.receive_changes(leader, shard, 1)


def invalidation(*keys: bytes) -> bytes:
    items = b"".join(b"$%d\r\n%b\r\n" % (len(key), key) for key in keys)
    return b">2\r\n$10\r\ninvalidate\r\n*%d\r\n" % len(keys) + items


EVERYTHING = b">2\r\n$10\r\ninvalidate\r\n_\r\n"


@pytest.fixture
def node(time: ManualTime) -> Node:
    return Node(time)


# --- the change feed


def test_keys_of_moved_slots_are_invalidated_and_then_tracked_on_their_new_shard(node: Node) -> None:
    node.start_feed("a", "b")
    moved, unmoved = node.client(), node.client()
    node.tracking.remember(moved, [node.key[1]])
    node.tracking.remember(unmoved, [node.key[0]])
    node.tracking.follow([2 * (slot % SHARDS) for slot in range(16384)], 3)
    assert node.invalidations() == [(moved.connection, EVERYTHING)]
    node.tracking.remember(moved, [node.key[1]])
    node.tracking.changed(2, [(node.key[1], b"")])
    assert node.invalidations() == [(moved.connection, invalidation(node.key[1]))]


def test_slot_tables_are_not_compared_while_nothing_is_tracked(node: Node) -> None:
    slots = MagicMock(**{"__getitem__.return_value": 2})
    node.tracking.follow(slots, 3)
    slots.__iter__.assert_not_called()
    client = node.client()
    node.tracking.remember(client, [node.key[1]])
    node.tracking.changed(2, [(node.key[1], b"")])
    assert node.invalidations() == [(client.connection, invalidation(node.key[1]))]


def test_moved_slots_invalidate_a_bcast_client_although_no_key_is_tracked(node: Node) -> None:
    client = node.client(bcast=True, prefixes=[b""])
    node.tracking.follow([0] * 16384, SHARDS)
    assert node.invalidations() == [(client.connection, EVERYTHING)]


def test_moved_slots_release_the_keys_of_a_departed_client(node: Node) -> None:
    client = node.client()
    node.tracking.remember(client, [node.key[1]])
    node.tracking.turn_off(client.connection)
    node.tracking.follow([0] * 16384, SHARDS)
    assert (node.tracking.keys_count(), node.tracking.items) == (0, 0)


def test_a_key_is_invalidated_once_until_it_is_read_again(node: Node) -> None:
    node.start_feed("a", "b")
    client = node.client()
    key = node.key[0]
    node.tracking.remember(client, [key])
    node.receive_changes("a", 0, 1, key)
    assert node.invalidations() == [(client.connection, invalidation(key))]
    node.receive_changes("a", 0, 1, key)
    assert node.invalidations() == []
    node.tracking.remember(client, [key])
    node.receive_changes("a", 0, 1, key)
    assert node.invalidations() == [(client.connection, invalidation(key))]


def _link_breaks(node: Node, time: ManualTime) -> None:
    node.feed.link_down("a")


def _another_leader(node: Node, time: ManualTime) -> None:
    node.receive_changes("b", 0, 2)


def _another_term(node: Node, time: ManualTime) -> None:
    node.receive_changes("a", 0, 2)


def _message_dropped(node: Node, time: ManualTime) -> None:
    node.receive_changes("a", 0, 1, generation=1)


def _silence(node: Node, time: ManualTime) -> None:
    time.advance(SILENT_S * 0.9)
    node.receive_changes("b", 1, 1)
    time.advance(SILENT_S * 0.2)
    node.feed.tick()


@pytest.mark.parametrize(
    "event", [_link_breaks, _another_leader, _another_term, _message_dropped, _silence], ids=lambda f: f.__name__
)
def test_a_possible_gap_in_the_feed_invalidates_the_whole_shard(
    time: ManualTime, event: Callable[[Node, ManualTime], None], node: Node
) -> None:
    node.start_feed("a", "b")
    holds, other, everything = node.client(), node.client(), node.client(bcast=True, prefixes=[b""])
    node.tracking.remember(holds, [node.key[0]])
    node.tracking.remember(other, [node.key[1]])
    node.invalidations()
    event(node, time)
    assert node.invalidations() == [(holds.connection, EVERYTHING), (everything.connection, EVERYTHING)]
    node.receive_changes("b", 1, 1, node.key[1])
    assert (other.connection, invalidation(node.key[1])) in node.invalidations()


def test_changes_from_a_deposed_leader_are_ignored(node: Node) -> None:
    node.start_feed("a", "b")
    node.receive_changes("b", 0, 2)
    client = node.client()
    node.tracking.remember(client, [node.key[0]])
    node.receive_changes("a", 0, 1)
    assert node.invalidations() == []
    node.receive_changes("b", 0, 2, node.key[0])
    assert node.invalidations() == [(client.connection, invalidation(node.key[0]))]


def test_changes_in_a_locally_led_shard_need_no_peer_message(time: ManualTime) -> None:
    node = Node(time, led=(0, 1))
    assert node.feed.begin()
    client = node.client()
    node.tracking.remember(client, [node.key[0]])
    node.feed.changed(0, 3, [(node.key[0], b"")], whole=False)
    assert node.invalidations() == [(client.connection, invalidation(node.key[0]))]
    node.tracking.remember(client, [node.key[0]])
    node.groups[0].term = 5  # it lost the leadership and regained it
    node.feed.tick()
    assert node.invalidations() == [(client.connection, EVERYTHING)]


def test_a_leader_without_a_majority_sends_no_heartbeats(time: ManualTime) -> None:
    node = Node(time, led=(0, 1))
    node.feed.watched_by("a", wants=True)
    assert [message[:4] for _, message in node.peers.sent] == [(CHANGED, 0, 3, 0), (CHANGED, 1, 3, 0)]
    node.peers.sent.clear()
    time.advance(SILENT_S)
    node.feed.tick()
    assert node.peers.sent == []


def test_only_subscribed_peers_receive_changes(time: ManualTime) -> None:
    node = Node(time, led=(0,))
    node.feed.watched_by("b", wants=True)
    node.peers.sent.clear()
    node.feed.changed(0, 3, [(b"k", b"mark")], whole=True)
    assert node.peers.sent == [("b", (CHANGED, 0, 3, 0, True, [(b"k", b"mark")]))]
    node.feed.watched_by("b", wants=False)
    assert not node.feed.active


def test_dropping_changes_for_a_slow_peer_advances_the_generation(time: ManualTime) -> None:
    node = Node(time, led=(0,))
    node.feed.watched_by("b", wants=True)
    node.peers.sent.clear()
    node.peers.waiting = PEER_BYTES_MAX + 1
    node.feed.changed(0, 3, [(b"k", b"")], whole=False)
    assert node.peers.sent == []
    assert node.messages.dropped == 1
    node.peers.waiting = 0
    node.feed.tick()
    assert node.peers.sent == [("b", (CHANGED, 0, 3, 1, False, []))]


def test_resubscribing_advances_the_generation(time: ManualTime) -> None:
    """A link does not order subscriptions and changes across shards, so the subscriber may not see the gap."""
    leader = Node(time, led=(0,))
    for wants in (True, False, True):
        leader.feed.watched_by("a", wants=wants)
    assert leader.peers.sent == [("a", (CHANGED, 0, 3, generation, False, [])) for generation in (0, 1)]


def test_the_feed_is_ready_once_every_shard_has_reported(time: ManualTime) -> None:
    node, ready = Node(time), []
    assert not node.feed.begin()
    node.feed.when_ready(lambda: ready.append(1))
    node.receive_changes("a", 0, 1)
    assert not ready
    node.receive_changes("a", 1, 1)
    assert ready == [1]
    assert node.feed.begin()


def test_waiting_for_the_feed_times_out_without_a_leader(time: ManualTime) -> None:
    node, ready = Node(time), []
    assert not node.feed.begin()
    node.feed.when_ready(lambda: ready.append(1))
    node.feed.tick()
    assert not ready
    time.advance(READY_S)
    node.feed.tick()
    assert ready == [1]


def test_a_node_without_tracking_clients_unsubscribes_after_a_delay(time: ManualTime, node: Node) -> None:
    wants = node.subscriptions
    node.start_feed("a", "b")
    client = node.client()
    time.advance(LINGER_S * 2)
    node.feed.tick()
    node.tracking.turn_off(client.connection)
    time.advance(LINGER_S * 0.9)
    node.feed.tick()
    assert wants == [True]
    time.advance(LINGER_S * 0.2)
    node.feed.tick()
    assert wants == [True, False]


@pytest.mark.parametrize(
    "message",
    [
        [CHANGED, 0, 1, 0, False, [[b"k"]]],
        [CHANGED, 0, -1, 0, False, []],
        [57, 0],
    ],
)
def test_a_malformed_message_breaks_the_link(time: ManualTime, message: list[Any]) -> None:
    with pytest.raises(BadMessage):
        Node(time).peers.receive("a", message)


# --- invalidations


def test_noloop_skips_the_clients_own_writes_and_keeps_tracking_the_key(node: Node) -> None:
    node.start_feed("a", "b")
    quiet, other = node.client(noloop=True), node.client()
    key = node.key[0]
    node.tracking.remember(quiet, [key])
    node.tracking.remember(other, [key])
    node.tracking.changed(0, [(key, quiet.mark)])
    assert node.invalidations() == [(other.connection, invalidation(key))]
    node.tracking.changed(0, [(key, other.mark)])
    assert node.invalidations() == [(quiet.connection, invalidation(key))]
    assert node.tracking.items == 0


def test_bcast_groups_keys_by_prefix_and_omits_own_writes(node: Node) -> None:
    node.start_feed("a", "b")
    client = node.client(bcast=True, noloop=True, prefixes=[b"a:", b"bb"])
    mark = client.mark
    node.tracking.changed(0, [(b"a:1", b""), (b"a:2", mark), (b"bb", b""), (b"b", b""), (b"c", b""), (b"a:3", mark)])
    node.tracking.changed(0, [(b"a:3", b"")])  # another client changes it too
    assert node.invalidations() == [
        (client.connection, invalidation(b"a:1", b"a:3")),
        (client.connection, invalidation(b"bb")),
    ]
    node.tracking.turn_off(client.connection)
    node.tracking.changed(0, [(b"a:1", b"")])
    assert node.invalidations() == []
    assert node.tracking.prefixes_count() == 0


def test_a_flush_of_all_shards_sends_one_invalidation(node: Node) -> None:
    node.start_feed("a", "b")
    client, idle = node.client(), node.client()
    node.tracking.remember(client, node.key)
    for shard in range(SHARDS):
        node.tracking.changed(shard, [], whole=True)
    assert node.invalidations() == [(client.connection, EVERYTHING), (idle.connection, EVERYTHING)]
    assert (node.tracking.keys_count(), node.tracking.items) == (0, 0)


def test_the_oldest_keys_are_invalidated_when_the_table_is_full(node: Node) -> None:
    node.start_feed("a", "b")
    client = node.client()
    node.tracking.keys_max = 2
    node.tracking.remember(client, [node.key[0]])
    others = [b"%d" % i for i in range(100, 200) if slot_of(b"%d" % i) % SHARDS == 0][:2]
    node.tracking.remember(client, others)
    assert node.invalidations() == [(client.connection, invalidation(node.key[0]))]
    assert node.tracking.keys_count() == 2


def test_optin_and_optout_follow_client_caching(node: Node) -> None:
    opt_in, opt_out = node.client(optin=True), node.client(optout=True)
    for tracker in (opt_in, opt_out):
        node.tracking.remember(tracker, [node.key[0]])
    assert node.tracking.items == 1
    opt_in.caching = opt_out.caching = True
    for tracker in (opt_in, opt_out):
        node.tracking.remember(tracker, [node.key[1]])
    assert node.tracking.items == 2
    node.tracking.changed(0, [(node.key[0], b"")])
    node.tracking.changed(1, [(node.key[1], b"")])
    invalidations = [connection for connection, _ in node.invalidations()]
    assert invalidations == [opt_out.connection, opt_in.connection]


def test_redirect_sends_invalidations_to_another_connection(node: Node) -> None:
    target = node.client(protocol=2)
    node.tracking.turn_off(target.connection)
    client = node.client(protocol=2, redirect=target.connection.session.id)
    key = node.key[0]
    node.tracking.remember(client, [key])
    node.tracking.changed(0, [(key, b"")])
    assert node.invalidations() == []  # a RESP2 client receives messages only while it is subscribed
    target.connection.session.subscriptions = Subscriptions()
    node.tracking.remember(client, [key])
    node.tracking.changed(0, [(key, b"")])
    message = encode([b"message", b"__redis__:invalidate", [key]], 2)
    assert node.invalidations() == [(target.connection, message)]
    client.connection.session.protocol = 3
    target.connection.closing = True
    node.tracking.remember(client, [key])
    node.tracking.changed(0, [(key, b"")])
    assert node.invalidations()[0][1].startswith(b">2\r\n$21\r\ntracking-redir-broken\r\n:")
    assert client.broken


def test_with_redirect_every_gap_sends_a_full_invalidation(node: Node) -> None:
    """With REDIRECT a reply may arrive after a full invalidation on the other connection, so it must be repeated."""
    node.start_feed("a", "b")
    target = node.client()
    client = node.client(redirect=target.connection.session.id)
    node.tracking.remember(client, node.key)
    node.feed.link_down("a")
    assert node.invalidations() == [(target.connection, EVERYTHING)]
    node.feed.link_down("b")
    assert node.invalidations() == [(target.connection, EVERYTHING)]
