"""An archiver of a simulated cluster, which a scenario drives step by step, and restores from its archive.

It replaces the threads and the connections of `respkv.admin.backup.archiver`. All other parts are the real ones.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from respkv.admin.backup.bases import Head, Postponed, take_base
from respkv.admin.backup.catalog import Catalog, Period
from respkv.admin.backup.listing import LogObject
from respkv.admin.backup.nodes import LogReader
from respkv.admin.backup.objects import LABEL, Archive, Label, log_name
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.sequencer import Sequencer, first_header
from respkv.admin.client import ClientError
from respkv.admin.transfer.dumping import live_keys
from respkv.admin.transfer.export.snapshots import RemoteSnapshot
from respkv.keyspace import rdb
from respkv.keyspace.values import VALUE_BYTES_MAX
from respkv.shard.protocol.backup import ArchiverReport, SnapshotInfo
from respkv.shard.state.machine import Machine
from tests.sim import disk
from tests.sim.checks.invariants import UNIX_S
from tests.sim.cluster import Sim
from tests.support.memory_destination import MemoryDestination

State = dict[tuple[int, str], Any]
"""The contents of all keys, by database and name."""


def now_us(sim: Sim) -> int:
    """Returns the reading of a correct clock."""
    return round(1e6 * (UNIX_S + sim.world.now))


def set_clocks(sim: Sim, **ahead_s: float) -> None:
    """Sets the errors of the nodes' wall clocks, and restarts the cluster so that they apply at once.

    A node uses the median clock instead of its own if they differ by more than a second.
    """
    if not ahead_s:
        return
    names, leaders = sim.running, sim.leaders
    sim.kill(names)
    for name, seconds in ahead_s.items():
        sim[name].wall_offset_s = UNIX_S + seconds
    sim.rejoin(names)
    for shard, name in zip(sim.world.shards, leaders, strict=True):
        sim.transfer(shard, name)


class _Connection:
    """Stands in for a `Pipeline`."""

    def __init__(self, sim: Sim, name: str, connections: ExitStack) -> None:
        if not sim[name].accepts_clients:
            raise ClientError(f"{name} is down")
        self._wire = connections.enter_context(sim.connect(name))

    def call(self, *args: Any) -> Any:
        reply = self._wire([arg if isinstance(arg, bytes) else str(arg).encode() for arg in args])
        if isinstance(reply, Exception):
            raise ClientError(str(reply), str(reply).split()[0])
        return reply

    def checked(self, commands: list[Sequence[Any]]) -> list[Any]:
        return [self.call(*command) for command in commands]

    def close(self) -> None: ...


class _Nodes:
    """Stands in for `Members` and `Connections`. `responding` has the names of the nodes whose logs are read."""

    def __init__(self, sim: Sim) -> None:
        self._sim = sim
        self.responding = self.error = self.refusal = ""

    def mark_outdated(self) -> None: ...

    def leads(self, name: str, shard: int) -> bool:
        replica = self._sim[name].replicas.get(shard)
        return replica is not None and replica.group.leader

    def possible_holders(self, shard: int) -> set[str]:
        sim = self._sim
        return {name for name in sim.world.names if name not in sim.running or shard in sim[name].replicas}

    def call(self, name: str, *args: Any) -> Any:
        with ExitStack() as connections:
            return _Connection(self._sim, name, connections).call(*args)

    def open_snapshots(self, connections: ExitStack) -> list[tuple[RemoteSnapshot, SnapshotInfo]]:
        sim = self._sim
        if len(sim.world.shards) == 1:
            snapshots = [RemoteSnapshot(0, _Connection(sim, sim.leader(), connections), "BEGIN", "0")]
        else:
            snapshots = [
                RemoteSnapshot(shard, _Connection(sim, name.decode(), connections), "CLAIM", shard, token)
                for name, token, shard in self.call(sim.running[0], "BACKUP", "CUT")
            ]
        return [
            (each, msgspec.msgpack.decode(each.node.call("BACKUP", "INFO"), type=SnapshotInfo)) for each in snapshots
        ]


class SimArchiver:
    """Begins a timeline with a base copy. Methods that read the log raise `Gap`."""

    def __init__(self, sim: Sim) -> None:
        self._sim = sim
        self.nodes = _Nodes(sim)
        self.destination = MemoryDestination()
        self.archive = Archive(self.destination)
        with ExitStack() as connections:
            header = first_header({each.shard: info for each, info in self.nodes.open_snapshots(connections)})
        self.archive.write(LABEL, Label("archive", header.history))
        self.head = Head(1, 0, header)
        self.sequencer = Sequencer(header)
        sim.run_until(self.take_base, "the first base copy is stored")

    def read(self, shard: int, nodes: str = "") -> None:
        """Reads a page from one of `nodes`, by default all, unless the shard is held or they have none."""
        sequencer, self.nodes.responding = self.sequencer, nodes or self._sim.running
        if shard in sequencer.shards and not sequencer.is_held(shard):
            with suppress(ClientError):
                reader = LogReader(self.nodes, self.nodes)
                sequencer.add(shard, reader.read(shard, sequencer.wanted_index(shard), sequencer.history))

    def store(self) -> Head:
        """Stores a log object, and reports it to the nodes."""
        header, blocks = self.sequencer.take()
        self.head = head = Head(1, self.head.number + 1, header)
        self.archive.write_log(log_name(1, head.number, head.number), header, blocks)
        indexes = {shard: cursor.index for shard, cursor in header.cursors.items()}
        report = msgspec.msgpack.encode(ArchiverReport(archive="archive", run="run", indexes=indexes))
        for name in self._sim.running:
            with suppress(ClientError):
                self.nodes.call(name, "BACKUP", "REPORT", report)
        return head

    def restart(self) -> None:
        """Loses all that is not stored."""
        self.sequencer = Sequencer(self.archive.read_log(log_name(1, self.head.number, self.head.number))[0])

    def poll(self) -> Head:
        """Reads each shard once, and stores a log object."""
        for shard in self.sequencer.shards:
            self.read(shard)
        return self.store()

    def catch_up(self, margin_s: float = 0.0) -> None:
        """Polls until the present time plus `margin_s` is restorable."""
        sim, until_us = self._sim, now_us(self._sim) + 1e6 * margin_s
        sim.run(margin_s)
        sim.run_until(lambda: sim.run(0.1) or self.poll().header.until_us > until_us, "the archiver catches up")

    def take_base(self) -> bool:
        """Stores a base copy, and returns whether that was possible."""
        try:
            take_base(self.archive, self.nodes, lambda: self._sim.run(0.1) or self.poll())
        except (Postponed, ClientError):
            return False
        return True


def merge(archive: Archive, parts: list[LogObject]) -> None:
    """Merges any consecutive log objects, as the upkeep does with complete groups."""
    contents = [archive.read_log(part.name) for part in parts]
    for part in parts:
        archive.destination.delete(part.name)
    name = log_name(parts[0].timeline, parts[0].first, parts[-1].last)
    archive.write_log(name, contents[-1][0], [block for _, blocks in contents for block in blocks])


def period_of(archive: Archive) -> Period:
    catalog = Catalog.read(archive)
    assert not catalog.bad, catalog.bad
    (period,) = catalog.periods()
    return period


def restore(archive: Archive, period: Period, time_us: int) -> State:
    """Restores a time, and checks that no key is on two shards."""
    state: State = {}
    with tempfile.TemporaryDirectory(dir=disk.directory().parent) as directory:
        replay = Replay(archive, period, time_us, Path(directory))
        replay.fetch()
        for _, engine in replay.shards():
            for dumped in live_keys(Machine(engine).db, time_us // 1000):
                key = dumped.database, dumped.name.decode()
                assert key not in state, f"two shards have the key {key}"
                state[key] = rdb.load(dumped.payload, VALUE_BYTES_MAX).content
    return state


def unbounded(period: Period) -> Period:
    """Makes a restore read all log objects, as if they were merged. It otherwise stops once one reaches its time."""
    return replace(period, logs=[(log, msgspec.structs.replace(header, until_us=0)) for log, header in period.logs])


def entry_times(archive: Archive, period: Period) -> list[int]:
    """Returns the archive times of the entries that a restore can include or exclude, in order."""
    blocks = (block for log, _ in period.logs for block in archive.read_log(log.name)[1])
    times = {entry.time_us for block in blocks for entry in block.entries()}
    return sorted(each for each in times if period.from_us <= each < period.until_us)


@contextmanager
def archived(shards: int = 3, **ahead_s: float) -> Iterator[tuple[Sim, SimArchiver]]:
    with Sim(shards=shards) as sim:
        set_clocks(sim, **ahead_s)
        archiver = SimArchiver(sim)
        archiver.catch_up(2)  # so that the cut raises no later time
        yield sim, archiver
