"""Exports a running cluster to one RDB file, from a point-in-time snapshot of each shard.

`BACKUP` transfers a shard's data files unchanged, which costs its node little. This module opens the files locally and
writes each key in the format of DUMP.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final

import respkv.commands  # noqa: F401 - fills the table
from respkv.admin.client import Address, ClientError
from respkv.admin.overview import find_leaders, gather
from respkv.admin.transfer.copying import OnProgress
from respkv.admin.transfer.files import Writer
from respkv.admin.transfer.pipeline import Pipeline
from respkv.commands.core.context import Context
from respkv.commands.core.table import COMMANDS
from respkv.fileio.disk import naming
from respkv.keyspace.collections.streams import StreamValue
from respkv.keyspace.db import Db
from respkv.keyspace.rdb import streams
from respkv.keyspace.rdb.packed import UNPORTABLE_ITEM_BYTES
from respkv.keyspace.system import DATABASES_MAX, LAYOUT
from respkv.shard.state.machine import Machine
from respkv.storage.opening import open_engine
from respkv.system import platform

_CHUNK_BYTES: Final = 256 << 10
_PIPELINED_CHUNKS: Final = 4
_TRIES: Final = 5
_RETRY_S: Final = 0.5
_RETRIED: Final = frozenset(("", "TRYAGAIN", "CLUSTERDOWN", "TIMEOUT"))
"""Error codes after which the shard's leader is looked up again. A lost connection has the empty code."""
_LEADER_TIMEOUT_S: Final = 10.0  # how long a shard may be without a leader
_PROGRESS_SCALE: Final = 3
"""Fetching the files counts as one third of the progress."""


class _SyncedWriter:
    """Syncs after every write. Otherwise a journal sync of a node on this machine could wait for the whole export."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, data: bytes) -> int:
        written = self._file.write(data)
        self._file.flush()
        with suppress(OSError):  # a pipe cannot be synced
            platform.sync_data(self._file.fileno())
        return written


class _Leaders:
    """Finds each shard's leader by asking any known node."""

    def __init__(self, first: Address) -> None:
        self._nodes = [first]

    def find(self) -> dict[int, Address]:
        """Returns each shard's leader, waiting up to `_LEADER_TIMEOUT_S` for an election. Raises ClientError."""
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
            raise ClientError("the server is not a respkv node", "ERR")
        if None in leaders.values():
            raise ClientError("a shard has no leader")
        addresses = {node.node: Address.parse(node.address) for node in nodes}
        found = {name: replace(first, host=endpoint.host, port=endpoint.port) for name, endpoint in addresses.items()}
        self._nodes = list(dict.fromkeys((*self._nodes, *found.values())))
        return {shard: found[name] for shard, name in leaders.items() if name is not None}


def write_backup(first: Address, output: BinaryIO, on_progress: OnProgress, warn: Callable[[str], None]) -> int:
    """Exports every shard of the cluster that contains `first`, and returns the number of keys.

    If a leader fails, the shard is fetched again from its successor. Raises ClientError and OSError.
    """
    writer, count, leaders = Writer(_SyncedWriter(output)), 0, _Leaders(first)
    for shard in sorted(leaders.find()):
        with tempfile.TemporaryDirectory(prefix="respkv-backup-") as directory:
            path = Path(directory, str(shard))
            with naming(tempfile.gettempdir()):
                _fetch_from_leader(shard, leaders, path, on_progress)
            with open_engine(path, **LAYOUT) as engine:
                count += _write_shard(Machine(engine), writer, on_progress, warn, has_libraries=shard == 0)
    writer.close()
    return count


def _fetch_from_leader(shard: int, leaders: _Leaders, path: Path, on_progress: OnProgress) -> None:
    for tries_left in reversed(range(_TRIES)):
        path.mkdir()
        try:
            _fetch(shard, leaders.find()[shard], path, on_progress)
        except ClientError as error:
            if error.code not in _RETRIED or not tries_left:
                raise
            shutil.rmtree(path)
            time.sleep(_RETRY_S)
        else:
            return


def _fetch(shard: int, address: Address, path: Path, on_progress: OnProgress) -> None:
    with Pipeline(address) as node:
        files = [(name.decode(), size) for name, size in node.call("BACKUP", "BEGIN", str(shard))]
        total, done = sum(size for _, size in files), 0
        for number, (name, size) in enumerate(files):
            with (path / name).open("wb") as file:
                offsets = range(0, size, _CHUNK_BYTES)
                for start in range(0, len(offsets), _PIPELINED_CHUNKS):
                    reads = [
                        ("BACKUP", "READ", number, offset) for offset in offsets[start : start + _PIPELINED_CHUNKS]
                    ]
                    began_at = time.monotonic()
                    done += _SyncedWriter(file).write(b"".join(node.checked(reads)))
                    time.sleep(time.monotonic() - began_at)  # leave the node idle half of the time
                    on_progress(done, _PROGRESS_SCALE * total)
        node.call("BACKUP", "END")


def _write_shard(
    machine: Machine, writer: Writer, on_progress: OnProgress, warn: Callable[[str], None], *, has_libraries: bool
) -> int:
    context, count = Context(), 0
    context.scripts = machine.scripts
    machine.db.now_ms = machine.time.now_ms()

    dump = COMMANDS[b"DUMP"].fn
    assert dump is not None
    if has_libraries:
        writer.add_libraries(machine.scripts.libraries.dump())
    total = len(machine.engine)
    for number in range(DATABASES_MAX):
        db = machine.db.database(number)
        for name in sorted(db.keys, key=db.disk_order):
            payload = dump(db, [b"DUMP", name], context)
            writer.add(number, name, db.expire_at_ms(name), payload)
            if payload[0] == streams.CODE and _has_unportable_item(db, name):
                warn(
                    f"stream {name!r} in database {number} has a field or value that Redis 8.8 and Valkey 9.1 cannot "
                    "read from this file; respkv and Redis 7.0 can. To move it there, copy it with XRANGE and XADD"
                )
            count += 1
            if count % 1000 == 0:
                on_progress(total + 2 * count, _PROGRESS_SCALE * total)
    return count


def _has_unportable_item(db: Db, name: bytes) -> bool:
    """Whether a stream has an item that Redis versions encode differently (see `respkv.keyspace.rdb.packed`)."""
    stream = db.collection(StreamValue, name)
    assert stream is not None
    return any(not UNPORTABLE_ITEM_BYTES.isdisjoint(map(len, entry.fields)) for entry in stream.entries())
