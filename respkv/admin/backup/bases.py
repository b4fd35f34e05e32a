"""Takes a base copy while the log is being archived, and verifies it before it writes the index.

Bitcask's files are verified here, as they pass. RocksDB's need its library and random access, so the node verifies
them, and returns checksums that must equal those of what was stored. A node that is told of corruption repairs it or
gives up leadership, and refuses snapshots meanwhile. The next attempt therefore gets repaired files, or none.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from threading import Timer
from typing import Final, NamedTuple

import structlog

from respkv.admin.backup.catalog import Base
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.listing import BaseFolder
from respkv.admin.backup.nodes import Members
from respkv.admin.backup.objects import (
    Archive,
    BadObject,
    BaseIndex,
    LogHeader,
    ShardCopy,
    deflate,
    index_name,
    piece_name,
)
from respkv.admin.client import ClientError
from respkv.admin.transfer.export.snapshots import RemoteSnapshot
from respkv.admin.transfer.export.verification import is_streamable, verify_stream
from respkv.fileio.checksum import crc32
from respkv.shard.protocol.backup import SnapshotInfo
from respkv.storage.engine import LogPosition
from respkv.storage.errors import Damaged, EngineUnavailable

log = structlog.get_logger()

PIECE_BYTES: Final = 8 << 20
# Both waits are limited, because the snapshots keep deleted data files on the nodes' disks.
PIECE_TIMEOUT_S: Final = 300.0
_LOG_WAIT_S: Final = 600.0


class Head(NamedTuple):
    """The newest log object: its timeline, its number and its header."""

    timeline: int
    number: int
    header: LogHeader


class Postponed(Exception):
    """No base copy can be taken now. The message says why."""


def take_base(
    archive: Archive,
    members: Members,
    poll_head: Callable[[], Head],
    on_stall: Callable[[], None] = lambda: None,
    piece_timeout_s: float = PIECE_TIMEOUT_S,
) -> Base:
    """Stores a base copy in the current timeline, and returns it.

    `poll_head` waits a moment and returns the current head. If storing a piece takes over `piece_timeout_s`, another
    thread releases the snapshots and calls `on_stall`. Raises `Postponed`, `DestinationError`, and ClientError, also if
    a snapshot is corrupt.
    """
    before = poll_head()
    if not all(cursor.owns_slots for cursor in before.header.cursors.values()):
        raise Postponed("a shard is being added or removed")  # a cut would lack its staged keys
    first_log, shards = before.number + 1, {}
    with ExitStack() as cleanup, ExitStack() as connections:
        snapshots = members.open_snapshots(connections)
        for snapshot, _ in snapshots:
            snapshot.check_readable()
        from_us = _first_restorable_us({each.shard: info for each, info in snapshots}, before, poll_head)

        def give_up() -> None:
            for snapshot, _ in snapshots:
                snapshot.node.close()
            on_stall()

        for snapshot, info in snapshots:
            name_of = partial(piece_name, before.timeline, first_log, snapshot.shard)
            upload = _Upload(archive, snapshot, name_of, partial(_watchdog, piece_timeout_s, give_up))
            cleanup.callback(_delete, archive, upload.sizes)
            shards[snapshot.shard] = upload.run(LogPosition(info.index, info.term))
            snapshot.node.close()
        cleanup.pop_all()
    index = BaseIndex(from_us=from_us, shards=shards)
    archive.write(index_name(before.timeline, first_log), index)
    return Base(BaseFolder(before.timeline, first_log), index)


class _Upload:
    """Stores and verifies one snapshot. `name_of` names a piece by its number, and `guard` surrounds each write.

    Attributes:
        sizes: the stored size of each piece so far, by name.
    """

    def __init__(
        self,
        archive: Archive,
        snapshot: RemoteSnapshot,
        name_of: Callable[[int], str],
        guard: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self.sizes: dict[str, int] = {}
        self._archive = archive
        self._snapshot = snapshot
        self._name_of = name_of
        self._guard = guard
        self._checksums = [0] * len(snapshot.files)

    def run(self, position: LogPosition) -> ShardCopy:
        snapshot, parts, is_verified = self._snapshot, self._stored_parts(), True
        try:
            if is_streamable(snapshot.files):
                verify_stream(snapshot.files, parts, position)
                deque(parts, maxlen=0)
            else:
                deque(parts, maxlen=0)
                is_verified = self._verify_stored(position)
        except Damaged as corruption:
            raise snapshot.report(corruption) from None
        return ShardCopy(snapshot.files, list(self.sizes.values()), position, is_verified)

    def _stored_parts(self) -> Iterator[bytes]:
        """Yields the contents of the files, and stores them in pieces as it advances."""
        piece = bytearray()
        for number in range(len(self._snapshot.files)):
            for part in self._snapshot.read(number):
                self._checksums[number] = crc32(part, self._checksums[number])
                yield part
                piece += part
                if len(piece) >= PIECE_BYTES:
                    self._store(piece)
                    piece.clear()
        if piece:
            self._store(piece)

    def _store(self, piece: bytearray) -> None:
        name = self._name_of(len(self.sizes))
        with self._guard():
            self.sizes[name] = self._archive.write(name, None, deflate(piece))

    def _verify_stored(self, position: LogPosition) -> bool:
        """Returns False if neither the node nor this machine can verify the snapshot."""
        shard, checksums = self._snapshot.shard, self._snapshot.verify_on_node()
        if checksums is None:  # the user may not send BACKUP VERIFY
            try:
                verify_stream(self._snapshot.files, map(self._read_back, self.sizes), position)
            except (EngineUnavailable, OSError) as error:  # an unverified base copy is better than none
                log.warning("backup_base_unverified", shard=shard, reason=str(error))
                return False
        elif checksums != self._checksums:
            raise ClientError(f"the snapshot of shard {shard} has changed while it was read; check its leader's disk")
        return True

    def _read_back(self, name: str) -> bytes:
        try:
            return self._archive.read_piece(name)
        except BadObject as bad:
            raise DestinationError(str(bad)) from None


@contextmanager
def _watchdog(timeout_s: float, on_timeout: Callable[[], None]) -> Iterator[None]:
    timer = Timer(timeout_s, on_timeout)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def _delete(archive: Archive, names: Iterable[str]) -> None:
    """Deletes the pieces of a failed copy, which may have taken the room that the log objects need."""
    with suppress(DestinationError):  # the next upkeep pass does it
        for name in names:
            archive.destination.delete(name)


def _first_restorable_us(snapshots: dict[int, SnapshotInfo], before: Head, poll_head: Callable[[], Head]) -> int:
    """Waits until the log is archived beyond `snapshots`, and returns a time after the archive times of their entries.

    That also proves that the snapshots belong to the timeline, which ends at the first read of a log that differs.
    """
    deadline, shards = time.monotonic() + _LOG_WAIT_S, snapshots.keys()
    if any(info.history != before.header.history for info in snapshots.values()):
        raise Postponed("the cluster has another history id")
    while time.monotonic() < deadline and (head := poll_head()).timeline == before.timeline:
        cursors = head.header.cursors
        if not shards == before.header.cursors.keys() <= cursors.keys():
            raise Postponed("a shard has been added or removed")
        if head.number > before.number and all(
            cursors[shard].index >= info.index and cursors[shard].time_us > 1000 * info.now_ms
            for shard, info in snapshots.items()
        ):
            return max(cursors[shard].time_us for shard in shards) + 1
    raise Postponed("the archived log has not reached the snapshots")
