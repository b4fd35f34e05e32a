"""Streams an export of the cluster to a client that has sent SYNC, as `redis-cli --rdb` does.

A child process (`respkv.admin.transfer.child`) runs the export as the client's user, and the node relays its output:

    \\n \\n ...               keepalives, until the child writes or fails
    $EOF:<40 bytes>\\r\\n     or an error reply
    <the RDB file>
    <the same 40 bytes>     only if the child has succeeded; otherwise the connection is aborted
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

import msgspec
import structlog

from respkv.admin.transfer.child_request import ChildRequest
from respkv.constants.tunables import Tunables
from respkv.replies import errors
from respkv.replies.reply import Encoded
from respkv.server.clients.connection import Connection
from respkv.shard.pipeline.callers import OnReply
from respkv.system import launch
from respkv.system.clock import Clock
from respkv.system.threads import Worker

log = structlog.get_logger()

_CHUNK_BYTES: Final = 64 << 10
_UNSENT_BYTES_MAX: Final = 256 << 10
_KEEPALIVE_S: Final = 0.25  # the node does not read from the client, so only a write reveals a disconnect
_POLL_S: Final = 0.005
_EXIT_S: Final = 10.0
_CLOSED: Final = "the connection was closed"


class _Failed(Exception):
    """The export cannot be completed; the message says why."""


class _Child:
    """The child process and its temporary directory. The constructor raises OSError.

    Attributes:
        channel: the node's end of the child's standard input. The child exits when it is closed.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        with ExitStack() as undo:
            self._directory = tempfile.mkdtemp(prefix="respkv-sync-")
            undo.callback(os.rmdir, self._directory)
            self.channel, theirs = socket.socketpair()
            undo.enter_context(self.channel)
            environment = {name: value for name, value in os.environ.items() if not _may_be_secret(name)}
            with theirs:  # Popen uses vfork; uvloop's subprocesses use fork, which stalls a node with a large heap
                self._process = subprocess.Popen(
                    launch.command("respkv.admin.transfer.child", self._directory),
                    stdin=theirs.fileno(), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, env=environment,
                    start_new_session=True,
                )  # fmt: skip
            undo.pop_all()

    async def wait(self, clock: Clock) -> tuple[int, str]:
        """Waits for the exit after `channel` has closed. Returns the status and the last line of the standard error."""
        deadline = clock.now() + _EXIT_S
        while (status := self._process.poll()) is None:
            if clock.now() > deadline:
                self._process.kill()
            await asyncio.sleep(_POLL_S)
        assert self._process.stderr is not None
        with self._process.stderr as stderr:
            message = stderr.read().decode(errors="replace").strip().rpartition("\n")[2]
        if status < 0:  # it had no chance to remove its files
            self._worker.submit_slow(partial(shutil.rmtree, self._directory, ignore_errors=True), lambda _error: None)
        return status, message


def _may_be_secret(variable: str) -> bool:
    return variable.startswith("RESPKV_") or variable.endswith("_AUTH")


class _Relay:
    """One export to one client, whose SYNC is alone in the pipeline batch `batch`."""

    def __init__(self, connection: Connection, batch: object, clock: Clock, tunables: Tunables) -> None:
        self.sent_bytes = 0
        self._connection = connection
        self._batch = batch
        self._clock = clock
        self._stall_s = tunables.export_stall_s
        self._mark = secrets.token_hex(20).encode()

    async def run(self, request: ChildRequest, worker: Worker) -> None:
        """Sends the complete file. Raises _Failed and OSError, but not before the child has exited."""
        connection = self._connection
        await self._wait_while(lambda: connection.reply_queue[0] is not self._batch)  # earlier replies come first
        child = _Child(worker)
        reader, writer = await asyncio.open_unix_connection(sock=child.channel, limit=_CHUNK_BYTES)
        try:
            writer.write(json.dumps(msgspec.to_builtins(request)).encode() + b"\n")  # paths need not be UTF-8
            while data := await self._read(reader):
                connection.write(data if self.sent_bytes else b"$EOF:%b\r\n%b" % (self._mark, data))
                self.sent_bytes += len(data)
                await self._wait_while(lambda: connection.unsent_bytes > _UNSENT_BYTES_MAX)
        finally:
            writer.transport.abort()
            status, message = await child.wait(self._clock)
        if status:
            raise _Failed(f"its process was killed by signal {-status}" if status < 0 else message)
        if message:
            log.warning("export_warning", client=connection.session.id, warning=message)
        connection.write(self._mark)

    async def _read(self, reader: asyncio.StreamReader) -> bytes:
        """Returns the child's next output, or b"" once it has exited."""
        while not self._connection.closing:
            try:
                async with asyncio.timeout(_KEEPALIVE_S):
                    return await reader.read(_CHUNK_BYTES)
            except ConnectionError:  # it has not read the request
                return b""
            except TimeoutError:
                if not self.sent_bytes:
                    self._connection.write(b"\n")
        raise _Failed(_CLOSED)

    async def _wait_while(self, is_behind: Callable[[], bool]) -> None:
        deadline = self._clock.now() + self._stall_s
        while not self._connection.closing:
            if not is_behind():
                return
            if self._clock.now() > deadline:
                raise _Failed(f"the client has not read its replies for {self._stall_s:g} seconds")
            await asyncio.sleep(_POLL_S)
        raise _Failed(_CLOSED)


class Exports:
    """Runs at most one export at a time."""

    def __init__(self, worker: Worker, clock: Clock, tunables: Tunables) -> None:
        self._worker = worker
        self._clock = clock
        self._tunables = tunables
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    def start(self, connection: Connection, batch: object, request: ChildRequest, answer: OnReply) -> None:
        """Starts an export for the SYNC in the pipeline batch `batch`. `answer` ends that command."""
        self._task = asyncio.get_running_loop().create_task(self._run(connection, batch, request, answer))

    async def _run(self, connection: Connection, batch: object, request: ChildRequest, answer: OnReply) -> None:
        session, relay = connection.session, _Relay(connection, batch, self._clock, self._tunables)
        log.info("export_started", client=session.id, address=session.address)
        try:
            await relay.run(request, self._worker)
        except Exception as error:  # noqa: BLE001 - not even a bug may leave the client waiting
            log.warning("export_failed", client=session.id, address=session.address, reason=str(error))
            if relay.sent_bytes:  # the error reply would become part of the file
                connection.abort()
            answer(errors.generic(f"the export failed: {error}"))
        else:
            log.info("export_finished", client=session.id, bytes=relay.sent_bytes)
            connection.close_after_replies()
            answer(Encoded(b""))
