"""Exports a running cluster to one RDB file, from a cut.

respkv's `BACKUP` command transfers a shard's data files unchanged, which puts little load on its leader. This module
opens the files locally and writes each key in the format of DUMP. If the cluster cannot take a cut, each shard's
snapshot is taken when that shard is exported.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import respkv.commands  # noqa: F401 - fills the table
from respkv.admin.client import Address, ClientError
from respkv.admin.overview import find_leaders, gather
from respkv.admin.transfer import users
from respkv.admin.transfer.copying import OnProgress
from respkv.admin.transfer.dumping import live_keys
from respkv.admin.transfer.files import Writer
from respkv.admin.transfer.pipeline import Pipeline
from respkv.fileio.disk import naming
from respkv.keyspace.collections.streams import StreamValue
from respkv.keyspace.db import Db
from respkv.keyspace.rdb import streams
from respkv.keyspace.rdb.packed import UNPORTABLE_ITEM_BYTES
from respkv.keyspace.system import LAYOUT
from respkv.shard.state.machine import Machine
from respkv.storage.errors import StorageError
from respkv.storage.opening import open_engine
from respkv.system import platform

_CHUNK_BYTES: Final = 256 << 10
_PIPELINED_CHUNKS: Final = 4
_TRIES: Final = 5
_RETRY_S: Final = 0.5
_RETRIED: Final = frozenset(("", "TRYAGAIN", "CLUSTERDOWN", "TIMEOUT"))
"""Error codes after which the export starts again. A lost connection has the empty code."""
_LEADER_TIMEOUT_S: Final = 10.0  # how long a shard may be without a leader
_PROGRESS_SCALE: Final = 3
"""In the progress bar, fetching the data files counts as one third, and writing their keys as the rest."""
_PROGRESS_INTERVAL_KEYS: Final = 1000
_FREE_SPACE_SHARE: Final = 0.5  # of the temporary directory; the output may need the rest
_NO_CUT_REASONS: Final = {
    "ERR unknown subcommand": "the server runs an earlier release",
    "needs cluster version 2": "the cluster version is 1 (`respkv change upgrade` raises it)",
    "NOPERM": "the user lacks the ACL rule +backup",
}
"""The errors of BACKUP CUT after which the shards are exported one by one, each with its explanation."""


class _SyncedWriter:
    """A file writer that syncs after every write.

    Otherwise a node on this machine that syncs its Raft log could have to wait until the whole export is flushed.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, data: bytes) -> int:
        written = self._file.write(data)
        self._file.flush()
        with suppress(OSError):  # a pipe cannot be synced
            platform.sync_data(self._file.fileno())
        return written


class _Leaders:
    """Finds each shard's leader by asking any known node.

    Attributes:
        slot_counts: the number of slots of each shard, as of the last `find`; None if a change is moving slots.
    """

    def __init__(self, first: Address) -> None:
        self.slot_counts: dict[int, int] | None = {}
        self._nodes = [first]
        self._addresses: dict[str, Address] = {}

    def address_of(self, node: str) -> Address:
        """Returns the address that the last `find` saw for the node with this name. Raises ClientError."""
        if node not in self._addresses:
            raise ClientError(f"the address of node {node} is unknown; check it with `respkv status`")
        return self._addresses[node]

    def find(self) -> dict[int, Address]:
        """Returns the leader of each shard that owns slots. Raises ClientError.

        It waits up to `_LEADER_TIMEOUT_S` for an election.
        """
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while True:
            for endpoint in tuple(self._nodes):
                try:
                    return self._ask(endpoint)
                except ClientError as error:
                    if time.monotonic() > deadline or error.code:
                        raise
            time.sleep(_LEADER_TIMEOUT_S / 100)

    def _ask(self, first: Address) -> dict[int, Address]:
        nodes = gather(first)
        if nodes[0].error:
            raise ClientError(nodes[0].error, nodes[0].reason if nodes[0].refuses else "")
        leaders = find_leaders(nodes)
        if not leaders:
            raise ClientError("the server is not a respkv node; check --url", "ERR")
        views = filter(None, (node.membership for node in nodes))
        if (newest := max(views, key=lambda view: view.revision, default=None)) is not None:
            counts = {shard.id: shard.slots for shard in newest.shards if shard.slots}
            leaders = {shard: leaders.get(shard) for shard in counts}
            self.slot_counts = None if newest.change is not None and newest.change.slots else counts
        if None in leaders.values():
            raise ClientError("a shard has no leader; `respkv status` shows which nodes to start")
        addresses = {node.node: Address.parse(node.address) for node in nodes}
        found = {name: replace(first, host=endpoint.host, port=endpoint.port) for name, endpoint in addresses.items()}
        self._addresses = found
        self._nodes = list(dict.fromkeys((*self._nodes, *found.values())))
        return {shard: found[name] for shard, name in leaders.items() if name is not None}


class _NoCut(Exception):
    """The cluster refuses to take a cut for this client; the message says why."""


class _Snapshot:
    """A snapshot of the data files of `shard`, which a server keeps for the connection `node` until it closes.

    `opening` is the BACKUP subcommand that obtains it: BEGIN takes a new snapshot, and CLAIM takes over one that is
    part of a cut. The constructor and `fetch` raise ClientError.
    """

    def __init__(self, shard: int, node: Pipeline, *opening: str) -> None:
        self.shard = shard
        self._node = node
        self._files: list[tuple[str, int]] = [(name.decode(), size) for name, size in node.call("BACKUP", *opening)]
        self.size_bytes = sum(size for _, size in self._files)

    def fetch(self, path: Path, advance: Callable[[float], None]) -> None:
        """Copies the files into the new directory `path`, and releases the snapshot. `advance` gets the bytes read."""
        with naming(tempfile.gettempdir()):
            path.mkdir()
            for number, (name, size) in enumerate(self._files):
                with (path / name).open("wb") as file:
                    for reads in self._pipelines(number, size):
                        began_at = time.monotonic()
                        advance(_SyncedWriter(file).write(b"".join(self._node.checked(reads))))
                        time.sleep(time.monotonic() - began_at)  # leave the node idle half of the time
        self._node.close()

    @staticmethod
    def _pipelines(number: int, size: int) -> Iterator[list[tuple[str, str, int, int]]]:
        """Yields the pipelines of BACKUP READ commands that read file `number`."""
        offsets = range(0, size, _CHUNK_BYTES)
        for start in range(0, len(offsets), _PIPELINED_CHUNKS):
            yield [("BACKUP", "READ", number, offset) for offset in offsets[start : start + _PIPELINED_CHUNKS]]


_OpenSnapshots = Callable[[ExitStack], list[_Snapshot]]
"""Opens snapshots, and registers their connections with the given `ExitStack`. Raises ClientError."""


def write_backup(
    first: Address, output: BinaryIO, on_progress: OnProgress, warn: Callable[[str], None], *, with_users: bool = False
) -> int:
    """Exports every shard of the cluster to which the node at `first` belongs, and returns the number of keys.

    `with_users` includes the ACL users. If a node fails, the export starts again with new snapshots. Raises ClientError
    and OSError.
    """
    aux = {users.AUX_FIELD: users.fetch_users(first)} if with_users else {}
    writer, leaders = Writer(_SyncedWriter(output), aux=aux), _Leaders(first)
    export, shards = _Export(writer, on_progress, warn), sorted(leaders.find())
    open_shard = partial(_open_shard, leaders, leaders.slot_counts)
    try:
        is_sharded = len(shards) > 1 or leaders.slot_counts is None
        export.write(partial(_open_cut, leaders) if is_sharded else partial(open_shard, 0))
    except _NoCut as reason:
        for shard in shards:
            export.write(partial(open_shard, shard))
        warn(
            f"the shards were exported at different points in time, because {reason}. A command that wrote to several "
            "shards during the export may be included only in part"
        )
    writer.close()
    return export.key_count


def _open_shard(
    leaders: _Leaders, slot_counts: dict[int, int] | None, shard: int, connections: ExitStack
) -> list[_Snapshot]:
    """Takes a snapshot of one shard. `slot_counts` is the distribution of slots when the export began.

    Snapshots that are not part of a cut would miss or repeat the keys of slots that move between them.
    """
    address = leaders.find().get(shard)
    if address is not None:
        snapshot = _Snapshot(shard, connections.enter_context(Pipeline(address)), "BEGIN", str(shard))
        leaders.find()
        if slot_counts is not None and leaders.slot_counts == slot_counts:
            return [snapshot]
    raise ClientError("slots are being moved between shards; run the export again when that change has ended", "ERR")


def _open_cut(leaders: _Leaders, connections: ExitStack) -> list[_Snapshot]:
    """Takes a cut, and binds each of its snapshots to a connection (BACKUP CLAIM).

    All are claimed at once, because a node soon releases a snapshot that no connection has claimed.
    """
    with Pipeline(leaders.find()[0]) as coordinator:
        try:
            cut = coordinator.call("BACKUP", "CUT")
        except ClientError as error:
            for text, reason in _NO_CUT_REASONS.items():
                if text in str(error):
                    raise _NoCut(reason) from None
            raise
    snapshots = []
    for name, token, shard in cut:
        node = connections.enter_context(Pipeline(leaders.address_of(name.decode())))
        snapshots.append(_Snapshot(shard, node, "CLAIM", str(shard), str(token)))
    return snapshots


class _Export:
    """Writes the keys of snapshots to `writer`."""

    def __init__(self, writer: Writer, on_progress: OnProgress, warn: Callable[[str], None]) -> None:
        self.key_count = 0
        self._writer = writer
        self._on_progress = on_progress
        self._warn = warn
        self._done, self._total = 0.0, 0

    def write(self, open_snapshots: _OpenSnapshots) -> None:
        """Opens, fetches and writes snapshots. If one is lost, as when its node fails, all are opened again.

        That is possible only until the first key is written, because the output may be a pipe. All snapshots are
        therefore fetched first, if the temporary directory has room for them.
        """
        for tries_left in reversed(range(_TRIES)):
            with tempfile.TemporaryDirectory(prefix="respkv-backup-") as directory, ExitStack() as connections:
                try:
                    snapshots = open_snapshots(connections)
                    self._prefetch(snapshots, Path(directory))
                except ClientError as error:
                    if error.code not in _RETRIED or not tries_left:
                        raise
                else:
                    for snapshot in snapshots:
                        self._write_snapshot(snapshot, Path(directory, str(snapshot.shard)))
                    return
            time.sleep(_RETRY_S)

    def _prefetch(self, snapshots: list[_Snapshot], directory: Path) -> None:
        size_bytes = sum(snapshot.size_bytes for snapshot in snapshots)
        self._done, self._total = 0, _PROGRESS_SCALE * size_bytes
        has_room = size_bytes <= _FREE_SPACE_SHARE * shutil.disk_usage(directory).free
        for snapshot in snapshots if has_room else snapshots[:1]:
            snapshot.fetch(directory / str(snapshot.shard), self._advance)

    def _advance(self, amount: float) -> None:
        self._done += amount
        self._on_progress(int(self._done), self._total)

    def _write_snapshot(self, snapshot: _Snapshot, path: Path) -> None:
        if not path.exists():
            try:
                snapshot.fetch(path, self._advance)
            except ClientError as error:
                raise ClientError(
                    f"the snapshot of shard {snapshot.shard} was lost ({error}); run the export again. It starts again "
                    "by itself if the temporary directory (TMPDIR) has room for twice the data files of all shards"
                ) from None
        try:
            with open_engine(path, **LAYOUT) as engine:
                machine = Machine(engine)
                if snapshot.shard == 0:
                    self._writer.add_libraries(machine.scripts.libraries.dump())
                self._write_keys(machine, (_PROGRESS_SCALE - 1) * snapshot.size_bytes / max(1, len(engine)))
        except StorageError as error:
            raise ClientError(f"the snapshot of shard {snapshot.shard} cannot be read: {error}") from None
        shutil.rmtree(path)

    def _write_keys(self, machine: Machine, progress_per_key: float) -> None:
        for number, name, expire_ms, payload in live_keys(machine.db, machine.time.now_ms()):
            self._writer.add(number, name, expire_ms, payload)
            if payload[0] == streams.CODE and _has_unportable_item(machine.db.database(number), name):
                self._warn(
                    f"stream {name!r} in database {number} has a field or value that Redis 8.8 and Valkey 9.1 cannot "
                    "read from this file; respkv and Redis 7.0 can. To move it there, copy it with XRANGE and XADD"
                )
            self.key_count += 1
            if self.key_count % _PROGRESS_INTERVAL_KEYS == 0:
                self._advance(_PROGRESS_INTERVAL_KEYS * progress_per_key)


def _has_unportable_item(db: Db, name: bytes) -> bool:
    """Whether a stream has a field or value of a length that Redis versions encode differently in RDB files."""
    stream = db.collection(StreamValue, name)
    assert stream is not None
    return any(not UNPORTABLE_ITEM_BYTES.isdisjoint(map(len, entry.fields)) for entry in stream.entries())
