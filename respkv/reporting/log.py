"""Structured logging with structlog, rendered for the console or as JSON.

Every event goes through the standard library's root logger, so that library logs have the same format and `set_level`
can change the level at run time. Colors are used only on a terminal. The hot path does not log.

`RateLimiter` limits every event, so code that logs what a client has caused needs no limit of its own.

The events of `audit_log` record changes of users, options, functions and members. No log level hides them, and the rate
limit applies only to those with an `error`.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from io import TextIOWrapper
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any, Final, cast

import structlog

from respkv.reporting.suggestions import complete
from respkv.text.printable import printable

FILE_MODE: Final = 0o664  # before the umask; never world-writable
EVENTS_PER_S: Final = 1.0
BURST: Final = 100
"""The number of events of one kind that are logged before `EVENTS_PER_S` applies."""
KINDS_MAX: Final = 2000
_BURSTS: Final = {
    **dict.fromkeys(("cross_protocol_scripting", "slow_command"), 1),
    # Each names other data that an operator must restore, and one fault can cause thousands.
    **dict.fromkeys(("undelivered_element", "unconfirmed_element", "key_unavailable", "standby_key_kept"), 10_000),
}
_KIND_FIELDS: Final = ("shard", "user", "database")  # so that one user's flushes do not hide another's
_ADVICE_FIELDS: Final = frozenset(("error", "problem", "reason", "remedy", "warning"))  # only these have suggestions
_AUDIT: Final = "respkv.audit"

audit_log: Final = structlog.get_logger(_AUDIT)


@dataclass(slots=True)
class _Bucket:
    tokens: float
    filled_at: float
    suppressed: int = 0


class RateLimiter(logging.Filter):
    """Limits each kind of event with a token bucket, and counts the suppressed ones in the next one's `untold_before`.

    An event's *kind* is its name, its level and its `_KIND_FIELDS`. For a library's record, the logger's name is used.
    Threads share the buckets without a lock, since a race only miscounts an event.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._now = now
        self._buckets: dict[tuple[object, ...], _Bucket] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        event: dict[str, Any] = record.msg if isinstance(record.msg, dict) else {}
        if record.name == _AUDIT and "error" not in event:
            return True
        name, now = event.get("event", record.name), self._now()
        kind = (name, record.levelno, *(str(event.get(field)) for field in _KIND_FIELDS))
        if kind not in self._buckets and len(self._buckets) >= KINDS_MAX:  # clients can create users
            kind = kind[:2]
        burst = _BURSTS.get(name, BURST)
        bucket = self._buckets.setdefault(kind, _Bucket(burst, now))
        bucket.tokens, bucket.filled_at = min(burst, bucket.tokens + (now - bucket.filled_at) * EVENTS_PER_S), now
        bucket.suppressed += event.get("untold_before", 0)  # by a stricter limit of the caller
        if bucket.tokens < 1:
            bucket.suppressed += 1
            return False
        if bucket.suppressed or burst == 1:
            (event or vars(record))["untold_before"] = bucket.suppressed
        bucket.tokens, bucket.suppressed = bucket.tokens - 1, 0
        return True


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
            foreign_pre_chain=[
                *shared,
                structlog.stdlib.add_logger_name,
                structlog.stdlib.ExtraAdder(["untold_before"]),
            ],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *_renderers(format, colours)],
        )
    )
    handler.addFilter(RateLimiter())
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
    logging.getLogger(_AUDIT).setLevel(logging.INFO)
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
    for name in _ADVICE_FIELDS.intersection(event):
        if isinstance(event[name], str):
            event[name] = complete(event[name])
    return event


def _escape_controls(_logger: object, _level: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Keeps text from clients from forging log lines or controlling a terminal. Tracebacks keep their line breaks."""
    for name, value in event.items():
        if isinstance(value, str):
            event[name] = "\n".join(map(printable, value.split("\n"))) if name == "exception" else printable(value)
    return event


def set_level(level: str) -> None:
    """Changes the minimum level of every logger but `audit_log`, with immediate effect."""
    logging.getLogger().setLevel(level.upper())


def get_logger(**values: Any) -> structlog.stdlib.BoundLogger:
    """Returns a logger that adds `values` to every event: `get_logger(shard=2).info("leader_elected", term=7)`."""
    return cast("structlog.stdlib.BoundLogger", structlog.get_logger(**values))
