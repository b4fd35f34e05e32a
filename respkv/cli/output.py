"""Helpers for the command line: path arguments, error messages, plurals, tables and progress bars."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from respkv.config import ConfigError
from respkv.config.typed import resolve_path
from respkv.config.values import directory
from respkv.printable import printable

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

WIDE: Final = 400  # columns, more than any table needs


def complain(problem: object) -> None:
    """Prints an error on standard error, with control characters escaped."""
    print(f"respkv: {printable(problem)}", file=sys.stderr)


def refuse(reason: object) -> int:
    """Prints a usage error on one line and returns its exit status, 2."""
    complain(" ".join(str(reason).split()).rstrip("."))
    return 2


def path_given(written: str, text: str) -> Path:
    """Resolves the path `text` that was given for the argument named `written`. Raises ConfigError."""
    try:
        resolved, remark = resolve_path(text, Path())
        found = directory(resolved)
    except ValueError as error:
        raise ConfigError(written, str(error)) from None
    if remark:
        complain(f"{written}: {remark}")
    return found


def counted(count: int, noun: str) -> str:
    """Returns a count with its noun in the right number: `1 shard`, `3 shards`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def console(*, stderr: bool = False) -> Console:
    """Returns a console that fits tables to the terminal, and does not truncate them when output is redirected.

    It interprets neither markup nor emoji codes in strings; pass a `rich.text.Text` for a style.
    """
    from rich.console import Console

    plain = partial(Console, stderr=stderr, markup=False, emoji=False, highlight=False)
    found = plain()
    return found if found.is_terminal else plain(width=WIDE)


def cell(value: object, style: str = "") -> Text:
    """Returns a table cell that shows `value` literally, with control characters escaped."""
    from rich.text import Text

    return Text(printable(value), style)


@contextmanager
def progress(what: str) -> Iterator[Callable[[int, int], None]]:
    """Shows a progress bar if standard error is a terminal. Yields a callback that takes `(done, total)`."""
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    errors = console(stderr=True)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=errors, transient=True, disable=not errors.is_terminal) as shown:
        task = shown.add_task(printable(what), total=None)
        yield lambda done, total: shown.update(task, completed=done, total=total)
