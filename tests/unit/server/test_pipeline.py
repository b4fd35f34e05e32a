"""What clients send is run once per turn, in order, and by the short way only where that may be."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from respkv import errors
from respkv.cluster.slots import SLOTS, slot_of
from respkv.commands.core.table import COMMANDS
from respkv.keyspace.values import InDoubt
from respkv.raft.clock import Clock
from respkv.reply import OK, RespError
from respkv.resp.limits import Limits
from respkv.server import server as server_module
from respkv.server.clients import pipeline as runner_module
from respkv.server.clients.connection import SHORT_BYTES, Connection
from respkv.server.clients.pipeline import Runner
from respkv.server.limits.fairness import FOREVER, Shares
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import COSTLY_S, Timekeeper
from respkv.server.server import drop
from respkv.server.session.bursts import Pushed, Singles
from respkv.shard.pipeline.batcher import Batcher, Nobody
from respkv.storage.cache import ReadCache
from respkv.storage.errors import Damaged


def command(*args: bytes) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def get(key: bytes) -> bytes:
    return command(b"GET", key)


def put(key: bytes, value: bytes = b"v") -> bytes:
    return command(b"SET", key, value)


class Shard(Batcher):
    """A proposer that leads, and its machine."""

    def __init__(self) -> None:
        super().__init__(lambda: 0.0, owner=self)
        self.batcher = self
        self.command_counts = [0, 0]
        self.lease = SimpleNamespace(lease_until=float("inf"))
        self.refusal: Any = None
        self.leads = self.serves_reads = True
        self.cache = ReadCache(10_000)
        self.at_hand = self.cache.at_hand
        self.machine = self
        self.stored: dict[bytes, Any] = {}
        self.expiring: set[bytes] = set()
        self.is_short = self.expiring.__contains__

    @property
    def pending_bytes(self) -> int:
        return self.size

    def get_plain(self, slot: int, key: bytes) -> Any:
        assert slot == slot_of(key)
        value = self.stored.get(key)
        if isinstance(value, Exception):
            raise value
        if isinstance(value, bytes):
            self.cache.add(key, value)
        return value

    def answer(self, spec: Any, args: list[bytes], keys: list[bytes], now: float) -> Any:
        """The number of keys, whatever the command is."""
        assert spec is COMMANDS[args[0]]
        if isinstance(found := self.stored.get(keys[0]), Exception):
            raise found
        return len(keys)


class World:
    """A server with two shards of half of the slots each, or one; and what was left to `Connection.run`."""

    def __init__(self, shards: int = 2) -> None:
        self.proposers = [Shard() for _ in range(shards)]
        self.proposer_of_slot = [self.proposers[slot * shards // SLOTS] for slot in range(SLOTS)]
        self.posted: list[tuple[Connection, bytes]] = []
        self.sent: list[tuple[Connection, bytes]] = []
        self.pending_bytes_max = 1 << 30
        self.stats = Stats()
        self.timekeeper = Timekeeper(self.stats)
        self.timekeeper.configure(cast("Any", SimpleNamespace(
            slowlog_slower_than_us=10_000, slowlog_length_max=9, latency_monitor_threshold_ms=0, latency_tracking=True,
        )))  # fmt: skip
        self.woken = 0
        self.ran: list[tuple[Client, list[bytes]]] = []
        self.faults: list[tuple[Connection, Exception]] = []
        self.renamed: dict[bytes, bytes] = {}
        self.shares = Shares(self.wake)
        self.blocked: dict[int, Any] = {}
        self.runner = Runner(cast("Any", self))
        self.access = SimpleNamespace(newcomer=lambda: SimpleNamespace(everything=True), open=True)
        self.dispatch_reasons = 0
        self.limits = Limits()
        self.traffic = SimpleNamespace(gone=lambda _: None)
        self.forget = self.log_output_limit = lambda _: None

    def wake(self) -> None:
        self.woken += 1

    def crowded(self, burst: Any) -> bool:
        return False

    def post(self, connection: Connection, data: bytes) -> None:
        self.posted.append((connection, data))

    def send_posted(self) -> None:
        self.sent, self.posted = self.posted, []

    def fault(self, connection: Connection, error: Exception) -> None:
        self.faults.append((connection, error))

    def shard(self, key: bytes) -> Shard:
        return self.proposer_of_slot[slot_of(key)]

    def client(self, *, cluster_view: bool = False) -> Client:
        return Client(cast("Any", self), cluster_view)


class Client(Connection):
    server: Any

    def run(self, commands: list[list[bytes]], size: int) -> None:
        self.server.ran += [(self, args) for args in commands]
        if commands == [[b"FAULT"]]:
            raise RuntimeError("a fault of ours")

    def replies(self) -> bytes:
        return b"".join(data for connection, data in self.server.posted if connection is self)


@pytest.fixture
def world() -> World:
    return World()


# -- who is run when


def test_a_short_chunk_waits_for_the_turn_that_it_asks_for(world: World) -> None:
    first, second = world.client(), world.client(cluster_view=True)
    world.shard(b"a").stored[b"a"] = b"1"
    first.data_received(get(b"a"))
    first_woke = world.woken
    second.data_received(get(b"a"))
    assert (first_woke, world.woken, world.posted) == (1, 1, [])
    world.runner.run_arrived()
    assert first.replies() == second.replies() == b"$1\r\n1\r\n"
    world.runner.run_arrived()
    assert len(world.posted) == 2


def test_a_message_is_published_behind_the_subscriptions_that_came_before_it(world: World) -> None:
    """As some libraries send the two at once, on two connections. One that listens already is looked at closely."""
    subscriber, publisher, reader = (world.client() for _ in range(3))
    subscriber.fast = False
    subscriber.data_received(command(b"SUBSCRIBE", b"news"))
    publisher.data_received(command(b"PUBLISH", b"news", b"1"))
    reader.data_received(get(b"a"))
    world.runner.run_arrived()
    assert world.ran == [(subscriber, [b"SUBSCRIBE", b"news"]), (publisher, [b"PUBLISH", b"news", b"1"])]
    assert reader.replies() == b"$-1\r\n"


def test_a_write_does_not_overtake_who_waits_for_it(world: World) -> None:
    waiting, writer, reader = (world.client() for _ in range(3))
    read, add = [b"XREAD", b"BLOCK", b"0", b"STREAMS", b"s", b"$"], [b"XADD", b"s", b"*", b"f", b"v"]
    waiting.data_received(command(*read))
    writer.data_received(command(*add))
    reader.data_received(get(b"a"))
    world.runner.run_arrived()
    assert world.ran == [(waiting, read), (writer, add)]
    assert reader.replies() == b"$-1\r\n"


def test_a_client_that_sends_more_is_run_in_order(world: World) -> None:
    client, other = world.client(), world.client()
    world.shard(b"a").stored[b"a"] = b"1"
    client.data_received(get(b"a"))
    other.data_received(b"PING\r\n")
    client.data_received(b"PING\r\n")  # what waits is run first
    assert client.replies() == b"$1\r\n1\r\n"
    assert world.ran == [(other, [b"PING"])]
    client.data_received(put(b"a", bytes(SHORT_BYTES)))
    assert world.ran[1:] == [(client, [b"PING"]), (client, [b"SET", b"a", bytes(SHORT_BYTES)])]


@pytest.mark.parametrize("end", [Connection.eof_received, lambda client: client.connection_lost(None)])
def test_what_a_client_has_sent_is_run_before_it_is_gone(world: World, end: Callable[[Connection], None]) -> None:
    client = world.client()
    client.data_received(put(b"a"))
    end(client)
    assert world.shard(b"a").keys == [b"a"]


def test_a_client_that_closes_its_side_at_once_gets_its_reply_before_the_transport_closes(world: World) -> None:
    client = world.client()
    world.shard(b"a").stored[b"a"] = b"1"
    client.data_received(get(b"a"))
    assert client.eof_received() is False
    assert world.sent == [(client, b"$1\r\n1\r\n")]


def test_a_fault_costs_the_client_that_met_it_and_nobody_else(world: World) -> None:
    clients = [world.client() for _ in range(3)]
    for client, chunk in zip(clients, (put(b"a"), b"FAULT\r\n", put(b"b")), strict=True):
        client.data_received(chunk)
    world.runner.run_arrived()
    assert [connection for connection, _ in world.faults] == [clients[1]]
    assert world.shard(b"a").keys + world.shard(b"b").keys == [b"a", b"b"]


def test_who_meets_a_fault_is_disconnected_and_it_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    aborted: list[bool] = []
    logged: list[tuple[str, Any]] = []
    monkeypatch.setattr(
        server_module, "log", SimpleNamespace(error=lambda event, **fields: logged.append((event, fields)))
    )
    session, error = SimpleNamespace(id=7, address="1.2.3.4:5"), RuntimeError("a fault")
    drop(cast("Any", SimpleNamespace(session=session, abort=lambda: aborted.append(True))), error)
    assert aborted == [True]
    assert logged == [("connection_failed", {"client": 7, "address": "1.2.3.4:5", "exc_info": error})]


# -- reads


def test_gets_are_answered_whether_there_is_a_value_or_not(world: World) -> None:
    two, three = world.client(), world.client()
    three.session.protocol = 3
    values = {b"short": b"n" * 9, b"long": b"f" * 1000, b"nil": None, b"empty": b"", b"{a}b": b"tag"}
    for key, value in values.items():
        world.shard(key).stored[key] = value
        for client in (two, three):
            client.data_received(get(key).replace(b"GET", b"get" if client is two else b"GET"))
        world.runner.run_arrived()
    replies = b"$9\r\nnnnnnnnnn\r\n$1000\r\n%b\r\n$-1\r\n$0\r\n\r\n$3\r\ntag\r\n" % (b"f" * 1000)
    assert two.replies() == replies
    assert three.replies() == replies.replace(b"$-1", b"_")
    assert (world.stats.hits, world.stats.misses, world.stats.commands, world.stats.reads) == (8, 2, 10, 10)
    assert two.session.last_command == three.session.last_command == "get"
    assert world.ran == []
    [(spec, called)] = world.stats.commands_called().items()
    assert (spec.name, called.calls, called.times.count) == ("get", 10, 10)


def test_what_expires_is_answered_at_once_too(world: World) -> None:
    """By the machine, for which this one here answers with the number of keys."""
    client, shard = world.client(), world.shard(b"a")
    shard.stored[b"a"] = False
    shard.expiring.add(b"a")
    client.data_received(get(b"a"))
    world.runner.run_arrived()
    run(world, client, *[[b"GET", b"a"]] * 3)
    assert client.replies() == b":1\r\n" * 4
    assert (world.ran, world.stats.together[COMMANDS[b"GET"]], shard.command_counts) == ([], 4, [4, 0])


def test_other_reads_are_answered_at_once_too_and_their_errors_are_counted(world: World) -> None:
    client = world.client()
    for args in ((b"STRLEN", b"a"), (b"exists", b"a"), (b"GETBIT", b"a", b"7")):
        client.data_received(command(*args))
        world.runner.run_arrived()
    assert client.replies() == b":1\r\n" * 3
    world.shard(b"a").stored[b"a"] = RespError("WRONGTYPE no")
    client.data_received(command(b"STRLEN", b"a"))
    world.runner.run_arrived()
    assert client.replies().endswith(b"-WRONGTYPE no\r\n")
    called = {spec.name: (found.calls, found.failed) for spec, found in world.stats.commands_called().items()}
    assert called == {"strlen": (2, 1), "exists": (1, 0), "getbit": (1, 0)}


def test_several_keys_are_read_at_once_where_they_are_sure_to_be_on_one_shard() -> None:
    for shards, cluster_view, at_once in ((1, False, True), (1, True, False), (2, False, False)):
        world = World(shards)
        client = world.client(cluster_view=cluster_view)
        client.data_received(command(b"EXISTS", b"a", b"b"))
        world.runner.run_arrived()
        assert client.replies() == (b":2\r\n" if at_once else b"")
        assert len(world.ran) == (not at_once)


@pytest.mark.parametrize("name", [b"GET", b"STRLEN"])
@pytest.mark.parametrize(
    "what", ["no lease", "damage", "doubt", "by dispatch", "pausing", "waiting", "within a command", "reserved"]
)
def test_a_read_that_cannot_be_answered_now_goes_the_long_way(world: World, name: bytes, what: str) -> None:
    key = b"\0a" if what == "reserved" else b"a"
    client, shard = world.client(), world.shard(key)
    found = {"damage": Damaged(cast("Any", "f"), 0, ""), "doubt": False if name == b"GET" else InDoubt()}
    shard.stored[key] = found.get(what, b"1")
    if what == "no lease":
        shard.lease.lease_until = Clock.now() - 1
    elif what == "by dispatch":
        client.dispatch_all(1, on=True)
    elif what == "pausing":
        client.reading = False
    elif what == "waiting":
        client.waiting.append(Pushed())
    elif what == "within a command":
        client.data_received(b"*2\r\n$4\r\nECHO\r\n$1\r\n")
        world.runner.run_arrived()
    client.data_received((b"x\r\n" if what == "within a command" else b"") + command(name, key))
    world.runner.run_arrived()
    assert world.ran[-1] == (client, [name, key])
    assert world.posted == []
    assert (world.stats.hits, world.stats.misses, world.stats.commands) == (0, 0, 0)


def test_slow_reads_are_told(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(Clock, "now", lambda: now)
    client, other = world.client(), world.client()

    class Slow(dict[bytes, bytes]):
        def get(self, key: bytes, default: Any = None) -> Any:
            nonlocal now
            now += 0.5
            return b"1"

    world.shard(b"a").stored = Slow()
    client.data_received(get(b"a"))
    other.data_received(command(b"STRLEN", b"a"))
    world.runner.run_arrived()
    newest, entry = world.timekeeper.slowlog.newest(9)
    assert (entry.args, entry.micros) == ([b"GET", b"a"], 500_000)
    assert (newest.args, newest.micros) == ([b"STRLEN", b"a"], 500_000)
    assert world.stats.commands_called()[COMMANDS[b"GET"]].seconds >= 0.5


# -- writes


def test_lone_sets_join_the_batches_of_their_shards_together(world: World) -> None:
    clients = [world.client(cluster_view=n == 3) for n in range(4)]
    keys = [b"a", b"b", b"c", b"a"]
    assert world.shard(b"a") is not world.shard(b"b")
    for client, key in zip(clients, keys, strict=True):
        client.data_received(put(key, b"of " + key))
    world.runner.run_arrived()
    for key in keys:
        shard = world.shard(key)
        mine = [n for n, other in enumerate(keys) if world.shard(other) is shard]
        assert shard.keys == [keys[n] for n in mine]
        assert shard.values == [b"of " + keys[n] for n in mine]
        assert shard.slots == [slot_of(keys[n]) for n in mine]
        [singles] = shard.callers
        assert isinstance(singles, Singles)
        assert singles.connections == [clients[n] for n in mine]
        assert all(list(client.waiting) == [singles] for client in singles.connections)
        assert shard.pending_bytes == singles.size == sum(len(b"SETof ") + 2 * len(keys[n]) for n in mine)
    assert (world.stats.commands, world.stats.reads) == (4, 4)
    assert clients[0].session.last_command == "set"


def test_other_writes_join_them_and_each_client_gets_its_own_reply(world: World) -> None:
    clients, shard = [world.client() for _ in range(3)], world.shard(b"a")
    for client, args in zip(clients, ([b"SET", b"a", b"1"], [b"incr", b"a"], [b"GETDEL", b"a"]), strict=True):
        client.data_received(command(*args))
    clients[2].session.protocol = 3
    world.runner.run_arrived()
    clients[2].session.protocol = 2  # what it says next does not count for this
    batch = shard.seal()
    assert [type(run).__name__ for run in batch.runs] == ["Puts", "Ops"]
    assert batch.runs[1].commands == [[b"INCR", b"a"], [b"GETDEL", b"a"]]
    assert [caller.client_of(token) for caller, token in batch.sinks] == clients[1:]
    batch.applied([2, None])
    assert [client.replies() for client in clients] == [b"+OK\r\n", b":2\r\n", b"_\r\n"]


def test_a_command_with_many_arguments_joins_them_unless_more_of_it_or_behind_it_is_to_come(world: World) -> None:
    clients, expiring = [world.client() for _ in range(4)], command(b"SET", b"a", b"1", b"EX", b"9")
    chunks = command(b"INCR", b"a"), expiring, expiring[:-3], expiring + expiring
    for client, chunk in zip(clients, chunks, strict=True):
        client.data_received(chunk)
    world.runner.run_arrived()
    [singles] = world.shard(b"a").callers
    assert singles.connections == clients[:2]  # type: ignore[attr-defined]
    assert [client for client, _ in world.ran] == [clients[3], clients[3]]
    clients[2].data_received(expiring[-3:])
    world.runner.run_arrived()
    assert world.ran[2:] == [(clients[2], [b"SET", b"a", b"1", b"EX", b"9"])]


def test_a_write_that_may_not_join_goes_the_long_way(world: World) -> None:
    standalone, clustered = world.client(), world.client(cluster_view=True)
    world.shard(b"a").leads = False  # the standalone view forwards it
    for client in (standalone, clustered):
        client.data_received(put(b"a"))
    world.runner.run_arrived()
    assert world.ran == [(clustered, [b"SET", b"a", b"v"])]
    assert world.shard(b"a").keys == [b"a"]
    world.shard(b"a").refusal = errors.misconf("the disk is full")
    standalone.waiting.clear()
    standalone.data_received(put(b"a"))
    world.runner.run_arrived()
    assert world.ran[1:] == [(standalone, [b"SET", b"a", b"v"])]


def test_a_shard_with_too_much_under_way_is_not_given_more_by_those_that_filled_it(world: World) -> None:
    client, other = world.client(), world.client()
    client.transport = cast("Any", SimpleNamespace(pause_reading=lambda: None))
    world.pending_bytes_max = len(b"SETav") - 1
    for each, key in ((client, b"a"), (other, b"b")):
        each.data_received(put(key, b"" if each is other else b"v"))
    world.runner.run_arrived()
    assert (client.reading, other.reading) == (False, True)


def test_puts_join_what_others_have_begun_and_come_behind_it(world: World) -> None:
    first, other, last = (world.client() for _ in range(3))
    shard = world.shard(b"a")
    first.data_received(put(b"a", b"1"))
    world.runner.run_arrived()
    shard.write(Nobody(), 0, [b"INCR", b"a"])
    last.data_received(put(b"a", b"2"))
    other.data_received(put(b"a", b"3"))
    world.runner.run_arrived()
    batch = shard.seal()
    assert [type(run).__name__ for run in batch.runs] == ["Puts", "Ops", "Puts"]
    assert [part.connections for part in batch.callers if isinstance(part, Singles)] == [[first], [last, other]]


# -- pipelines


def run(world: World, client: Client, *commands: list[bytes]) -> list[list[bytes]]:
    return world.runner.run(client, list(commands), 100, FOREVER)


def test_a_pipeline_of_reads_is_answered_at_once_and_reads_behind_a_write_wait_for_it(world: World) -> None:
    client = world.client()
    world.shard(b"a").stored[b"a"] = b"1"
    reads = [b"GET", b"a"], [b"STRLEN", b"a"]
    assert run(world, client, *reads) == []
    assert (client.replies(), list(client.waiting)) == (b"$1\r\n1\r\n:1\r\n", [])
    assert run(world, client, *reads, [b"set", b"a", b"2"], *reads, [b"GET", b"b"]) == []
    assert len(client.waiting) == 1
    batch = world.shard(b"a").seal()
    assert [found.commands for found in batch.runs] == [[[b"SET", b"a", b"2"], *reads]]
    batch.applied([OK, b"2", 1])
    assert client.replies().endswith(b"$1\r\n1\r\n:1\r\n+OK\r\n$1\r\n2\r\n:1\r\n$-1\r\n")


def test_a_long_value_among_other_commands_stays_one_that_is_not_copied(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner_module, "LONG_BYTES", 5)
    client = world.client()
    sets = [[b"SET", b"a", value] for value in (b"short", b"1", b"longer", b"2")]
    assert run(world, client, *sets, [b"INCR", b"a"]) == []
    batch = world.shard(b"a").seal()
    assert [type(found).__name__ for found in batch.runs] == ["Puts", "Ops"]
    assert batch.runs[0].keys == [b"a"] * 3
    assert batch.runs[1].commands == [sets[3], [b"INCR", b"a"]]
    batch.applied([OK, 3])
    assert client.replies() == b"+OK\r\n" * 4 + b":3\r\n"


def test_a_pipeline_of_sets_joins_its_shards_as_columns(world: World) -> None:
    client = world.client()
    keys = [b"a", b"b", b"c", b"a"]
    run(world, client, *([b"SET", key, b"of " + key] for key in keys))
    for shard in world.proposers:
        assert shard.keys == [key for key in keys if world.shard(key) is shard]
        assert shard.values == [b"of " + key for key in shard.keys]
        assert shard.command_counts == [len(shard.keys), 0]
    batches = [shard.seal() for shard in world.proposers]
    batches[0].applied([])
    assert client.replies() == b""
    batches[1].fail(RespError("CLUSTERDOWN no"))
    failed = world.proposers[1]
    assert client.replies() == b"".join(
        b"-CLUSTERDOWN no\r\n" if world.shard(key) is failed else b"+OK\r\n" for key in keys
    )


def test_a_client_whose_time_is_over_has_the_rest_put_off(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    ticks = iter(range(100))
    monkeypatch.setattr(Clock, "now", lambda: next(ticks) * COSTLY_S)
    client = world.client()
    commands = [[b"STRLEN", b"a"] for _ in range(3)]
    assert world.runner.run(client, commands, 100, 3.5 * COSTLY_S) == commands[2:]
    assert client.replies() == b":1\r\n" * 2
