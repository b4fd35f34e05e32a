"""`respkv import`, `export` and `compare`: move data between respkv and other servers."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event
from typing import IO, BinaryIO, Final

from respkv.admin.client import Address, Client, ClientError
from respkv.admin.transfer.backup import write_backup
from respkv.admin.transfer.comparing import differences
from respkv.admin.transfer.copying import copy_file
from respkv.admin.transfer.files import FileError
from respkv.admin.transfer.following import Following
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.replication import START_AGAIN, Replication
from respkv.admin.transfer.source import RIGHTS, check_masters, cluster_masters, is_cluster, is_transient, slot_owners
from respkv.admin.transfer.target import TargetError, nodes_of
from respkv.cli.output import complain, counted, progress
from respkv.cli.status import address_of, human_bytes
from respkv.config import ConfigError
from respkv.fileio.disk import naming
from respkv.printable import printable
from respkv.system import platform

_NICE: Final = 5  # an export yields the CPU to nodes on the same machine
_IDLE_S: Final = 0.02
_REPORT_INTERVAL_S: Final = 5.0
_COPY_TIMEOUT_S: Final = 60.0
_DIFFERENCES_SHOWN: Final = 100


def is_address(source: str) -> bool:
    """Whether `source` names a server rather than a file. As with --url, `host:port` is enough."""
    return source.startswith(("redis://", "rediss://")) or (
        re.fullmatch(r"[^/]+:[0-9]+", source) is not None and not Path(source).exists()
    )


def run_import(source: str, url: str, *, replaces: bool, once: bool) -> int:
    if not source and sys.stdin.isatty():
        raise ConfigError("SOURCE", "is required when standard input is a terminal")
    _exit_on_signals()
    try:
        address = address_of(source, "SOURCE") if is_address(source) else None
        target = nodes_of(address_of(url))
        if address is not None:
            return _import_server(address, target, replaces=replaces, once=once)
        with _opened(source) as file, progress(f"copying {source or 'standard input'}") as on_progress:
            count = copy_file(file, target, on_progress, replaces=replaces)
        print(f"{counted(count, 'key')} copied")
    except (ClientError, FileError) as error:
        return _failed(error)
    except (KeyboardInterrupt, SystemExit):
        print(f"respkv: the import was interrupted and is incomplete; {START_AGAIN}", file=sys.stderr)
        raise
    return 0


@contextmanager
def _opened(source: str) -> Iterator[IO[bytes]]:
    """Opens the file, or standard input if `source` is empty. A pipe is spooled to a temporary file."""
    with ExitStack() as closing:
        file: IO[bytes] = closing.enter_context(Path(source).open("rb")) if source else sys.stdin.buffer
        if not file.seekable():
            whole = closing.enter_context(tempfile.TemporaryFile())
            with naming(tempfile.gettempdir()):
                shutil.copyfileobj(file, whole)
                whole.flush()
            file = whole
        yield file


def _failed(error: Exception) -> int:
    text = str(error)
    if text.startswith("BUSYKEY") or "already exists (FUNCTION" in text:
        text += "; --replace overwrites existing keys and functions"
    complain(text)
    return 1


def _import_server(address: Address, target: Sequence[Address], *, replaces: bool, once: bool) -> int:
    """Imports a running server, or all masters of a Redis Cluster, as their replica."""
    with _explaining_rights(address), ExitStack() as closing:
        masters = cluster_masters(address) if is_cluster(address) else {}
        addresses = list(masters.values()) or [address]
        follows = not once or len(addresses) > 1  # keys may move between masters while their snapshots are taken
        if follows:
            with Client(address) as client:
                client.call("INFO", "replication")  # without this permission, fail now rather than after the copy
        following = closing.enter_context(Following(target, master_count=len(addresses)))
        count, replications = 0, []
        for each in addresses:
            with progress(f"waiting for {each}"):
                replications.append(replication := Replication(each))
            closing.callback(replication.close)
            following.add_master(replication)
            admit = following.admit if follows else lambda _item: True
            with replication.snapshot, progress(f"copying {each}") as on_progress:
                count += copy_file(replication.snapshot, target, on_progress, replaces=replaces, admit=admit)
        with _reporting_stale_keys(following):
            if once:
                if follows:
                    _finish(following, replications, masters)
                print(f"{counted(count, 'key')} copied")
                return 0
            with _ctrl_c() as stop_requested:
                print(f"{counted(count, 'key')} copied", flush=True)
                print("following new writes; stop writing to the old server, then press Ctrl-C", flush=True)
                _follow(following, replications, masters, stop_requested)
                _finish(following, replications, masters)
        print(f"{_describe_progress(following)}; clients can now switch to the new server", flush=True)
    return 0


@contextmanager
def _explaining_rights(source: Address) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if error.code != "NOPERM" or isinstance(error, TargetError):
            raise
        raise ClientError(f"{error}; the user at {source} needs the ACL rules {RIGHTS}") from None


@contextmanager
def _reporting_stale_keys(following: Following) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if not following.stale_count:
            raise
        stale = f"{counted(following.stale_count, 'key')} could not be copied again and may be wrong or missing"
        raise type(error)(f"{stale}: {error}", error.code) from None


@contextmanager
def _ctrl_c() -> Iterator[Event]:
    """Yields an event that the first Ctrl-C sets. A second Ctrl-C raises KeyboardInterrupt as usual."""
    pressed = Event()

    def press(*_: object) -> None:
        pressed.set()
        signal.signal(signal.SIGINT, before)

    before = signal.signal(signal.SIGINT, press)
    try:
        yield pressed
    finally:
        signal.signal(signal.SIGINT, before)


def _follow(
    following: Following, replications: list[Replication], masters: dict[str, Address], stop_requested: Event
) -> None:
    """Applies writes and reports progress until `stop_requested` is set."""
    report_at = 0.0
    while not stop_requested.is_set():
        is_busy = following.advance()
        if time.monotonic() >= report_at:
            report_at = time.monotonic() + _REPORT_INTERVAL_S
            print(f"{_describe_progress(following)}, {_describe_lag(following, replications, masters)}", flush=True)
        if not is_busy:
            time.sleep(_IDLE_S)


def _finish(following: Following, replications: list[Replication], masters: dict[str, Address]) -> None:
    """Applies every write that the source has executed so far."""
    _catch_up(following, replications)
    if len(replications) > 1:
        # A key that one master deleted before its final offset may have arrived at another after that one's.
        following.replays = False
        _catch_up(following, replications)
    check_masters(masters)


def _catch_up(following: Following, replications: list[Replication]) -> None:
    ends = [replication.source_offset() for replication in replications]
    copied_at = time.monotonic()
    while following.stale_count or any(
        each.consumed_offset < end for each, end in zip(replications, ends, strict=True)
    ):
        if not following.advance():
            time.sleep(_IDLE_S)
        if not following.copy_error:
            copied_at = time.monotonic()
        elif time.monotonic() - copied_at > _COPY_TIMEOUT_S:
            raise ClientError(f"{following.copy_error}; {START_AGAIN}")


def _describe_progress(following: Following) -> str:
    copied = f" ({counted(following.copy_count, 'key')} copied again)" if following.copy_count else ""
    return f"{counted(following.write_count, 'write')} followed{copied}"


def _describe_lag(following: Following, replications: list[Replication], masters: dict[str, Address]) -> str:
    """Describes how far the target is behind. Raises ClientError if the source has a master that is not followed."""
    try:
        check_masters(masters)
        missing = sum(max(0, each.source_offset() - each.consumed_offset) for each in replications)
    except ClientError as error:
        if not is_transient(error):
            raise
        return printable(error)
    if following.stale_count:
        return f"{counted(following.stale_count, 'key')} missing: {following.copy_error}"
    return f"{human_bytes(missing)} missing" if missing else "nothing is missing"


def _exit_on_signals() -> None:
    """Makes SIGTERM and SIGHUP unwind the stack as Ctrl-C does, so that temporary files are removed."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # `nohup` ignores SIGHUP
            signal.signal(number, lambda number, _: sys.exit(128 + number))


def run_export(path: Path, url: str) -> int:
    if path.exists():
        raise ConfigError("FILE", f"{path} already exists")
    _exit_on_signals()
    partial = path.with_name(path.name + ".part")
    try:
        with naming(path), partial.open("wb") as output:
            count = _export(output, url, str(path))
            platform.sync_all(output.fileno())
        partial.rename(path)
    except ClientError as error:
        return _failed(error)
    finally:
        partial.unlink(missing_ok=True)
    print(f"{counted(count, 'key')} written to {printable(path)}")
    return 0


def run_export_to_stream(url: str) -> int:
    if sys.stdout.isatty():
        raise ConfigError("FILE", "is required when standard output is a terminal")
    _exit_on_signals()
    try:
        count = _export(sys.stdout.buffer, url, "standard output")
    except ClientError as error:
        return _failed(error)
    print(f"{counted(count, 'key')} written", file=sys.stderr)
    return 0


def _export(output: BinaryIO, url: str, name: str) -> int:
    os.nice(_NICE)
    with progress(f"writing {name}") as on_progress:
        count = write_backup(address_of(url), output, on_progress, lambda text: complain(f"warning: {text}"))
    output.flush()
    return count


def run_compare(source: str, url: str) -> int:
    count = 0
    try:
        with ExitStack() as closing:
            address = address_of(source, "SOURCE")
            masters = slot_owners(address) if is_cluster(address) else [address]
            old = [closing.enter_context(ReadingPipeline(master)) for master in masters]
            new = closing.enter_context(ReadingPipeline(address_of(url)))
            with progress("comparing") as on_progress:
                for database, name, reason in differences(old, new, on_progress):
                    count += 1
                    if count <= _DIFFERENCES_SHOWN:
                        print(f"{printable(name)} (database {database}): {printable(reason)}")
    except ClientError as error:
        return _failed(error)
    print(f"{counted(count, 'key')} differ{'s' if count == 1 else ''}" if count else "no difference")
    return int(count > 0)
