"""Acts as a replica of the source: receives its RDB snapshot and then its replication stream.

Both are buffered in temporary files, because a master drops a replica that reads too slowly. After a broken link the
stream is resumed by a partial resynchronization, after a failover at the new master. That one may lack the last writes
of the old one. They are then *discarded*: the stream goes back to where the two histories fork.

An import cannot take over from its source, so it acknowledges no write. The source therefore never counts it for WAIT,
and never chooses it in a FAILOVER. `respkv.admin.transfer.live.presence` covers what depends on the link alone.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Any, Final, NamedTuple

import hiredis

from respkv.admin.client import READ_BYTES, Address, Client, ClientError, is_transient
from respkv.admin.master import Master, ReplicationState
from respkv.admin.transfer.files import stream_database
from respkv.admin.transfer.live.buffer import StreamBuffer
from respkv.admin.transfer.live.presence import Presence
from respkv.admin.transfer.live.protocol import (
    LINE_BYTES_MAX,
    MARK_BYTES,
    BadReplication,
    CommandStream,
    Resync,
    interpreting,
    parse_resync,
    parse_snapshot_header,
)
from respkv.admin.transfer.rewriting import for_client
from respkv.admin.transfer.source import START_AGAIN, CannotContinue
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.fileio.disk import naming

TIMEOUT_S: Final = 60.0
_ACK_EVERY_S: Final = 1.0
_VERSION: Final = "9.1.0"  # the Valkey version whose RDB files can be read
_PASSIVE_VERSION: Final = "7.2.0"  # in a slot move, Valkey waits for the acknowledgements of all later versions
_ACKED_OFFSET: Final = 1  # no command ends here; 0 would be the offset of a master that has replicated nothing yet
_TRANSACTION_BYTES_MAX: Final = 1 << 20  # a larger transaction is split, to stay within the limits of the target
_FRAMING: Final = (b"SELECT", b"MULTI", b"EXEC")
_BACKLOG_OVERRUN: Final = "the link broke and the source's backlog no longer has the missed writes (repl-backlog-size)"


class ReplicationRefused(ClientError):
    """The server does not accept replicas from this user, or has no REPLCONF or PSYNC command."""


def _restarted() -> CannotContinue:
    remedy = f"{START_AGAIN}, or use the target if the source has lost data: it has the writes that were received"
    return CannotContinue("the source was restarted or has failed over, and cannot resume replication", "", remedy)


class Write(NamedTuple):
    """A replicated write, rewritten as a client would send it. `end` is the replication offset after it."""

    database: int
    command: list[bytes]
    end: int


class _Link(Client):
    """The replication connection to the source, read as raw bytes and lines."""

    def __init__(self, address: Address) -> None:
        super().__init__(address, TIMEOUT_S)
        self._data = b""

    def line(self) -> bytes:
        """Returns the next non-empty line. A master sends empty lines as keepalives while it creates a snapshot."""
        while True:
            line, end, rest = self._data.partition(b"\n")
            if end:
                self._data = rest
                if line.strip():
                    return line.strip()
            elif len(line) > LINE_BYTES_MAX:
                raise BadReplication("a line that does not end", line)
            else:
                self._data += self._receive()

    def read(self, limit: int) -> bytes:
        """Returns the next bytes, at most `limit` of them."""
        data = self._data or self._receive()
        self._data = data[limit:]
        return data[:limit]

    def poll(self, seconds: float) -> bytes:
        """Returns the next bytes, or b"" if none arrive within `seconds`."""
        self._socket.settimeout(seconds)
        try:
            return self.read(READ_BYTES)
        except ClientError as error:
            if isinstance(error.__cause__, TimeoutError):
                return b""
            raise

    def _receive(self) -> bytes:
        try:
            data = self._socket.recv(READ_BYTES)
        except OSError as error:
            raise ClientError(f"no answer: {error.strerror or error}") from error
        if not data:
            raise ClientError("the server closed the connection")
        return data

    def begin(self, replication: bytes, offset: int) -> Resync:
        """Sends PSYNC for the stream with the ID `replication`, from `offset` on, and returns the parsed reply.

        Raises ClientError.
        """
        self.call("REPLCONF", "capa", "eof", "capa", "psync2")
        is_valkey = False
        with suppress(ClientError):  # only Valkey knows this option
            is_valkey = bool(self.call("REPLCONF", "version", _VERSION))
        self.send_command("PSYNC", replication, b"%d" % offset)
        answer = self.line()
        if answer[:1] == b"-":
            text = answer[1:].decode(errors="replace")
            raise ClientError(text, text.partition(" ")[0])
        if is_valkey:
            # The snapshot's format is chosen by now. GETACK suppresses the reply, for which a master drops a replica.
            self.send_command("REPLCONF", "version", _PASSIVE_VERSION, "GETACK", "*")
        return parse_resync(answer)

    def send_command(self, *command: Any) -> None:
        """Sends a command without reading a reply."""
        self.send(hiredis.pack_command(command))


class Replication:
    """Replicates the server of `master`. `snapshot` is its RDB file, and `transactions` yields later writes.

    Without `follows`, it disconnects as soon as it has the snapshot.

    Raises:
        ReplicationRefused: the server does not accept replicas.
        ClientError: the server is unreachable or not ready.
        OSError: the temporary directory is full.
    """

    def __init__(self, master: Master, tunables: Tunables = DEFAULT_TUNABLES, *, follows: bool = True) -> None:
        self.master = master
        self.address = address = master.address  # of the server that has sent the stream's last bytes
        self._retry_s = tunables.import_retry_s
        self.failure: ClientError | None = None  # why the stream has ended permanently
        self.objection = ""  # why the link stays closed for now
        self.link_error = ""  # why the last attempt to resume the stream has failed
        self._presence = Presence(address, master.timeout_s)
        self._link = _Link(address)
        try:
            self.id, offset = self._link.begin(b"?", -1)
        except ClientError as error:
            self._link.close()
            raise ReplicationRefused(str(error), error.code) if error.code in ("ERR", "NOPERM") else error from None
        if offset is None:
            raise BadReplication("no snapshot", b"+CONTINUE")
        if follows and (objection := self._presence.objection(offset, is_connected=True)):
            raise ClientError(objection, "ERR")
        self._presence.close()  # the source may drop a connection that is idle during the snapshot
        self.consumed_offset = offset  # the offset up to which `transactions` has read the stream
        self.snapshot: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - outlives this call
        try:
            with naming(tempfile.gettempdir()):
                self._receive_snapshot()
        except ClientError as error:
            raise CannotContinue(f"{address} has not sent all of its data: {error}") from None
        self._database = stream_database(self.snapshot)
        self._reader = CommandStream()
        self._in_multi = False
        self._queued: list[Write] = []  # the writes of a transaction whose EXEC has not arrived
        self._stream = StreamBuffer(offset)
        self._has_ended = False
        if follows:
            threading.Thread(target=self._follow, daemon=True).start()
        else:
            self.close()

    def _receive_snapshot(self) -> None:
        header = parse_snapshot_header(self._link.line())
        if isinstance(header, int):
            left = header
            while left:
                data = self._link.read(left)
                left -= len(data)
                self.snapshot.write(data)
            self.snapshot.flush()
            return
        mark, tail = header, b""
        while tail != mark:  # the master sends nothing after the mark until the first ACK
            data = self._link.read(READ_BYTES)
            self.snapshot.write(data)
            tail = (tail + data)[-MARK_BYTES:]
        self.snapshot.truncate(self.snapshot.tell() - MARK_BYTES)
        self.snapshot.flush()

    def _follow(self) -> None:
        """Runs in a thread until the stream has ended."""
        try:
            with self.master.watching(self._leave_unless_at):
                self._receive_stream()
        except OSError as error:
            self._fail(ClientError(f"{tempfile.gettempdir()}: {error.strerror}"))
        finally:
            self._presence.close()

    def _leave_unless_at(self, address: Address) -> None:
        if (link := self._link).address != address:
            link.abort()

    def _receive_stream(self) -> None:
        """Appends the stream to its temporary file.

        A master sends nothing after the snapshot until it gets an ACK, and drops a replica that stops sending them.
        """
        acked_at, received_at = 0.0, time.monotonic()
        while not self._has_ended:
            try:
                if time.monotonic() - acked_at >= _ACK_EVERY_S:
                    acked_at = time.monotonic()
                    self._link.send_command("REPLCONF", "ACK", _ACKED_OFFSET)
                    if not self._may_replicate(is_connected=True):
                        self._reconnect()
                        received_at = time.monotonic()
                        continue
                data = self._link.poll(_ACK_EVERY_S)
                if not data and time.monotonic() - received_at >= TIMEOUT_S:
                    raise ClientError("no answer")
            except ClientError:
                if not self._has_ended:
                    self._reconnect()
                    received_at = time.monotonic()
                continue
            if not data:
                continue
            received_at = time.monotonic()
            self._stream.append(data)

    def _may_replicate(self, *, is_connected: bool) -> bool:
        """Updates `objection`, and returns whether the link may be open. An unavailable source changes nothing."""
        try:
            self.objection = self._presence.objection(self._stream.end, is_connected=is_connected)
        except ClientError as error:
            if is_connected and not is_transient(error):
                self._fail(error)
        return not self.objection and not self._has_ended

    def _fail(self, error: ClientError) -> None:
        self.failure = error
        self.close()

    def _reconnect(self) -> None:
        """Resumes the stream as soon as the source is reachable, and there is no `objection`.

        The first attempt is immediate, because a busy source soon overwrites its backlog.
        """
        wait_s = 0.0
        while not self._has_ended:
            self._link.close()
            time.sleep(wait_s)
            wait_s = self._retry_s
            try:
                if self.master.address == self.address:  # otherwise a search has just found the new master
                    self.master.find()
                if self.master.address != self.address:
                    self._move()
                if self.objection and not self._may_replicate(is_connected=False):
                    continue
                self._link = _Link(self.address)
                resync = self._link.begin(self.id, self._stream.end + 1)
            except BadReplication as error:
                self._fail(ClientError(str(error)))
                return
            except CannotContinue as error:
                self._fail(error)
                return
            except ClientError as error:
                self.link_error = f"cannot resume replication from {self.master.address}: {error}"
                continue
            self.link_error = ""
            if resync.offset is None:
                self.id = resync.id or self.id  # the id changes when the source restarts
            else:
                self._fail(CannotContinue(_BACKLOG_OVERRUN) if resync.id == self.id else _restarted())
            return

    def _move(self) -> None:
        """Turns to a new master, and cuts the stream where the history of that one begins."""
        address, state = self.master.address, self.source_state()
        if state.id != self.id and not self._stream.cut(state.fork_offset - 1):
            raise CannotContinue(f"the new master {address} lacks writes that the import can no longer undo")
        self._presence.close()
        self._presence = Presence(address, self.master.timeout_s)
        self.address, self.id, self.objection = address, state.id, ""

    def source_state(self) -> ReplicationState:
        """Returns the state of the source's master. Raises ClientError, also if `id` is not part of its history."""
        own_id, state = self.id, self.master.state()
        if {own_id, self.id}.isdisjoint((state.id, state.previous_id)):
            raise _restarted()
        return state

    def is_reading(self, replication_id: bytes) -> bool:
        """Whether `consumed_offset` and the offsets of later writes belong to this history."""
        return replication_id == self.id and not self._stream.discarded

    def rewind(self) -> list[list[bytes]]:
        """Goes back to the fork after a failover, and returns the discarded writes that may have been yielded.

        Call it whenever `transactions` is exhausted.
        """
        discarded, offset = self._stream.take_discarded()
        if not discarded:
            return []
        self._reader, self._queued, self._in_multi, self.consumed_offset = CommandStream(), [], False, offset
        reader = CommandStream()
        reader.feed(discarded)
        commands = (command for command, _ in iter(reader.take, None) if command[0].upper() not in _FRAMING)
        return list(filter(None, map(for_client, commands)))

    def transactions(self) -> Iterator[list[Write]]:
        """Yields the writes that were received and not yet yielded: those of one MULTI block or one command at a time.

        Raises ClientError if the stream has ended permanently and no writes remain.
        """
        failure, start = self.failure, self.consumed_offset
        while True:
            while parsed := self._reader.take():
                command, size = parsed
                self.consumed_offset += size
                with interpreting(command):
                    self._queue(command)
                queued = self._queued
                if queued and (not self._in_multi or self.consumed_offset - queued[0].end > _TRANSACTION_BYTES_MAX):
                    self._queued = []
                    yield queued
            if not (data := self._stream.take()):
                break
            self._reader.feed(data)
        if failure and self.consumed_offset == start:
            raise failure

    def _queue(self, command: list[bytes]) -> None:
        name = command[0].upper()
        if name == b"SELECT":
            self._database = int(command[1])
        elif name in (b"MULTI", b"EXEC"):
            self._in_multi = name == b"MULTI"
        elif write := for_client(command):
            self._queued.append(Write(self._database, write, self.consumed_offset))

    def close(self) -> None:
        self._has_ended = True
        self._link.close()
