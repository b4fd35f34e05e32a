"""Selects where the shell's commands come from, and returns its exit status."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing
from io import BufferedIOBase
from itertools import chain, repeat
from typing import Final, cast

from respkv.admin.client import ClientError
from respkv.admin.tls import FLAGS
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import print_error
from respkv.cli.shell import prerequisites
from respkv.cli.shell.lines import InputError, check_supported, read_commands
from respkv.cli.shell.replies import ARRAY, Reply
from respkv.cli.shell.session import Session
from respkv.cli.status import address_of
from respkv.config import ConfigError

_WITH_VALUE: Final = ("--url", "--database", "-n", *(f"--{name}" for name in FLAGS))


def separate_options(words: Sequence[str]) -> list[str]:
    """Inserts `--` before the command, so that arguments such as `-1` and `--help` are sent as they are.

    Raises ConfigError for a connection option after the command, which would otherwise go to another server.
    """
    at = 0
    while at < len(words) and words[at].startswith("-"):
        if words[at] == "--":
            return list(words)
        if words[at] == "-h" and words[at + 1 :]:  # the help would exit with 0
            raise ConfigError("-h", "this command takes the server's address as --url HOST:PORT")
        at += 2 if words[at] in _WITH_VALUE else 1
    for word in words[at:]:
        if (flag := word.partition("=")[0]) in _WITH_VALUE:
            raise ConfigError(flag, "options must come before the command; to send it as an argument, start with --")
    return [*words[:at], "--", *words[at:]] if words[at:] else list(words)


def run(words: Sequence[str], url: str, database: int, *, is_raw: bool | None) -> int:
    """Raises ClientError and ConfigError. `is_raw` defaults to whether the output is redirected."""
    is_raw = not sys.stdout.isatty() if is_raw is None else is_raw
    with closing(Session(address_of(url), database, is_raw=is_raw)) as session:
        session.connect()
        if words:
            return _run_arguments(session, list(map(os.fsencode, words)))
        if not sys.stdin.isatty():
            return _run_input(session, cast("BufferedIOBase", sys.stdin.buffer))
        from respkv.cli.shell.prompt import interact

        interact(session)
        return 0


def _run_arguments(session: Session, words: Sequence[bytes]) -> int:
    try:
        check_supported(words)
    except InputError as error:
        print_error(error)
        return 1
    return int(session.run(words).error is not None)


def _run_input(session: Session, stream: BufferedIOBase) -> int:
    """Stops at a line that cannot be sent, because a transaction would otherwise commit without it."""
    consequence = "nothing was sent"
    try:
        if stream.seekable():  # a file can be checked as a whole, unlike a pipe
            start = stream.tell()
            for _ in read_commands(stream):
                pass
            stream.seek(start)
        consequence = "this line and the later ones were not sent"
        return _run_commands(session, read_commands(stream))
    except InputError as error:
        print_error(f"{error}; {consequence}")
        return 1


def _run_commands(session: Session, commands: Iterable[tuple[int, Sequence[bytes]]]) -> int:
    """Runs commands with their line numbers. It goes on after an error reply, unless a prerequisite has failed."""
    status = 0
    transaction: list[int] = []  # the lines of MULTI and of the queued commands
    for number, words in commands:
        if not session.is_connected:
            print_error(f"the server has shut down; line {number} and the later ones were not sent")
            return 1
        queued = session.queued
        try:
            reply = session.run(words)
        except ClientError as error:
            print_error(f"line {number}: {with_login_hint(str(error))}; the later lines were not sent")
            return 1
        except KeyboardInterrupt:
            print_error(f"line {number} was interrupted and may have been applied; the later lines were not sent")
            raise
        is_exec_result = queued is not None and reply.kind == ARRAY
        results: Iterable[tuple[int, Reply]] = (
            zip(chain(transaction[1:], repeat(number)), reply.items, strict=False)
            if is_exec_result
            else [(number, reply)]
        )
        for line, result in results:
            if (text := result.error) is not None:
                print_error(f"line {line}: {text.decode(errors='backslashreplace')}")
                status = 1
        if prerequisites.has_failed(words, reply, queued):
            print_error(f"line {number} has failed, and the later lines depend on it, so they were not sent")
            return 1
        if session.queued is None:
            transaction.clear()
        elif reply.error is None:
            transaction.append(number)
    if transaction:
        print_error(f"the input ends inside the MULTI of line {transaction[0]}, so that transaction was not applied")
        return 1
    return status
