"""Selects where the shell's commands come from, and returns its exit status."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from respkv.admin.tls import FLAGS
from respkv.cli.output import print_error
from respkv.cli.shell.session import Session
from respkv.cli.status import address_of
from respkv.config import ConfigError
from respkv.quoting import UnbalancedQuotesError, split_words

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
            return 0 if session.run(list(map(os.fsencode, words))) else 1
        if not sys.stdin.isatty():
            return _run_input(session)
        from respkv.cli.shell.prompt import interact

        interact(session)
        return 0


def _run_input(session: Session) -> int:
    """Runs each line. It stops at one that cannot be sent, because a transaction would otherwise commit without it."""
    has_failed = False
    for number, line in enumerate(sys.stdin.buffer, 1):
        try:
            words = split_words(line.rstrip(b"\r\n"))
        except UnbalancedQuotesError:
            print_error(f"line {number} has unbalanced quotes; it and the later lines were not sent")
            return 1
        if words and words[0].lower() in (b"quit", b"exit"):
            break
        if words and not session.is_connected:
            print_error(f"the server has shut down; line {number} and the later ones were not sent")
            return 1
        if words:
            has_failed |= not session.run(words)
    if session.queued is not None:
        print_error("the input ends inside MULTI, so that transaction was not applied")
        return 1
    return int(has_failed)
