"""The data of a running cluster in one RDB file, each shard as of one moment.

The files of a shard come as they are (`BACKUP`), so its node has little to do. They are opened here, and their keys are
written as DUMP would tell of them.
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
from respkv.admin.transfer.copying import Seen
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

_PIECE_BYTES: Final = 256 << 10
_TOGETHER: Final = 4
_TRIES: Final = 5
_RETRY_S: Final = 0.5
_RETRIED: Final = frozenset(("", "TRYAGAIN", "CLUSTERDOWN", "TIMEOUT"))
"""Error codes after which the shard's leader is looked up again. A lost connection has the empty code."""
_LEADERS_S: Final = 10.0  # for which a shard may have none
_FETCHED_PART: Final = 3
"""A third of the work is to fetch the files."""


class _Steady:
    """Has what is written on the disk at once. Else a node on this machine that syncs its journal would have to wait
    until all of it is."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, data: bytes) -> int:
        written = self._file.write(data)
        self._file.flush()
        with suppress(OSError):  # a pipe
            platform.sync_data(self._file.fileno())
        return written


class _Leaders:
    """Where each shard is led, as any node tells that is known."""

    def __init__(self, first: Address) -> None:
        self._nodes = [first]

    def find(self) -> dict[int, Address]:
        """Waits for a while if a shard has none. Raises ClientError."""
        until = time.monotonic() + _LEADERS_S
        while True:
            for place in tuple(self._nodes):
                try:
                    return self._ask(place)
                except ClientError as error:
                    if time.monotonic() > until or error.code:
                        raise
            time.sleep(_LEADERS_S / 100)

    def _ask(self, first: Address) -> dict[int, Address]:
        nodes = gather(first)
        if nodes[0].error:
            raise ClientError(nodes[0].error, nodes[0].reason if nodes[0].refuses else "")
        leaders = find_leaders(nodes)
        if not leaders:
            raise ClientError("this is no node of respkv", "ERR")
        if None in leaders.values():
            raise ClientError("a shard has no leader")
        places = {node.node: Address.parse(node.address) for node in nodes}
        found = {name: replace(first, host=place.host, port=place.port) for name, place in places.items()}
        self._nodes = list(dict.fromkeys((*self._nodes, *found.values())))
        return {shard: found[name] for shard, name in leaders.items() if name is not None}


def write_backup(first: Address, output: BinaryIO, seen: Seen, warn: Callable[[str], None]) -> int:
    """Writes what all shards of the cluster have that the node at `first` belongs to; returns how many keys. If a
    leader is lost the next one is asked. Raises ClientError and OSError."""
    writer, count, leaders = Writer(_Steady(output)), 0, _Leaders(first)
    for shard in sorted(leaders.find()):
        with tempfile.TemporaryDirectory(prefix="respkv-backup-") as directory:
            path = Path(directory, str(shard))
            with naming(tempfile.gettempdir()):
                _fetch_from_leader(shard, leaders, path, seen)
            with open_engine(path, **LAYOUT) as engine:
                count += _write_shard(Machine(engine), writer, seen, warn, has_libraries=shard == 0)
    writer.close()
    return count


def _fetch_from_leader(shard: int, leaders: _Leaders, path: Path, seen: Seen) -> None:
    for tries_left in reversed(range(_TRIES)):
        path.mkdir()
        try:
            _fetch(shard, leaders.find()[shard], path, seen)
        except ClientError as error:
            if error.code not in _RETRIED or not tries_left:
                raise
            shutil.rmtree(path)
            time.sleep(_RETRY_S)
        else:
            return


def _fetch(shard: int, address: Address, path: Path, seen: Seen) -> None:
    with Pipeline(address) as node:
        files = [(name.decode(), size) for name, size in node.call("BACKUP", "BEGIN", str(shard))]
        total, done = sum(size for _, size in files), 0
        for number, (name, size) in enumerate(files):
            with (path / name).open("wb") as file:
                offsets = range(0, size, _PIECE_BYTES)
                for start in range(0, len(offsets), _TOGETHER):
                    asked = [("BACKUP", "READ", number, offset) for offset in offsets[start : start + _TOGETHER]]
                    began_at = time.monotonic()
                    done += _Steady(file).write(b"".join(node.checked(asked)))
                    time.sleep(time.monotonic() - began_at)  # half of the time is for others
                    seen(done, _FETCHED_PART * total)
        node.call("BACKUP", "END")


def _write_shard(
    machine: Machine, writer: Writer, seen: Seen, warn: Callable[[str], None], *, has_libraries: bool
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
        for name in sorted(db.keys, key=db.place_of):
            payload = dump(db, [b"DUMP", name], context)
            writer.add(number, name, db.expire_at_ms(name), payload)
            if payload[0] == streams.CODE and _has_unportable_item(db, name):
                warn(
                    f"stream {name!r} in database {number} has a field or value that Redis 8.8 and Valkey 9.1 cannot "
                    "read from this file; respkv and Redis 7.0 can. To move it there, copy it with XRANGE and XADD"
                )
            count += 1
            if count % 1000 == 0:
                seen(total + 2 * count, _FETCHED_PART * total)
    return count


def _has_unportable_item(db: Db, name: bytes) -> bool:
    """Whether a stream has an item that Redis versions encode differently (see `respkv.keyspace.rdb.packed`)."""
    stream = db.collection(StreamValue, name)
    assert stream is not None
    return any(not UNPORTABLE_ITEM_BYTES.isdisjoint(map(len, entry.fields)) for entry in stream.entries())
