"""Takes a base copy while the log is being archived."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final, NamedTuple

from respkv.admin.backup.nodes import Members
from respkv.admin.backup.objects import Archive, BaseIndex, LogHeader, ShardCopy, deflate, index_name, piece_name
from respkv.admin.client import ClientError
from respkv.admin.transfer.snapshots import RemoteSnapshot
from respkv.shard.protocol.backup import SnapshotInfo

PIECE_BYTES: Final = 8 << 20
_LOGS_AWAITED_MAX: Final = 600  # the snapshots keep deleted data files on the nodes' disks


class Head(NamedTuple):
    """The newest log object: its timeline, its number and its header."""

    timeline: int
    number: int
    header: LogHeader


class Postponed(Exception):
    """No base copy can be taken now. The message says why."""


def take_base(archive: Archive, members: Members, before: Head, next_head: Callable[[Head], Head]) -> BaseIndex:
    """Stores a base copy in the timeline of `before`, the current head, and returns its index.

    `next_head` waits for a head that is newer than its argument. Raises `Postponed`, `DestinationError` and
    ClientError.
    """
    if not all(cursor.owns_slots for cursor in before.header.cursors.values()):
        raise Postponed("a shard is being added or removed")  # a cut would lack its staged keys
    with ExitStack() as connections:
        snapshots = members.open_snapshots(connections)
        from_us = _first_restorable_us({each.shard: info for each, info in snapshots}, before, next_head)
        first_log, shards = before.number + 1, {}
        for snapshot, _ in snapshots:
            sizes = [
                archive.write(piece_name(before.timeline, first_log, snapshot.shard, number), None, deflate(piece))
                for number, piece in enumerate(_pieces_of(snapshot))
            ]
            shards[snapshot.shard] = ShardCopy(snapshot.files, sizes)
            snapshot.node.close()
    index = BaseIndex(from_us=from_us, shards=shards)
    archive.write(index_name(before.timeline, first_log), index)
    return index


def _first_restorable_us(snapshots: dict[int, SnapshotInfo], before: Head, next_head: Callable[[Head], Head]) -> int:
    """Waits until the log is archived beyond `snapshots`, and returns a time after the archive times of their entries.

    That also proves that the snapshots belong to the timeline, which ends at the first read of a log that differs.
    """
    head = before
    if not snapshots.keys() >= before.header.cursors.keys():
        raise Postponed("a shard has been removed")
    while head.timeline == before.timeline and head.number < before.number + _LOGS_AWAITED_MAX:
        cursors = head.header.cursors
        if (
            all(
                info.history == head.header.history
                and shard in cursors
                and cursors[shard].index >= info.index
                and cursors[shard].time_us > 1000 * info.now_ms
                for shard, info in snapshots.items()
            )
            and head is not before
        ):
            return max(cursors[shard].time_us for shard in snapshots) + 1
        head = next_head(head)
    raise Postponed("the archived log has not reached the snapshots")


def _pieces_of(snapshot: RemoteSnapshot) -> Iterator[bytearray]:
    piece, read_bytes = bytearray(), 0
    for number in range(len(snapshot.files)):
        for part in snapshot.read(number):
            piece += part
            read_bytes += len(part)
            if len(piece) >= PIECE_BYTES:
                yield piece
                piece = bytearray()
    if read_bytes != snapshot.size_bytes:
        raise ClientError(f"the snapshot of shard {snapshot.shard} has {read_bytes} of {snapshot.size_bytes} bytes")
    if piece:
        yield piece
