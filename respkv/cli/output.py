"""Helpers for the command line: path arguments, error messages, prompts, tables and progress bars."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from respkv.cli.credentials import with_login_hint
from respkv.config import Config, ConfigError, parsing
from respkv.config.typed import resolve_path
from respkv.config.values import directory
from respkv.replies.errors import KnownError
from respkv.reporting import suggestions
from respkv.text.address import HostPort
from respkv.text.printable import printable

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderResult
    from rich.table import Table
    from rich.text import Text

WIDE: Final = 400  # columns, more than any table needs
_FOLDED_WIDTH_MIN: Final = 20
_NAME_CONFLICTS: Final = (
    KnownError.INDEX_EXISTS, KnownError.ALIAS_EXISTS, KnownError.NAME_TAKEN_BY_INDEX, KnownError.NAME_TAKEN_BY_ALIAS
)  # fmt: skip


def message(text: object) -> str:
    """Returns a message as it is shown: with its suggestions completed, and control characters escaped."""
    return suggestions.complete(printable(text))


def say(*lines: str) -> None:
    """Prints messages on standard output."""
    for line in lines:
        print(message(line), flush=True)


def suggest_node(config: Config) -> None:
    """Directs suggestions at the local node that has this configuration."""
    address = HostPort(config.self_node.host, config.self_node.port)
    if config.tls_port == config.port:
        suggestions.use_server(f"rediss://{address}", tls_files(config))
    else:
        suggestions.use_server(str(address), {})


def tls_files(config: Config) -> dict[str, Path]:
    """Returns the files with which a local client can connect to a node's TLS port, by the name of their flag."""
    files = {"cacert": config.tls_ca_cert_file}
    if config.tls_auth_clients == "yes":
        files |= {"cert": config.tls_cert_file, "key": config.tls_key_file}
    return {flag: file.absolute() for flag, file in files.items() if file is not None}


def ask() -> bool:
    """Asks whether to carry out the plan that was just printed. Raises ConfigError without a terminal."""
    if not sys.stdin.isatty():
        raise ConfigError("--yes", "required to carry out the plan when standard input is not a terminal")
    try:
        return input("Proceed? [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        print()
        return False


def print_error(problem: object) -> None:
    """Prints an error on standard error."""
    print(f"respkv: {message(problem)}", file=sys.stderr)


def warn(text: str) -> None:
    print_error(f"warning: {text}")


def failed(error: Exception) -> int:
    """Prints the error of an import, export or restore with its remedy, and returns the exit status, 1."""
    text, known = str(error), KnownError.of(error)
    if text.startswith("BUSYKEY") or known in (KnownError.LIBRARY_EXISTS, KnownError.FUNCTION_EXISTS):
        text += "; --replace overwrites existing keys and functions, and --keep-existing keeps them"
    elif known in _NAME_CONFLICTS:
        text += "; --replace overwrites existing search indexes and aliases, and --keep-existing keeps them"
    elif text.startswith("NOAUTH"):
        text = with_login_hint(text)
    print_error(text)
    return 1


def refuse(reason: object) -> int:
    """Prints a usage error on one line and returns its exit status, 2."""
    print_error(re.sub(r"\s*[\n\r\t]\s*", " ", str(reason)).strip().rstrip("."))  # a path keeps its spaces
    return 2


def resolve_path_argument(written: str, text: str) -> Path:
    """Unquotes the path `text` and expands `~`. `written` names the argument in a ConfigError, such as `DIR`."""
    with parsing(written):
        resolved, warning = resolve_path(text, Path())
        found = directory(resolved)
    if warning:
        print_error(f"{written}: {warning}")
    return found


def console(*, stderr: bool = False) -> Console:
    """Returns a console that fits tables to the terminal, and does not truncate them when output is redirected.

    It interprets neither markup nor emoji codes in strings; pass a `rich.text.Text` for a style.
    """
    from rich.console import Console

    plain = partial(Console, stderr=stderr, markup=False, emoji=False, highlight=False)
    found = plain()
    return found if found.is_terminal else plain(width=WIDE)


@dataclass(frozen=True)
class Fitted:
    """Renders `table` without cutting its headings or values.

    A table that is too wide for the console loses its borders. If that is not enough, it is split into several, which
    repeat its first `key_columns`. A column with `overflow="fold"` holds free text, and gets the remaining width.
    """

    table: Table
    key_columns: int = 1

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        table, unlimited = self.table, options.update_width(WIDE)
        if console.measure(table, options=unlimited).maximum <= options.max_width:
            yield table
            return
        widths = []
        for column in table.columns:
            width = max(console.measure(each, options=unlimited).maximum for each in (column.header, *column.cells))
            widths.append(min(width, _FOLDED_WIDTH_MIN) if column.overflow == "fold" else width)

        def fits(indexes: list[int], gap: int) -> bool:
            return sum(widths[index] + gap for index in indexes) - gap <= options.max_width

        keys = list(range(self.key_columns))
        parts = [[*keys, self.key_columns]]
        for index in range(self.key_columns + 1, len(widths)):
            if fits([*parts[-1], index], gap=1):
                parts[-1].append(index)
            else:
                parts.append([*keys, index])
        for part in parts:
            yield self._part(
                part, 2 if fits(part, gap=2) else 1, is_first=part is parts[0], folds=not fits(part, gap=1)
            )

    def _part(self, indexes: list[int], gap: int, *, is_first: bool, folds: bool) -> Table:
        from rich.table import Table

        title, columns = self.table.title if is_first else None, [self.table.columns[index] for index in indexes]
        part = Table(title=title, title_justify="left", box=None, padding=(0, gap, 0, 0), pad_edge=False)
        for column in columns:
            no_wrap = not folds and column.overflow != "fold"
            part.add_column(column.header, justify=column.justify, no_wrap=no_wrap, overflow="fold")
        for row in zip(*(column.cells for column in columns), strict=True):
            part.add_row(*row)
        return part


def cell(value: object, style: str = "") -> Text:
    """Returns a table cell that shows `value` literally, with control characters escaped."""
    from rich.text import Text

    return Text(printable(value), style)


@contextmanager
def progress(what: str) -> Iterator[Callable[[int, int], None]]:
    """Shows a progress bar if standard error is a terminal. Yields a callback that takes `(done, total)`."""
    if not sys.stderr.isatty():  # spares the imports
        yield lambda _done, _total: None
        return
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    columns = (TextColumn("{task.description}", markup=False), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console(stderr=True), transient=True) as shown:
        task = shown.add_task(printable(what), total=None)
        yield lambda done, total: shown.update(task, completed=done, total=total)
