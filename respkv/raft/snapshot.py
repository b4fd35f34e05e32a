"""Snapshot transfer to replicas that are too far behind: the state machine's files, sent in chunks.

The sender reads from open descriptors, so a compaction that deletes the files does no harm, and keeps at most `WINDOW`
chunks in flight. The receiver writes them to a separate directory and installs it once every byte has arrived; until
then the old state is untouched. A transfer that stalls, loses its link or is refused is dropped and started again. A
follower refuses a snapshot that does not fit on its disk next to the old state; it keeps that state and lags.

The leader sends `SnapshotBegin`, the `SnapshotChunk`s and `SnapshotEnd`, and the follower responds to each with a
`SnapshotAck` (see `respkv.raft.messages`). The link checksums each message, and the installer verifies the files' own
checksums.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import structlog

from respkv.fileio.disk import DIRECTORY_MODE, Disk, is_out_of_descriptors, is_out_of_space
from respkv.fileio.removal import remove_tree
from respkv.net.schema import BadMessage
from respkv.raft.messages import (
    SNAPSHOT_ACK,
    SNAPSHOT_BEGIN,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    Message,
    SnapshotAck,
    SnapshotBegin,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotMessage,
)
from respkv.system import platform

log = structlog.get_logger()

CHUNK_BYTES = 128 << 10
SYNC_BYTES = 1 << 20  # the limit on unsynced data; a single sync at the end would block the node for seconds
WINDOW = 8
STALLED_S = 10.0
INCOMING = ".incoming"  # the suffix of a receiver's directory


class Source(Protocol):
    """A snapshot provided by the storage engine. Each file has a `name` and a `length`.

    `index` and `term` identify the last log entry that it includes.
    """

    index: int
    term: int
    files: list[Any]

    def close(self) -> None: ...


class ChunkRead(Protocol):
    """The read of one chunk, which may be in progress in another thread."""

    is_done: bool

    def then(self, callback: Callable[[], object]) -> None: ...

    def result(self) -> bytes:
        """Returns the chunk once the read is done. Raises OSError."""


class SnapshotSender:
    """Sends one snapshot to one follower.

    `may_send`, the rate limit, is called before each chunk. If it returns false, the transfer pauses until `resume` is
    called. `read_chunk` takes the position of a file in the source, and an offset.

    Attributes:
        sent_bytes, total_bytes: how much of the files has been sent, and their size.
        finished: the transfer has ended, successfully or not.
        delivered: everything was sent and acknowledged.
    """

    def __init__(
        self,
        shard: int,
        transfer: int,
        term: int,
        source: Source,
        send: Callable[[Message], bool],
        now: float,
        may_send: Callable[[], bool] = lambda: True,
        *,
        read_chunk: Callable[[int, int], ChunkRead],
    ) -> None:
        self.source = source
        self.sent_bytes, self.total_bytes = 0, sum(file.length for file in source.files)
        self.finished = False
        self.delivered = False
        self._shard = shard
        self._transfer = transfer
        self._send = send
        self._may_send = may_send
        self._progress_at = now
        self._sent = 0
        self._acknowledged = -1
        self._chunks = self._read_chunks(read_chunk)
        self._next: tuple[int, int, ChunkRead] | None = None
        self._ended = False
        files = [(file.name, file.length) for file in source.files]
        self._send(SnapshotBegin(SNAPSHOT_BEGIN, shard, transfer, term, source.index, source.term, files))

    def _read_chunks(self, read_chunk: Callable[[int, int], ChunkRead]) -> Iterator[tuple[int, int, ChunkRead]]:
        for position, file in enumerate(self.source.files):
            for offset in range(0, file.length, CHUNK_BYTES):
                if not (read := read_chunk(position, offset)).is_done:
                    read.then(self._advance)
                yield position, offset, read

    def acknowledged(self, transfer: int, chunks: int, now: float) -> None:
        """Handles the follower's acknowledgement of the first `chunks` chunks of transfer number `transfer`."""
        if transfer != self._transfer or self.finished:
            return
        if chunks < 0 or chunks > self._sent + self._ended:  # the follower aborts, or acknowledges too much
            self.stop()
            return
        self._progress_at = now
        self._acknowledged = chunks
        self._advance()

    def resume(self, now: float) -> None:
        """Continues a transfer that `may_send` has paused."""
        if self.finished or self._acknowledged < 0:
            return
        if self._acknowledged == self._sent and not (self._ended or self._is_reading):  # only `may_send` delays it
            self._progress_at = now
        self._advance()

    def _advance(self) -> None:
        while self._sent - self._acknowledged < WINDOW and not (self._ended or self.finished):
            self._next = self._next or next(self._chunks, None)
            if self._is_reading or not self._may_send():
                break
            if self._next is None:
                self._ended = True
                self._send(SnapshotEnd(SNAPSHOT_END, self._shard, self._transfer, self._sent))
            else:
                chunk, self._next = self._next, None
                self._send_chunk(*chunk)
        if self._ended and self._acknowledged > self._sent:
            self.delivered = True
            self.stop()

    @property
    def _is_reading(self) -> bool:
        return self._next is not None and not self._next[2].is_done

    def _send_chunk(self, position: int, offset: int, read: ChunkRead) -> None:
        try:
            data = read.result()
        except OSError as error:  # the files are verified again before the next transfer
            log.warning("snapshot_unreadable", shard=self._shard, error=str(error))
            self.stop()
            return
        self._send(SnapshotChunk(SNAPSHOT_CHUNK, self._shard, self._transfer, self._sent, position, offset, data))
        self._sent += 1
        self.sent_bytes += len(data)

    def tick(self, now: float) -> None:
        if not self.finished and now - self._progress_at > STALLED_S:
            log.warning("snapshot_stalled", shard=self._shard)
            self.stop()

    def stop(self) -> None:
        if not self.finished:
            self.finished = True
            self.source.close()


@dataclass
class _Incoming:
    peer: str
    transfer: int
    index: int
    term: int
    fds: list[int]
    lengths: list[int]
    received: int = 0
    position: int = 0  # the index of the file that the next chunk must belong to
    offset: int = 0
    unsynced_bytes: int = 0

    def __post_init__(self) -> None:
        self.advance(0)

    def advance(self, count: int) -> None:
        self.offset += count
        while not self.complete and self.offset == self.lengths[self.position]:
            self.position, self.offset = self.position + 1, 0

    @property
    def complete(self) -> bool:
        return self.position == len(self.lengths)


class NoSpace(NamedTuple):
    """A snapshot of `size_bytes` that did not fit.

    Attributes:
        error: that of the disk, unless the reported free space was too small.
        written_bytes: how much had been written before that error; None if the files could not even be created.
    """

    size_bytes: int
    error: OSError | None = None
    written_bytes: int | None = None


class SnapshotReceiver:
    """Receives one snapshot at a time into `directory`.

    `install(index, term)` is called when the snapshot is complete and synced. If it returns true, the installation
    continues in the background and ends with `report_install` or `refuse_install`. Until then the installer owns the
    directory, and new transfers are refused. `available_bytes` returns how much may still be written. It is called
    repeatedly during a transfer, because other writers use the disk too.

    `on_no_space` is called with each snapshot that is refused for lack of space or inodes.
    """

    def __init__(
        self,
        shard: int,
        directory: Path,
        disk: Disk,
        send: Callable[[str, Message], bool],
        install: Callable[[int, int], bool | None],
        available_bytes: Callable[[], float] = lambda: math.inf,
        on_no_space: Callable[[NoSpace], None] = lambda _refusal: None,
    ) -> None:
        self._shard = shard
        self._directory = directory
        self._disk = disk
        self._send = send
        self._install = install
        self._available_bytes = available_bytes
        self._on_no_space = on_no_space
        self._incoming: _Incoming | None = None
        self._is_installing = False
        self._last_complete = ("", 0, 0)  # peer, transfer and number of chunks

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being received or installed."""
        return self._incoming is not None or self._is_installing

    def receive(self, peer: str, message: SnapshotMessage, applied: int) -> None:
        """Handles a message from leader `peer`. A snapshot that does not go beyond the `applied` index is refused.

        Raises OSError for a disk error other than lack of space or descriptors.
        """
        transfer = message.transfer
        if message.kind == SNAPSHOT_BEGIN:
            self._begin(peer, message, applied)
            return
        incoming = self._incoming
        if incoming is None or (incoming.peer, incoming.transfer) != (peer, transfer):
            self._answer(peer, transfer, -1)
        elif incoming.index <= applied:  # the replica has caught up from another leader and must not go back
            self._answer(peer, transfer, -1)
            self.drop()
        elif message.kind == SNAPSHOT_CHUNK:
            self._chunk(incoming, message)
        else:
            self._end(incoming, message.chunks)

    def drop_if_obsolete(self, applied: int) -> None:
        """Drops a transfer that has become obsolete because the replica has caught up from another leader."""
        if self._incoming is not None and self._incoming.index <= applied:
            self.drop()

    def _begin(self, peer: str, message: SnapshotBegin, applied: int) -> None:
        transfer, index, files = message.transfer, message.last_index, message.files
        for name, _ in files:
            if "/" in name or name.startswith("."):
                raise BadMessage(f"a snapshot may not contain {name!r}")
        self.drop()
        if index <= applied or self._is_installing:
            self._answer(peer, transfer, -1)
            return
        lengths = [size for _, size in files]
        log.info("snapshot_receiving", shard=self._shard, peer=peer, index=index, bytes=sum(lengths))
        incoming = self._incoming = _Incoming(peer, transfer, index, message.last_term, [], lengths)
        if not self._has_space(incoming, sum(lengths)):
            return
        try:
            self._directory.mkdir(DIRECTORY_MODE, parents=True)
            for name, _ in files:
                incoming.fds.append(self._disk.create(self._directory / name))
        except OSError as error:
            self._refuse_for(error, incoming)
            return
        self._answer(peer, transfer, 0)

    def _chunk(self, incoming: _Incoming, chunk: SnapshotChunk) -> None:
        position, offset, data = chunk.position, chunk.offset, chunk.data
        if (
            (chunk.number, position, offset) != (incoming.received, incoming.position, incoming.offset)
            or incoming.complete
            or offset + len(data) > incoming.lengths[position]
        ):
            self._answer(incoming.peer, incoming.transfer, -1)
            self.drop()
            return
        fd = incoming.fds[position]
        try:
            self._disk.write(fd, data, offset)
        except OSError as error:
            self._refuse_for(error, incoming, written_bytes=sum(incoming.lengths[:position]) + offset)
            return
        platform.start_writeback(fd, offset, len(data))  # so that no sync, including the journal's, waits for a burst
        incoming.received += 1
        incoming.unsynced_bytes += len(data)
        incoming.advance(len(data))
        if incoming.unsynced_bytes >= SYNC_BYTES or incoming.position > position:
            self._disk.sync(fd)
            incoming.unsynced_bytes = 0
            if not self._has_space(incoming):
                return
        self._answer(incoming.peer, incoming.transfer, incoming.received)

    def _end(self, incoming: _Incoming, chunks: int) -> None:
        if chunks != incoming.received or not incoming.complete:
            self._answer(incoming.peer, incoming.transfer, -1)
            self.drop()
            return
        for fd in incoming.fds:
            self._disk.sync(fd)
        self._disk.sync_dir(self._directory)
        self._close(incoming)
        self._last_complete = incoming.peer, incoming.transfer, chunks
        self._is_installing = True
        try:
            continues = self._install(incoming.index, incoming.term)
        except OSError:
            self._is_installing = False  # so that `drop` deletes the files
            raise
        if not continues:
            self.report_install(is_done=True)

    def reserve(self) -> None:
        """Gives the empty directory to an installer that needs no snapshot. It ends as any installation does."""
        self.drop()
        self._is_installing, self._last_complete = True, ("", 0, 0)

    def report_install(self, *, is_done: bool) -> None:
        """Tells the sender that its snapshot is installed if `is_done`, and otherwise sends it a keepalive."""
        peer, transfer, chunks = self._last_complete
        self._is_installing = not is_done
        self._answer(peer, transfer, chunks + is_done)

    def refuse_install(self, reason: str) -> None:
        """Deletes a complete snapshot that will not be installed, and tells the sender."""
        peer, transfer, _ = self._last_complete
        self._is_installing = False
        log.warning("snapshot_refused", shard=self._shard, peer=peer, reason=reason)
        self._answer(peer, transfer, -1)
        self.drop()

    def _has_space(self, incoming: _Incoming, needed_bytes: int = 0) -> bool:
        """Returns whether `needed_bytes` more fit on the disk. If not, it refuses the transfer."""
        available = self._available_bytes()
        if needed_bytes > available:
            self._refuse(incoming, f"{needed_bytes} more bytes are needed, but only {max(0, available)} are available")
            self._on_no_space(NoSpace(sum(incoming.lengths)))
        return needed_bytes <= available

    def _refuse_for(self, error: OSError, incoming: _Incoming, written_bytes: int | None = None) -> None:
        """Refuses the transfer if `error` is a lack of space or descriptors, and raises it otherwise.

        Sync errors never come here: it is unknown what a failed sync lost, so they always propagate.
        """
        if not is_out_of_space(error) and not is_out_of_descriptors(error):
            raise error
        self._refuse(incoming, str(error))
        if is_out_of_space(error):
            self._on_no_space(NoSpace(sum(incoming.lengths), error, written_bytes))

    def _refuse(self, incoming: _Incoming, reason: str) -> None:
        log.warning("snapshot_refused", shard=self._shard, peer=incoming.peer, reason=reason)
        self._answer(incoming.peer, incoming.transfer, -1)
        self.drop()

    def _answer(self, peer: str, transfer: int, chunks: int) -> None:
        if peer:
            self._send(peer, SnapshotAck(SNAPSHOT_ACK, self._shard, transfer, chunks))

    def drop(self, peer: str | None = None) -> None:
        """Aborts the transfer in progress and deletes its files. With `peer`, only a transfer from that node."""
        incoming = self._incoming
        if incoming is not None and peer in (None, incoming.peer):
            self._close(incoming)
        if not self.busy and self._directory.exists():
            remove_tree(self._directory)

    def _close(self, incoming: _Incoming) -> None:
        self._incoming = None
        for fd in incoming.fds:
            self._disk.close(fd)


def remove_leftovers(directory: Path) -> None:
    """Deletes the incomplete snapshots that an earlier process left in the node's `directory`.

    Call it once the directory is locked and before anything is allocated in it, because they may have filled the disk.
    """
    for left in directory.glob(f"*{INCOMING}"):
        remove_tree(left)
