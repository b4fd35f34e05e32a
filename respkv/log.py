"""Structured logging with structlog, rendered for the console or as JSON.

Every event goes through the standard library's root logger, so that library logs have the same format and `set_level`
can change the level at run time. Colors are used only on a terminal. The hot path does not log.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from io import TextIOWrapper
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any, Final, cast

import structlog

from respkv.printable import printable
from respkv.suggestions import complete

FILE_MODE: Final = 0o664  # before the umask; never world-writable


class _File(WatchedFileHandler):
    """A log file handler that falls back to standard error when the file cannot be written or reopened."""

    def _open(self) -> TextIOWrapper:
        Path(self.baseFilename).touch(FILE_MODE)
        return super()._open()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:
            self.handleError(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)
            return
        with suppress(OSError):
            sys.stderr.write(self.format(record) + self.terminator)


def setup(level: str = "info", format: str = "console", file: Path | None = None) -> None:
    """Sends events of at least `level` (debug, info, warning, error) to `file`, or to standard error.

    `format` is `console` or `json`. The file is reopened after it is renamed by log rotation. A critical event, which
    explains why a node exits, also goes to standard error. This function may be called again. Raises OSError if the
    file cannot be opened.
    """
    handler: logging.Handler = _File(file, encoding="utf-8") if file else logging.StreamHandler(sys.stderr)
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        _complete_suggestions,
    ]
    colours = file is None and sys.stderr.isatty()
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.add_logger_name],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *_renderers(format, colours)],
        )
    )
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
        old.close()
    root.addHandler(handler)
    if file:
        fatal = logging.StreamHandler(sys.stderr)
        fatal.setLevel(logging.CRITICAL)
        fatal.setFormatter(handler.formatter)
        root.addHandler(fatal)
    set_level(level)
    structlog.configure(
        processors=[structlog.stdlib.filter_by_level, *shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )


def _renderers(format: str, colours: bool) -> list[structlog.typing.Processor]:
    if format == "json":
        return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    console = structlog.dev.ConsoleRenderer(colors=colours, exception_formatter=structlog.dev.plain_traceback)
    return [structlog.processors.format_exc_info, _escape_controls, console]


def _complete_suggestions(
    _logger: object, _level: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    return {name: complete(value) if isinstance(value, str) else value for name, value in event.items()}


def _escape_controls(_logger: object, _level: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Keeps text from clients from forging log lines or controlling a terminal. Tracebacks keep their line breaks."""
    for name, value in event.items():
        if isinstance(value, str):
            event[name] = "\n".join(map(printable, value.split("\n"))) if name == "exception" else printable(value)
    return event


def set_level(level: str) -> None:
    """Changes the minimum level of every logger, with immediate effect."""
    logging.getLogger().setLevel(level.upper())


def get_logger(**values: Any) -> structlog.stdlib.BoundLogger:
    """Returns a logger that adds `values` to every event: `get_logger(shard=2).info("leader_elected", term=7)`."""
    return cast("structlog.stdlib.BoundLogger", structlog.get_logger(**values))
