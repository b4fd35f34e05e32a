"""`respkv backup run` and `forget`: run the archiver, and retire one."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from threading import Event, Thread
from typing import Final

from respkv.admin.backup.archiver import Archiver
from respkv.admin.backup.destination import Destination, DestinationError
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.opening import open_destination
from respkv.admin.backup.run import Schedule
from respkv.admin.backup.times import parse_duration_us
from respkv.admin.client import Client, ClientError
from respkv.admin.overview import gather, own_address
from respkv.cli.credentials import with_login_hint
from respkv.cli.output import print_error, say
from respkv.cli.servers import address_of
from respkv.config import ConfigError, parsing
from respkv.reporting import log, suggestions
from respkv.system import signals
from respkv.text.printable import counted

_FORGET_TIMEOUT_S: Final = 30.0


def destination_of(text: str, *, creates: bool = False) -> Destination:
    """Opens DEST. Raises ConfigError and `DestinationError`."""
    suggestions.use_argument("DEST", text if "://" in text else Path(text))
    with parsing("DEST"):
        return open_destination(text, creates=creates)


def schedule_of(retention: str | None, base_every: str, interval: str, *, shortens_now: bool = False) -> Schedule:
    """Parses the flags of `respkv backup run`. Raises ConfigError."""
    return Schedule(
        retention_s=None if retention is None else _seconds("--retention", retention, "1s", "36500d"),
        base_every_s=_seconds("--base-every", base_every, "1s", "36500d"),
        interval_s=_seconds("--interval", interval, "10ms", "1m"),
        shortens_now=shortens_now,
    )


def _seconds(flag: str, text: str, least: str, most: str) -> float:
    with parsing(flag):
        duration_us = parse_duration_us(text)
    if not parse_duration_us(least) <= duration_us <= parse_duration_us(most):
        raise ConfigError(flag, f"must be between {least} and {most}")
    return duration_us / 1e6


def run_archiver(destination: str, urls: Sequence[str], schedule: Schedule, log_format: str) -> int:
    """Once the archiver has started, this ends the process instead of returning."""
    address, *fallbacks = map(address_of, urls)
    stop = Event()
    try:
        archiver = Archiver(destination_of(destination, creates=True), address, schedule, stop, fallbacks=fallbacks)
    except DestinationError as error:
        print_error(error)
        return 1
    log.setup("info", log_format)
    signals.handle(signals.SHUTDOWN, lambda _: Thread(target=stop.set).start())  # this thread may hold the event's lock
    status = 0
    try:
        archiver.run()
        log.get_logger().info("backup_stopped")
    except (ArchiveError, ClientError, DestinationError) as error:
        print_error(with_login_hint(str(error)))
        status = 1
    os._exit(status)  # threads may be blocked in the destination's library, which must not be finalized


def run_forget(url: str) -> int:
    status, first = 0, address_of(url)
    for node in gather(first):
        try:
            if node.error:
                raise ClientError(node.error)
            with Client(own_address(node, first), _FORGET_TIMEOUT_S, is_admin=True) as client:
                say(f"{node.node}: {counted(client.call('BACKUP', 'FORGET'), 'archiver')} forgotten")
        except ClientError as error:
            print_error(f"{node.node} has not forgotten its archivers: {with_login_hint(str(error))}")
            status = 1
    return status
