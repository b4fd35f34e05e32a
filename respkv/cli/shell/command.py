"""Selects where the shell's commands come from, and returns its exit status."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import closing
from io import BufferedIOBase
from typing import Final, cast

from respkv.admin.client import ClientError, error_code
from respkv.cli import servers
from respkv.cli.output import print_error
from respkv.cli.shell.batch import Batch, PipelinedBatch
from respkv.cli.shell.lines import InputError, check_supported
from respkv.cli.shell.options import Request
from respkv.cli.shell.replies import ARRAY
from respkv.cli.shell.session import Session
from respkv.cli.urls import split_database
from respkv.config import parsing

_SCAN_COUNT: Final = b"1000"


def run(request: Request) -> int:
    """Raises ClientError and ConfigError."""
    url = servers.select(request.url, servers.complete_urls(request.url, request.tls), request.tls)
    is_raw = not sys.stdout.isatty() if request.is_raw is None else request.is_raw
    with parsing("--url"):
        url, url_database = split_database(url)
    database = (url_database or 0) if request.database is None else request.database
    address, stdin = servers.address_of(url), cast("BufferedIOBase", sys.stdin.buffer)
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
