"""Shard handles with a stub state machine, on top of the Raft test bed in `tests.unit.raft.world`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.cluster.topology import Shard
from respkv.keyspace.suspension import Suspender
from respkv.raft import chunking, group
from respkv.raft.chunking import LAST, LAST_HEAD_BYTES
from respkv.raft.messages import EXTEND_TIMEOUT, SNAPSHOT_ACK
from respkv.reply import RespError
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batcher import Caller
from respkv.shard.protocol.entry import columns_of, decode_entry
from respkv.shard.protocol.large_values import Slices, values_of
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import LargePut, Puts
from respkv.shard.protocol.transaction import EXEC_OP, Watched, transaction_of
from respkv.shard.state.wait_queues import WaitQueues
from respkv.shard.state.watches import Watches
from respkv.storage.batch import Columns
from respkv.storage.cache import ReadCache
from respkv.storage.record import STRING, LargeRecord
from respkv.storage.record import encode as encode_record
from tests.sim.invariants import Broken
from tests.unit.raft import world as raft

# The tests of large entries still set the chunk size by patching these names.
group.PIECE_BYTES = chunking.APPEND_BYTES = chunking.UNCOMMITTED_MAX = None


class Recorder:
    """A stub state machine that records the keys of the applied writes in `ops`.

    Each command writes an empty record whose key is its first argument. A transaction writes one record per queued
    command.
    """

    get_plain = staticmethod(lambda slot, key: False)
    can_run = can_read = staticmethod(lambda args: True)
    next_timestamp_ms = staticmethod(lambda: 1_700_000_000_000)

    def __init__(self, history: list[tuple[int, int, bytes]]) -> None:
        self.db = SimpleNamespace()
        self.suspender = Suspender()
        self.locks = SimpleNamespace(are_held=False)
        self.slot_epoch = 0
        self.watches = Watches()
        self.wait_queues = WaitQueues(0)
        self.cache = ReadCache(0)
        self.history = history
        self.ops: list[bytes] = []
        self.is_slow = False
        for _, _, command in history:
            if command[0] == 0:
                self.ops += columns_of(decode_entry(command).writes).keys
            elif command[0] == LAST:
                self.ops += columns_of(decode_entry(b"\0" + command[LAST_HEAD_BYTES:]).writes).keys

    def reset_leader_state(self) -> None:
        self.watches.clear()

    def run(self, now_ms: int, runs: list[Any], body: Any = (), may_stop: Any = None, admit: Any = None) -> Any:
        values = values_of(runs, body)
        written: list[tuple[bytes, bytes | LargeRecord]] = []
        replies = []
        for run in runs:
            if isinstance(run, Puts):
                written += [(key, _record(key)) for key in run.keys]
            elif isinstance(run, LargePut):
                written.append((run.key, LargeRecord(run.key, next(values))))
            else:
                for args in run.commands:
                    if args[0] == REFUSED_OP:
                        replies.append(RespError(args[1].decode()))
                        continue
                    written += [(key, _record(key)) for key in _written_by(args)]
                    replies.append(len(self.ops) + len(written))
                    if self.is_slow and may_stop(len(replies)):
                        return SimpleNamespace(
                            replies=replies, changes=_Written(written), slow=(), served=(), script_flushes=()
                        )
        return SimpleNamespace(replies=replies, changes=_Written(written), slow=(), served=(), script_flushes=())

    def apply(self, index: int, term: int, now_ms: int, columns: Columns, result: Any = None) -> None:
        self.ops += columns.keys

    @property
    def applied(self) -> int:
        return len(self.ops)

    def apply_noop(self, index: int, term: int) -> None: ...

    def read(self, args: list[bytes]) -> Any:
        return len(self.ops)

    def large_value(self, args: list[bytes]) -> None: ...

    def apply_in_slices(
        self, index: int, term: int, now_ms: int, columns: Columns, body: list[memoryview], result: Any = None
    ) -> Slices:
        """Applies a large entry after yielding twice."""
        assert sum(map(len, body)) == sum(columns.sizes)
        yield lambda: None
        yield lambda: None
        self.ops += columns.keys

    def due(self, limit: int) -> list[bytes]:
        return []


def _record(key: bytes) -> bytes:
    return encode_record(STRING, 0, key, b"")


def _written_by(args: list[bytes]) -> list[bytes]:
    if args[0] == EXEC_OP:
        return [b"".join(each) for each in transaction_of(args).commands]
    return [] if args[0] == b"READ" else [args[1]]


class _Written:
    """A stub for `respkv.keyspace.db.Changes` and its batch."""

    def __init__(self, records: list[tuple[bytes, bytes | LargeRecord]]) -> None:
        self.batch = self
        self.value_bytes = sum(len(record) for _, record in records)
        self._records = records

    def columns(self) -> Columns:
        columns, records = self.in_parts()
        return columns._replace(records=b"".join(map(bytes, records)))

    def in_parts(self) -> tuple[Columns, list[bytes | LargeRecord]]:
        keys, records = [key for key, _ in self._records], [record for _, record in self._records]
        return Columns([0] * len(keys), keys, list(map(len, records)), b"", [0] * len(keys)), records


class Client(Caller):
    """A caller that submits several commands and records their replies."""

    __slots__ = ("_client", "answers", "ended", "ids", "invoked", "node", "ok", "ok_failed", "seen")

    def __init__(self, node: str, ids: list[bytes], client: Client | None = None) -> None:
        """Creates a caller. Pass an earlier caller as `client` to share its connection."""
        super().__init__(size=10 * len(ids))
        self._client = client or self
        self.node = node
        self.ids = ids
        self.answers: dict[int, Any] = {}
        self.ok_failed: RespError | None = None
        self.ended = 0

    @property
    def client(self) -> Client:
        return self._client

    def put(self, token: int, value: Any) -> None:
        if token in self.answers:
            raise Broken(f"{self.ids[token]!r} got two replies")
        self.answers[token] = value

    def fail(self, ok: bytes, error: RespError) -> None:
        self.ok_failed = error

    def done(self) -> None:
        self.ended += 1
        if self.ended > 1:
            raise Broken(f"{self.ids} ended twice")


class WorldNode(raft.WorldNode):
    """A simulated node with a shard handle."""

    def open_replica(self) -> None:
        world = self.world
        self.machine = Recorder(self.history)
        super().open_replica()
        self.handle = ShardHandle(
            Shard(0, (), tuple(world.names)),
            self.name,
            self.group,
            self.machine,
            send=self.send_checked,
            wake=self.wake,
            clock=world.clock,
            tunables=world.tunables,
        )
        self.handle.timeout_s = world.timeout_s

    def _apply(self, index: int, term: int, command: bytes) -> None:
        super()._apply(index, term, command)
        self.handle.applier.apply(index, term, command)

    def apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        if not self.handle.applier.apply_chunked(index, term, head, body):
            return False
        super()._apply(index, term, self.group.log[index - self.group.log.base_index][0])
        return True

    def send_checked(self, peer: str, message: Any) -> bool:
        if not self.world.has_link(self.name, peer):
            return False
        self.world.post(self.name, peer, message)
        return True

    def receive(self, peer: str, fields: Any) -> None:
        if fields[0] <= SNAPSHOT_ACK or fields[0] == EXTEND_TIMEOUT:
            super().receive(peer, fields)
        else:
            self.handle.receive(peer, fields)
            self.wake()

    def link_down(self, peer: str) -> None:
        self.handle.link_lost(peer)
        super().link_down(peer)

    def iterate(self) -> None:
        self.group._chunk_bytes = chunking.PIECE_BYTES
        self.handle.pump()
        self.journal.flush()
        self.handle.leader_role.apply_acknowledged()

    def tick(self) -> None:
        super().tick()
        self.handle.tick()

    def install_from(self, other: raft.WorldNode) -> None:
        if other.history and other.history[-1][0] > self.group.applied:
            self.machine = Recorder(other.history)
            self.handle.use(self.machine)
            self.handle.installed()
            super().install_from(other)


class World(raft.World):
    def __init__(self, root: Path, size: int = 3, *, handles: bool = True, **options: Any) -> None:
        self.timeout_s = 2.0
        super().__init__(root, size, node_class=WorldNode, **options)


def writes(
    world: World, node: WorldNode, ids: list[bytes], *, plain: bool = False, behind: Client | None = None
) -> Client:
    """Submits one write per id through `node`. With `behind`, the writes follow that caller's on its connection."""
    client = Client(node.name, ids, behind)
    handle = node.handle
    assert handle is not None
    if plain:
        handle.batcher.join(client)
        for key in ids:
            handle.batcher.put(0, key, b"v")
    else:
        for token, name in enumerate(ids):
            handle.write(client, token, [b"ADD", name])
    return client


def reads(node: WorldNode, count: int = 1) -> Client:
    """Submits `count` reads through `node`. Each returns the number of writes applied so far."""
    client = Client(node.name, [b"read"] * count)
    assert node.handle is not None
    client.pending += 1
    for token in range(count):
        node.handle.read(client, token, [b"READ"])
    client.pending -= 1
    if client.pending == 0:
        client.done()
    return client


def worlds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, **defaults: Any) -> Iterator[Callable[..., World]]:
    """Yields a factory for worlds and closes them after the test."""
    made: list[World] = []

    def build(size: int = 3, **options: Any) -> World:
        root = tmp_path / str(len(made))
        root.mkdir()
        made.append(World(root, size, **{**defaults, **options}))
        return made[-1]

    yield build
    for world in made:
        world.close()


def outcome(client: Client, token: int = 0) -> str:
    """Returns "applied" or the error code of one command. Plain puts have a single outcome for the whole batch."""
    assert client.ended == 1
    value = client.answers.get(token) if client.answers else client.ok_failed
    return str(value).split()[0] if isinstance(value, RespError) else "applied"


def idle(world: World) -> None:
    """Asserts that no node has a read or write in flight."""
    for node in world.nodes.values():
        handle = node.handle
        assert handle is not None
        assert handle.pending_bytes == 0
        inflight = handle.inflight
        open_writes = (handle.batcher.callers, inflight.queue, inflight.forwards, inflight.proposals)
        open_reads = (handle.reads, handle.reads.asked)
        assert not any(open_writes)
        assert not any(open_reads)


class EmptyDb:
    """A stub database that contains no keys."""

    def has_written(self, key: bytes) -> bool:
        return False

    def fingerprint(self, key: bytes) -> bytes:
        return b""


def watch(node: WorldNode, key: bytes) -> Watched:
    fingerprint, version = node.machine.watches.issue(EmptyDb(), [key])  # type: ignore[arg-type]
    return Watched(key, fingerprint, version)
