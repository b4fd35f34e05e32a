"""Runs the commands of the shell's input: one at a time, or pipelined for `--pipe`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from io import BufferedIOBase
from itertools import chain, repeat, takewhile
from typing import Final

from respkv.admin.client import ClientError
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import print_error
from respkv.cli.shell import prerequisites
from respkv.cli.shell.lines import Command, InputError, is_quit, read_commands
from respkv.cli.shell.replies import ARRAY, NULL, Reply
from respkv.cli.shell.session import NOT_PIPELINED, STREAMING, Session, packed

PIPELINE_BYTES_MAX: Final = 1 << 16
"""A pipeline fits in the socket buffers, so sending it cannot block on a server that waits for us to read replies.

A larger command is sent alone, and has no reply before it has arrived.
"""
_NAMES_MAX: Final = 1000


class _Stopped(Exception):
    """The rest of the input must not be sent. The text says why."""


class Batch:
    """Runs each command after the reply to the previous one. It goes on after an error, unless a prerequisite fails."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._errors = 0
        self._replies = 0
        self._transaction: list[int] = []  # the lines of MULTI and of the queued commands

    def run(self, stream: BufferedIOBase) -> int:
        """Returns the exit status.

        It stops at a line that cannot be sent, because a transaction would otherwise commit without that line.
        """
        consequence = "nothing was sent"
        try:
            if stream.seekable():  # a file can be checked as a whole, unlike a pipe
                start = stream.tell()
                deque(self._read(stream), maxlen=0)
                stream.seek(start)
            consequence = "this line and the later ones were not sent"
            self._send_all(self._read(stream))
        except InputError as error:
            self._errors += 1
            print_error(f"{error}; {consequence}")
            return 1
        except _Stopped as reason:
            print_error(reason)
            return 1
        return int(self._errors > 0)

    def _read(self, stream: BufferedIOBase) -> Iterator[Command]:
        return takewhile(lambda command: not is_quit(command[1]), read_commands(stream))

    def _send_all(self, commands: Iterable[Command]) -> None:
        for number, words, data in commands:
            if not self._session.is_connected:
                raise _Stopped(f"the server has shut down; line {number} and the later ones were not sent")
            self._send(number, words, data)
        if self._transaction:
            raise _Stopped(
                f"the input ends inside the MULTI of line {self._transaction[0]}, so that transaction was not applied"
            )

    def _send(self, number: int, words: list[bytes], data: bytes) -> None:
        queued = self._session.queued
        try:
            reply = self._session.run(words)
        except ClientError as error:
            raise _Stopped(f"line {number}: {with_login_hint(str(error))}; the later lines were not sent") from None
        except KeyboardInterrupt:
            print_error(f"line {number} was interrupted and may have been applied; the later lines were not sent")
            raise
        self._record(number, reply, is_exec_result=queued is not None and reply.kind == ARRAY)
        if queued is not None and reply.kind == NULL:
            self._report(number, "the transaction was not applied, because a watched key has changed")
        if prerequisites.has_failed(words, reply, queued):
            raise _Stopped(f"line {number} has failed, and the later lines may depend on it, so they were not sent")

    def _record(self, number: int, reply: Reply, *, is_exec_result: bool = False) -> None:
        """Counts a reply, and prints its errors with the lines of their commands."""
        self._replies += 1
        results: Iterable[tuple[int, Reply]] = [(number, reply)]
        if is_exec_result:
            results = zip(chain(self._transaction[1:], repeat(number)), reply.items, strict=False)
        for line, result in results:
            if (text := result.error) is not None:
                self._report(line, text.decode(errors="backslashreplace"))
        if self._session.queued is None:
            self._transaction.clear()
        elif reply.error is None:
            self._transaction.append(number)

    def _report(self, line: int, error: str) -> None:
        print_error(f"line {line}: {error}")
        self._errors += 1


class PipelinedBatch(Batch):
    """Sends many commands at a time, accepts RESP too, and ends with redis-cli's summary.

    A prerequisite is sent alone. So is the first command of each name, so that the input stops at an unknown one.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._pipelined_names: set[bytes] = set()
        self._pending: list[tuple[int, list[bytes]]] = []  # with their line numbers
        self._data = bytearray()  # the encoding of `_pending`

    def run(self, stream: BufferedIOBase) -> int:
        try:
            return super().run(stream)
        finally:
            print(f"errors: {self._errors}, replies: {self._replies}")

    def _read(self, stream: BufferedIOBase) -> Iterator[Command]:
        # Flushing before each read keeps a slow producer from delaying the commands that it has written.
        commands = read_commands(stream, accepts_resp=True, before_read=self._flush)
        try:
            for command in commands:
                number, words, _ = command
                if is_quit(words):
                    if next(commands, None) is not None:  # the summary would claim that they were sent
                        raise InputError(f"line {number}: more commands follow this one, which ends the input")
                    break
                if words[0].lower() in STREAMING:
                    raise InputError(f"line {number}: --pipe prints no messages, so it does not subscribe or monitor")
                yield command
        except InputError:
            self._flush()
            raise
        self._flush()

    def _send_all(self, commands: Iterable[Command]) -> None:
        super()._send_all(commands)
        print("All data transferred. Waiting for the last reply...\nLast reply received from server.")

    def _send(self, number: int, words: list[bytes], data: bytes) -> None:
        name = words[0].lower()
        if name in self._pipelined_names and (len(data) or sum(map(len, words))) < PIPELINE_BYTES_MAX:
            data = data or packed(words)
            if len(self._data) + len(data) > PIPELINE_BYTES_MAX:
                self._flush()
            self._pending.append((number, words))
            self._data += data
            return
        self._flush()
        super()._send(number, words, data)
        is_ordinary = name not in NOT_PIPELINED and not prerequisites.is_prerequisite(words)
        if is_ordinary and len(self._pipelined_names) < _NAMES_MAX:
            self._pipelined_names.add(name)

    def _flush(self) -> None:
        """Sends the pending commands, and waits for their replies."""
        if not self._pending:
            return
        pending, data = self._pending, bytes(self._data)
        self._pending, self._data = [], bytearray()
        number, last = pending[0][0], pending[-1][0]
        try:
            self._session.send_pipeline(data)
            for number, words in pending:
                self._record(number, self._session.read_pipelined(words))
        except ClientError as error:
            raise _Stopped(f"{error}; {_unanswered(number, last)}") from None
        except KeyboardInterrupt:
            print_error(f"interrupted; {_unanswered(number, last)}")
            raise


def _unanswered(first: int, last: int) -> str:
    return f"the commands of lines {first} to {last} may have been applied, and the later ones were not sent"
