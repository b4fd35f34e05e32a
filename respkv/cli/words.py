"""How the command line reads paths and complains, and writes counts and tables."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from respkv.config import ConfigError
from respkv.config.typed import path_meant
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
    """Says on one line why something cannot be done; returns the exit status for that."""
    complain(" ".join(str(reason).split()).rstrip("."))
    return 2


def path_given(written: str, text: str) -> Path:
    """The file or directory that `text` stands for; `written` is what it was given as. Raises ConfigError."""
    try:
        meant, remark = path_meant(text, Path())
        found = directory(meant)
    except ValueError as error:
        raise ConfigError(written, str(error)) from None
    if remark:
        complain(f"{written}: {remark}")
    return found


def counted(count: int, noun: str) -> str:
    """`1 shard`, `3 shards`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def console(*, stderr: bool = False) -> Console:
    """What prints tables: as wide as the terminal, and whole where there is none.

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
    """A bar on the terminal, if there is one. Call what this gives with how much is done, and the whole."""
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    errors = console(stderr=True)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=errors, transient=True, disable=not errors.is_terminal) as shown:
        task = shown.add_task(printable(what), total=None)
        yield lambda done, total: shown.update(task, completed=done, total=total)
