"""Takes a base copy while the log is being archived."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from threading import Timer
from typing import Final, NamedTuple

from respkv.admin.backup.catalog import Base
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.listing import BaseFolder
from respkv.admin.backup.nodes import Members
from respkv.admin.backup.objects import Archive, BaseIndex, LogHeader, ShardCopy, deflate, index_name, piece_name
from respkv.admin.client import ClientError
from respkv.admin.transfer.snapshots import RemoteSnapshot
from respkv.shard.protocol.backup import SnapshotInfo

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
    thread releases the snapshots and calls `on_stall`. Raises `Postponed`, `DestinationError` and ClientError.
    """
    before = poll_head()
    if not all(cursor.owns_slots for cursor in before.header.cursors.values()):
        raise Postponed("a shard is being added or removed")  # a cut would lack its staged keys
    first_log, shards = before.number + 1, {}
    with ExitStack() as cleanup, ExitStack() as connections:
        snapshots = members.open_snapshots(connections)
        from_us = _first_restorable_us({each.shard: info for each, info in snapshots}, before, poll_head)
        names: list[str] = []
        cleanup.callback(_delete, archive, names)

        def give_up() -> None:
            for snapshot, _ in snapshots:
                snapshot.node.close()
            on_stall()

        for snapshot, _ in snapshots:
            sizes = []
            for number, piece in enumerate(_pieces_of(snapshot)):
                name = piece_name(before.timeline, first_log, snapshot.shard, number)
                with _watchdog(piece_timeout_s, give_up):
                    sizes.append(archive.write(name, None, deflate(piece)))
                names.append(name)
            shards[snapshot.shard] = ShardCopy(snapshot.files, sizes)
            snapshot.node.close()
        cleanup.pop_all()
    index = BaseIndex(from_us=from_us, shards=shards)
    archive.write(index_name(before.timeline, first_log), index)
    return Base(BaseFolder(before.timeline, first_log), index)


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


def _delete(archive: Archive, names: list[str]) -> None:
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


def _pieces_of(snapshot: RemoteSnapshot) -> Iterator[bytearray]:
    piece, read_bytes = bytearray(), 0
    for number in range(len(snapshot.files)):
        for part in snapshot.read(number):
            piece += part
            read_bytes += len(part)
            if len(piece) >= PIECE_BYTES:
                yield piece
                piece.clear()  # the caller still refers to it, so a new one would double the memory
    if read_bytes != snapshot.size_bytes:
        raise ClientError(f"the snapshot of shard {snapshot.shard} has {read_bytes} of {snapshot.size_bytes} bytes")
    if piece:
        yield piece
