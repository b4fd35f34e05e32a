"""Fuzz targets for the peer port: arbitrary bytes before the handshake, and bad messages from an authenticated peer."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from respkv.acl.user import User
from respkv.cluster.topology import Node, Topology
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.fileio.checksum import crc32
from respkv.keyspace.hash_slot import slot_of
from respkv.net.schema import BadMessage
from respkv.peers.codec import decode, encode
from respkv.peers.frames import FRAGMENT, LAST, RAW
from respkv.peers.handshake import MAGIC, Handshake, HandshakeError
from respkv.peers.link import Link
from respkv.peers.messages import HELLO, LEAVING, LEFT, PING
from respkv.peers.peers import Peers
from respkv.raft import messages as raft
from respkv.raft import validation as raft_validation
from respkv.raft.chunking import LAST as LAST_PIECE
from respkv.raft.chunking import PIECE
from respkv.raft.follower import LogDivergence
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.replies.reply import NULL_ARRAY, OK, LargeBulk, OrderedSet, Pairs, RespError, Simple, Verbatim
from respkv.resp.encoder import encode as encode_reply
from respkv.search.jobs import compute_inline
from respkv.server.auth.access import Access
from respkv.server.auth.users import USERS_ACK, USERS_RECORD, SharedUsers
from respkv.server.events import peer_messages
from respkv.server.events.changes import Feed
from respkv.server.events.channels import Channels
from respkv.server.events.follow_ups import DeferredReplies
from respkv.server.events.gaps import GapDetector
from respkv.server.events.notify import Notifier
from respkv.server.events.numbering import MessageNumbering
from respkv.server.events.pubsub import Messaging
from respkv.server.events.replay import MessageReplay
from respkv.server.events.sequences import PushSequences
from respkv.server.events.tracking import Tracker, Tracking
from respkv.server.identity.endpoints import ANNOUNCE, Endpoints
from respkv.server.limits.eviction import SHARD_FULL, Evictor
from respkv.server.limits.pause import Pause
from respkv.server.metrics.forwarded_times import ForwardedTimes
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.replicas.acks import ACKS_NOT_LEADER, ACKS_REQUEST, ACKS_RESPONSE, Acks
from respkv.server.session.session import Session
from respkv.server.session.subscriptions import CHANNEL, PATTERN
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol import messages
from respkv.shard.protocol.entry import Origin, Written, encode_entry, encode_replies
from respkv.shard.protocol.legacy import Guarded
from respkv.shard.protocol.runs import LargePut, Ops, Puts, encode_runs
from respkv.shard.protocol.transaction import EXEC_OP, WATCH_OP, Watched, exec_args
from respkv.shard.replica.replica import Replica
from respkv.storage.batch import CLEAR_FIELD, TOMBSTONE_FIELD
from respkv.storage.record import encode as encode_record
from respkv.storage.record import encode_puts
from tests.fuzz.server_messages import server_message
from tests.fuzz.source import any_value, cut, mutate, mutate_value, some_bytes
from tests.support.casks import CLEAR_RECORD
from tests.support.clock import ManualTime, stopped_clock
from tests.support.fault_disk import FaultDisk
from tests.support.lone_replica import lone_replica, small_config
from tests.support.one_leader import old_entry
from tests.support.peer_services import FakePeers
from tests.unit.peers.links import GREETING

SECRET = b"secret"
FRAGMENTS = (FRAGMENT, FRAGMENT | LAST, FRAGMENT | RAW, FRAGMENT | RAW | LAST)
PEERS = ("n2", "n3")
TOPOLOGY = Topology.build([Node(f"n{n}", "127.0.0.1", n, 10 + n, 20 + n) for n in (1, 2, 3)], 1, 3, cluster_id="c")


class Wire:
    """A stub transport that records only whether it was closed."""

    def __init__(self) -> None:
        self.closed = False
        self.written = 0

    def write(self, data: bytes) -> None:
        self.written += len(data)

    def writelines(self, parts: Any) -> None:
        self.written += sum(map(len, parts))

    def abort(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed

    def get_extra_info(self, name: str) -> Any:
        return ("127.0.0.1", 1)

    def set_write_buffer_limits(self, high: int) -> None: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0


def links() -> Peers:
    async def make() -> Peers:
        return Peers(
            TOPOLOGY,
            "n1",
            SECRET,
            "same",
            deliver=lambda peer, message: None,
            connected=lambda peer: None,
            disconnected=lambda peer: None,
            dirty=lambda: None,
            clock=stopped_clock(),
            tunables=DEFAULT_TUNABLES,
        )

    made = asyncio.run(make())
    soon: list[Any] = []
    made.loop = SimpleNamespace(  # type: ignore[assignment]
        time=lambda: 0.0, call_later=lambda *_: SimpleNamespace(cancel=lambda: None), call_soon=soon.append, soon=soon
    )
    return made


def receive(link: Link, wire: Wire, chunks: list[bytes]) -> None:
    for chunk in chunks:
        if wire.closed:
            break
        link.data_received(chunk)
        while soon := link._owner.loop.soon:  # type: ignore[attr-defined]
            soon.pop(0)()
    if wire.closed:
        link.connection_lost(None)


def before_the_handshake(rng: Random) -> None:
    """A peer without the secret receives at most a nonce and a proof, and none of its input is delivered."""
    peers, wire = links(), Wire()
    peers.deliver = lambda peer, message: (_ for _ in ()).throw(
        AssertionError("a message was delivered before the handshake")
    )  # type: ignore[assignment]
    link = Link(peers, rng.choice((None, "n2")))
    link.connection_made(wire)  # type: ignore[arg-type]
    start = rng.choice((MAGIC + bytes(32), MAGIC + some_bytes(rng, 80), some_bytes(rng, 200), bytes(64)))
    receive(link, wire, cut(rng, mutate(rng, start) if rng.randrange(2) else start + some_bytes(rng, 100)))
    assert wire.written <= 36 + 64
    assert not peers.links


def the_handshake(rng: Random) -> None:
    """A mutated handshake raises `HandshakeError` or waits for more input. Only an intact one authenticates."""
    dialer, acceptor = Handshake(SECRET, dialer=True), Handshake(SECRET, dialer=False)
    mutated = rng.randrange(3)
    steps = [(acceptor, dialer), (dialer, acceptor), (acceptor, dialer)]
    try:
        for number, (to, by) in enumerate(steps):
            data = sent = by.take_output()
            if number == mutated and rng.randrange(5):
                data = mutate(rng, sent)
            for chunk in cut(rng, data):
                to.feed(chunk)
            if data[: len(sent)] != sent:  # truncated, or changed in a significant byte
                assert not to.done or (mutated == 1 and to is acceptor) or len(data) < len(sent)
                assert not (to is dialer and to.done)
    except HandshakeError:
        pass


def frame(payload: bytes, flags: int = 0) -> bytes:
    return (len(payload) | flags).to_bytes(4, "little") + crc32(payload).to_bytes(4, "little") + payload


def frames_after_the_handshake(rng: Random) -> None:
    """Frames from an authenticated peer are either delivered or close the link, with no other effect."""
    peers, wire = links(), Wire()

    def deliver(peer: str, message: Any) -> None:
        assert peer == "n2"
        assert type(message) is list
        if rng.randrange(4) == 0:
            raise BadMessage("by chance")

    peers.deliver = deliver
    link, other = Link(peers, None), Handshake(SECRET, dialer=True)
    link.connection_made(wire)  # type: ignore[arg-type]
    link.data_received(other.take_output())
    assert link._handshake is not None
    other.feed(link._handshake._nonce + link._handshake._proof(b"acceptor"))
    hello: Any = [HELLO, "n2", *peers.hello[2:]]
    if rng.randrange(3) == 0:
        hello = mutate_value(rng, hello)
    stream = other.take_output() + frame(encode([hello, [PING, 0, None, GREETING]]))
    for _ in range(rng.randrange(6)):
        sent = [rng.randrange(30), 0, *(any_value(rng) for _ in range(rng.randrange(5)))]
        content: Any = [[PING, 0], sent, [rng.choice((PING, LEAVING, LEFT))]]
        payload = encode(mutate_value(rng, content) if rng.randrange(2) else content)
        if rng.randrange(4) == 0:
            payload = mutate(rng, payload)
        if rng.randrange(4) == 0:
            payload = b"\x91" * rng.choice((10, 20_000))
        stream += frame(payload, rng.choice((0, 0, 0, *FRAGMENTS)))
    if rng.randrange(3) == 0:
        stream = stream[:100] + mutate(rng, stream[100:])
    receive(link, wire, cut(rng, stream))
    assert wire.closed or "n2" in peers.links or len(peers.links) == 0


# --- messages

_READS = [[b"GET", b"k"], [b"DBSIZE"], [b"SCAN", b"0"]]


def runs(rng: Random) -> list[Any]:
    keys, values = [b"a", b"b"], [some_bytes(rng), b"v"]
    sizes, records = encode_puts(keys, values)
    transaction = exec_args([Watched(b"k", b"", 1)], [[b"INCR", b"n"], [b"GET", b"k"]])
    return [
        Puts([1, 2], keys, sizes, records),
        Ops([[b"INCR", b"n"], [b"SET", b"k", b"v", b"EX", b"9"], [WATCH_OP, b"k"], transaction]),
    ]


def writes(rng: Random) -> list[Any]:
    """Generates the writes of an entry: pre-encoded puts, and every other operation that commands produce."""
    puts = runs(rng)[0]
    whole = [(1, 0, b"a", b"1"), (1, 1 << 41, b"b", b"2" * 2000), (0, 0, b"gone", b"")]
    records = [encode_record(*each) for each in whole]
    fields = [0, 1 << 41, TOMBSTONE_FIELD]
    keys = [key for _, _, key, _ in whole]
    if rng.randrange(2):
        keys.insert(0, b"")
        records.insert(0, CLEAR_RECORD)
        fields.insert(0, CLEAR_FIELD)
    written = Written(list(map(slot_of, keys)), keys, list(map(len, records)), b"".join(records), fields)
    return [written, puts] if rng.randrange(2) else [puts]


def entries(rng: Random, index: int, term: int) -> list[Any]:
    """Generates a leader's entries from `index` on: ordinary entries, election entries and chunked large commands."""
    made: list[Any] = []
    for _ in range(rng.randrange(4)):
        kind = rng.randrange(4)
        if kind == 0:
            made.append(b"\x01")
        elif kind == 1:
            record = encode_record(1, 0, b"long", b"fivefour")
            head = encode_entry(1, [Origin("n2", 7, b"")], [Written([5], [b"long"], [len(record)], b"")])[1:]
            made += [bytes([PIECE]) + record[:15], bytes([PIECE]) + record[15:]]
            made.append(bytes([LAST_PIECE]) + (2).to_bytes(4, "little") + head)
        elif kind == 2:
            whole = rng.choice((encode_entry(1, [], writes(rng)), old_entry(*runs(rng), Guarded([[EXEC_OP]]))))
            made += [bytes([PIECE]) + whole, bytes([LAST_PIECE]) + (1).to_bytes(4, "little")]
        else:
            made.append(encode_entry(1, [Origin("n1", 7, encode_replies([1, b"x"]))], writes(rng)))
    return [[command, index + number, term] for number, command in enumerate(made)]


def replies(rng: Random, count: int) -> list[Any]:
    pairs, members = Pairs([(b"a", 1.5)]), OrderedSet([b"a"])
    kinds = (b"x", 1, None, 1.5, True, [b"a", [1]], {b"a": 1}, pairs, members, OK, Simple(b"a"), RespError("ERR x"))
    return [rng.choice((*kinds, Verbatim(b"x"), NULL_ARRAY, LargeBulk(4, []))) for _ in range(count)]


def raft_message(rng: Random, replica: Replica) -> list[Any]:
    """Generates a Raft message of any kind that a correct replica could send to this one now."""
    group = replica.group
    term = group.term + rng.choice((0, 0, 0, 1, 1, 2, 100))
    log = group.log
    last, last_term = log[-1][1], log[-1][2]
    prev = rng.choice((last, last, last, last - 1, last + 3, log.base_index, 0))
    prev_term = log.term_at(prev) or 0
    following = entries(rng, prev + 1, max(term, prev_term))
    data = some_bytes(rng, 30)
    return rng.choice(
        (
            [raft.APPEND, 0, term, rng.choice((last, prev, 0)), prev, prev_term, 1.0, following],
            [raft.APPEND, 0, term, prev + len(following), prev, prev_term, 1.0, following],
            [raft.APPEND, 0, term, last, last, last_term, 1.0, []],
            [raft.ACK, 0, term, last + 1, True, False, 0.5],
            [raft.ACK, 0, group.term, last + 1, True, False, 1001.0],
            [raft.ACK, 0, term, rng.randrange(last + 2), False, bool(rng.randrange(2)), 0.5],
            [raft.VOTE, 0, term, last, last_term, bool(rng.randrange(2))],
            [raft.VOTED, 0, term],
            [raft.PREVOTE, 0, term, last, last_term],
            [raft.PREVOTED, 0, group.term + 1, True],
            [raft.PREVOTED, 0, term, bool(rng.randrange(2))],
            [raft.TIMEOUT_NOW, 0, term],
            [raft.STOPPING, 0],
            [raft.SNAPSHOT_BEGIN, 0, 5, term, last + 10, term, [["000001.0.data", 30], ["000002.0.data", 0]]],
            [raft.SNAPSHOT_CHUNK, 0, 5, rng.randrange(2), rng.randrange(2), rng.choice((0, 0, len(data))), data],
            [raft.SNAPSHOT_END, 0, 5, rng.randrange(3)],
            [raft.SNAPSHOT_ACK, 0, 5, rng.randrange(-1, 4)],
            [raft.INTRODUCE, 0, 9, rng.choice(("life", "other")), rng.randrange(4)],
            [
                raft.INTRODUCED,
                0,
                replica.voter_recovery._question,
                bool(rng.randrange(2)),
                term,
                rng.choice((-1, last)),
            ],
        )
    )


def shard_message(rng: Random, replica: Replica, requests: list[int]) -> list[Any]:
    """Generates a message of any kind that another node's shard handle could send now."""
    term = rng.choice((-1, replica.group.term))
    request = rng.choice(requests or [1])
    outcome: Any = rng.choice(
        ([0, replies(rng, rng.randrange(4))], [1, None], [1, ["n3", 4]], [2, RespError("MISCONF x")])
    )
    long_runs = encode_runs([LargePut(1, b"long", 4), *runs(rng)])  # type: ignore[list-item]
    return rng.choice(
        (
            [messages.FORWARD, 0, 1, term, encode_runs(runs(rng))],
            [messages.FORWARDED, 0, request, *outcome],
            [messages.READ, 0, 3, term, [*_READS, exec_args([], _READS), [WATCH_OP, b"k"]]],
            [messages.READ_DONE, 0, request, *outcome],
            [messages.READ_DONE, 0, request, 0, [LargeBulk(4, [])], [b"ab", b"cd"]],
            [messages.FORWARD_LARGE, 0, 1, term, long_runs, [b"lo", b"ng"]],
            [messages.LATER, 0, request, 1 << 20],
            [ACKS_REQUEST, 0, 1, rng.choice((0, 5))],
            [ACKS_RESPONSE, 0, 1, 5, 2],
            [ACKS_NOT_LEADER, 0, 1, rng.choice((None, ("n2", term)))],
            [SHARD_FULL, 0, rng.random() < 0.5],
            [ANNOUNCE, 0, rng.choice(("", "10.0.0.9")), rng.choice((0, 7001)), rng.choice(("", "n2.example"))],
            [USERS_RECORD, 0, rng.randrange(9), rng.choice((b"", b"user a on >x ~k* (+get &c)\nuser default off\n"))],
            [USERS_ACK, 0, rng.randrange(9)],
        )
    )


class Waiter(Caller):
    """A client of this node whose commands were forwarded."""

    __slots__ = ("ended",)

    def __init__(self) -> None:
        super().__init__()
        self.ended = 0

    def put(self, token: int, value: Any) -> None:
        encode_reply(value, 2)

    def fail(self, ok: bytes, error: RespError) -> None: ...

    def done(self) -> None:
        self.ended += 1
        assert self.ended == 1, "a client was answered twice"


class InlineWorker:
    """A synchronous stand-in for the worker thread."""

    def submit(self, job: Any, done: Any) -> Any:
        try:
            job()
        except BaseException as error:  # noqa: BLE001 - as the worker has it
            done(error)
        else:
            done(None)
        return lambda: None

    submit_slow = submit
    compute = staticmethod(compute_inline)

    async def pause(self) -> None:
        pass


class Listener:
    """A stub connection that only receives messages."""

    closing = False
    reply_queue = ()

    def __init__(self, session: Session) -> None:
        self.session = session


class EventComponents:
    """The peer-facing parts of a node's server, with one client that subscribes to and tracks everything."""

    def __init__(self, replica: Replica, peers: FakePeers) -> None:
        clock, tunables = replica.handle.clock, replica.handle.tunables
        session = Session(cluster_view=False, user=User(b"default"), authenticated=True)
        connection: Any = Listener(session)
        outbox: Any = SimpleNamespace(
            push=lambda client, data: None, charge=lambda _: None, close_broadcasts=lambda: None, wake=lambda: None
        )
        self.peer_messages = peer_messages.PeerMessages(peers.messenger, clock, tunables)
        channels = Channels(outbox)
        channels.subscribe(connection, PATTERN, b"*")
        channels.subscribe(connection, CHANNEL, b"c")
        self.tracking = Tracking({session.id: connection}, outbox, [0] * 16384, 1, "life")
        self.tracking.turn_on(Tracker(connection, b"mark"), [b""])
        self.messaging = Messaging(channels, self.peer_messages)
        self.feed = Feed(
            "n1", [replica.handle], self.peer_messages, self.tracking, clock, tunables, on_subscription=self._subscribe
        )
        self.notifier = Notifier(
            [replica.handle], channels, peers.messenger, self.peer_messages, self.feed, lambda _: None, lambda _: False
        )
        self.notifier.configure("KEAmn")
        self.pause = Pause(self.peer_messages, lambda _: None, clock)
        self.feed.begin()
        handles, messenger, others = [replica.handle], peers.messenger, Channels(outbox)
        numbering = MessageNumbering(messenger, self.peer_messages, self.messaging, others, clock.now)
        held = DeferredReplies(handles, messenger)
        replay = MessageReplay(handles, messenger, self.peer_messages, self.messaging, others, held)
        sequences = PushSequences(
            [replica.handle],
            peers.messenger,
            self.peer_messages,
            self.messaging,
            replay,
            self.notifier,
            channels,
            self.tracking,
            self.feed.invalidate_from,
        )
        gaps = GapDetector(
            [replica.handle],
            peers.messenger,
            self.peer_messages,
            others,
            numbering,
            replay,
            problem=lambda: None,
            on_term_ended=self.feed.on_term_ended,
            delivers_events=self.notifier.delivers_events,
        )
        peers.add(numbering, replay)
        peers.add(self.peer_messages, self.messaging, self.feed, self.notifier, sequences, gaps, self.pause)

    def _subscribe(self) -> None:
        self.notifier.update_subscription()

    def run_iteration(self) -> None:
        self.tracking.end_iteration()
        self.feed.tick()
        self.pause.tick()
        self.peer_messages.tick()


class FuzzedNode(FakePeers):
    """A replica with its components, and the message validation that `respkv.node.node` performs."""

    def __init__(self, path: Path, voter_status: VoterStatus) -> None:
        super().__init__("n1", *PEERS)
        config, disk = small_config(path, read_cache_bytes=0), FaultDisk()
        self.time = ManualTime()
        clock = self.time.clock
        self.journal = Journal.open(path / "journal", [0], segment_bytes=1 << 16, disk=disk, clock=clock)
        self.replica = lone_replica(
            config, self.journal, ("n1", *PEERS), send=self.send, worker=InlineWorker(), fatal=_fatal, clock=clock
        )
        self.acks = Acks([self.replica.handle], self.messenger, self.replica.handle.tunables)
        self.evictor = Evictor([self.replica.handle], [self.replica], self.messenger, lambda *_: None, clock)
        nodes = [Node(name, "127.0.0.1", 1, 2, 3) for name in ("n1", *PEERS)]
        self.endpoints = Endpoints(Topology.build(nodes, 1, len(nodes)), self.messenger, lambda _: None)
        roll: Any = (self.replica.handle, self.messenger, path / "users", InlineWorker(), disk)
        self.shared_users = SharedUsers(Access.without_clients(config, clock), *roll)
        self.shared_users.start(self.replica)
        self.components = EventComponents(self.replica, self)
        timekeeper = Timekeeper(Stats(clock), clock)
        timekeeper.configure(config)
        coordinator: Any = SimpleNamespace(sink_of=lambda *_: None)
        times = ForwardedTimes([self.replica.handle], coordinator, self.messenger, timekeeper)
        self.add(self.acks, self.evictor, self.endpoints, self.shared_users, times)
        self.handlers.register(raft_validation.SHAPES, self.replica.receive)
        self.handlers.register(messages.SHAPES, self.replica.handle.inbox.receive)
        self.replica.group.log.set_voter_status(voter_status)
        self.run_iteration()
        for peer in PEERS:
            self.replica.link_up(peer)

    def send(self, peer: str, sent: Any) -> bool:
        encode(tuple(sent))  # every outgoing message must be encodable
        self.sent.append(sent)
        return True

    def run_iteration(self) -> None:
        self.replica.pump()
        self.components.run_iteration()
        self.journal.flush()
        self.replica.apply_acknowledged()
        for shard_log in self.journal.count_written():
            if shard_log is self.replica.group.log:
                self.replica.group.durable_advanced()

    def client(self, rng: Random) -> Waiter:
        waiter = Waiter()
        handle = self.replica.handle
        if rng.randrange(2):
            handle.write(waiter, 0, [b"SET", b"k", b"v"])
        else:
            handle.read(waiter, 0, [b"GET", b"k"])
        return waiter

    def requests(self) -> list[int]:
        handle = self.replica.handle
        return [*handle.inflight.forwards, *handle.reads.asked]

    def close(self) -> None:
        self.replica.close()
        self.journal.close()


def _fatal(error: BaseException) -> None:
    raise AssertionError(f"the node would stop: {error!r}") from error


def messages_of_a_peer(rng: Random) -> None:
    """Feeds a replica a sequence in which every other message is malformed.

    Each is either rejected as a `BadMessage` before any state changes, or is harmless. Outgoing messages must be
    encodable, no client is answered twice, and the replica keeps working.
    """
    path = Path(tempfile.mkdtemp(prefix="respkv-fuzz-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
    asyncio.run(_feed_a_replica(rng, path))


async def _feed_a_replica(rng: Random, path: Path) -> None:
    """Needs an event loop, because a request to evict starts tasks."""
    node = FuzzedNode(path, rng.choice((VoterStatus.VOTER, VoterStatus.VOTER, *VoterStatus)))
    try:
        _exchange_messages(rng, node)
        group = node.replica.group
        assert group.log.base_index <= max(1, group.applied) <= group.commit <= group.log.last_index
        assert [e[1] for e in group.log] == list(range(group.log[0][1], group.log[-1][1] + 1))
    except LogDivergence:
        pass  # a peer contradicts applied state, the only input that may stop a node
    finally:
        node.close()
        shutil.rmtree(path)


def _elect(node: FuzzedNode) -> None:
    """Makes the replica the leader of its shard, if it may vote."""
    group, time = node.replica.group, node.time
    time.advance(5.0)
    node.replica.tick()  # a process that was paused waits briefly before it campaigns
    for _ in range(40):
        time.advance(0.1)
        node.replica.tick()
    node.handlers.dispatch("n2", [raft.PREVOTED, 0, group.term + 1, True])
    node.run_iteration()
    node.handlers.dispatch("n2", [raft.VOTED, 0, group.term])
    node.run_iteration()
    for peer in PEERS:
        node.handlers.dispatch(peer, [raft.ACK, 0, group.term, group.log.last_index + 1, True, False, time.now])
    node.run_iteration()


def _exchange_messages(rng: Random, node: FuzzedNode) -> None:
    group, time = node.replica.group, node.time
    if rng.randrange(2):
        _elect(node)
        assert group.readable or group.log.voter_status is not VoterStatus.VOTER
    else:
        node.handlers.dispatch(
            "n2", [raft.APPEND, 0, group.term + 1, 0, group.log.last_index, group.log[-1][2], time.now, []]
        )
    for _ in range(rng.randrange(1, 20)):
        time.advance(rng.choice((0.0, 0.01, 0.01, 0.3, 0.6)))
        node.replica.tick()
        node.replica.handle.tick()
        if rng.randrange(4) == 0:
            node.client(rng)
            node.run_iteration()
        kind = rng.randrange(4)
        if kind > 1:
            valid = raft_message(rng, node.replica)
        else:
            requests = node.requests()
            valid = (
                decode(encode(server_message(rng, requests))) if kind else shard_message(rng, node.replica, requests)
            )
        sent = decode(encode(mutate_value(rng, valid) if rng.randrange(2) else valid))
        if not sent or type(sent) is not list or type(sent[0]) is not int or len(sent) < 2 or sent[1] != 0:
            continue  # handled by the link and the node; see `frames_after_the_handshake`
        before = (group.term, group.commit, group.log.last_index)
        try:
            node.handlers.dispatch(rng.choice(PEERS), sent)
        except BadMessage:
            assert (group.term, group.commit, group.log.last_index) == before
        node.run_iteration()
