"""Selects where the shell's commands come from, and returns its exit status."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from io import BufferedIOBase
from typing import Final, cast

from respkv.admin.client import ClientError, error_code
from respkv.cli.output import print_error
from respkv.cli.shell.batch import Batch, PipelinedBatch
from respkv.cli.shell.lines import InputError, check_supported
from respkv.cli.shell.replies import ARRAY
from respkv.cli.shell.session import Session
from respkv.cli.status import address_of
from respkv.cli.urls import split_database
from respkv.config import ConfigError, parsing

_SCAN_COUNT: Final = b"1000"


@dataclass(frozen=True, kw_only=True)
class Request:
    """The command, and the flags `-x`, `--scan`, `--pattern` and `--pipe`. The constructor raises ConfigError."""

    words: Sequence[str]
    reads_argument: bool
    scans: bool
    pattern: str | None
    pipes: bool

    def __post_init__(self) -> None:
        if self.pattern is not None and not self.scans:
            raise ConfigError("--pattern", "needs --scan")
        if self.scans and self.pipes:
            raise ConfigError("--scan", "cannot be combined with --pipe")
        if self.words and (self.scans or self.pipes):
            raise ConfigError("--scan" if self.scans else "--pipe", "takes no command")
        if self.reads_argument and not self.words:
            raise ConfigError("-x", "needs a command, to which it adds standard input as the last argument")


def run(request: Request, url: str, database: int | None, *, is_raw: bool | None) -> int:
    """Raises ClientError and ConfigError.

    `database` defaults to that of the URL, and `is_raw` to whether the output is redirected.
    """
    is_raw = not sys.stdout.isatty() if is_raw is None else is_raw
    with parsing("--url"):
        url, url_database = split_database(url)
    if database is None:
        database = url_database or 0
    address, stdin = address_of(url), cast("BufferedIOBase", sys.stdin.buffer)
    words = list(map(os.fsencode, request.words))
    if request.reads_argument:
        words.append(stdin.read())
    with closing(Session(address, database, is_raw=is_raw, is_quiet=request.scans or request.pipes)) as session:
        session.connect()
        if words:
            return _run_arguments(session, words)
        if request.scans:
            _scan(session, request.pattern)
            return 0
        if request.pipes:
            return PipelinedBatch(session).run(stdin)
        if not sys.stdin.isatty():
            return Batch(session).run(stdin)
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


def _scan(session: Session, pattern: str | None) -> None:
    """Prints the keys as they arrive. Raises ClientError."""
    match = [] if pattern is None else [b"MATCH", os.fsencode(pattern)]
    cursor = b"0"
    while True:
        reply = session.run([b"SCAN", cursor, *match, b"COUNT", _SCAN_COUNT])
        if reply.kind != ARRAY or len(reply.items) != 2:
            text = reply.text.decode(errors="replace") or "unexpected reply to SCAN"
            raise ClientError(text, error_code(text))
        cursor = reply.items[0].text
        session.print_replies(reply.items[1].items)
        if cursor == b"0":
            return
