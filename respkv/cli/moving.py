"""`respkv import`, `export` and `compare`: data from other servers and to them."""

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
from respkv.cli.status import address_of, human_bytes
from respkv.cli.words import complain, counted, progress
from respkv.config import ConfigError
from respkv.fileio.disk import naming
from respkv.printable import printable
from respkv.system import platform

_NICE: Final = 5  # a backup can wait while nodes on the same machine cannot
_IDLE_S: Final = 0.02
_TOLD_EVERY_S: Final = 5.0
_COPY_TIMEOUT_S: Final = 60.0
_DIFFERENCES_SHOWN: Final = 100


def is_address(source: str) -> bool:
    """Whether it is no file. `host:port` is enough, as for --url."""
    return source.startswith(("redis://", "rediss://")) or (
        re.fullmatch(r"[^/]+:[0-9]+", source) is not None and not Path(source).exists()
    )


def run_import(source: str, url: str, *, replaces: bool, once: bool) -> int:
    if not source and sys.stdin.isatty():
        raise ConfigError("SOURCE", "is missing, and the input is a terminal")
    _clean_up_when_ended()
    try:
        target = nodes_of(address_of(url))
        if is_address(source):
            return _import_server(source, target, replaces=replaces, once=once)
        with _opened(source) as file, progress(f"copying {source or 'the input'}") as seen:
            count = copy_file(file, target, seen, replaces=replaces)
        print(f"{counted(count, 'key')} copied")
    except (ClientError, FileError) as error:
        return _failed(error)
    except (KeyboardInterrupt, SystemExit):
        print(f"respkv: the import was interrupted and is incomplete; {START_AGAIN}", file=sys.stderr)
        raise
    return 0


@contextmanager
def _opened(source: str) -> Iterator[IO[bytes]]:
    """The file, or the input; what comes through a pipe as a temporary file."""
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
        text += "; --replace overwrites what is there"
    complain(text)
    return 1


def _import_server(source: str, target: Sequence[Address], *, replaces: bool, once: bool) -> int:
    """Imports a running server, or all masters of a Redis Cluster, as their replica."""
    address = address_of(source)
    with _explaining_rights(address), ExitStack() as closing:
        masters = cluster_masters(address) if is_cluster(address) else {}
        addresses = list(masters.values()) or [address]
        follows = not once or len(addresses) > 1  # keys may move between masters while their snapshots are taken
        if follows:
            with Client(address) as client:
                client.call("INFO", "replication")  # without this right, fail now rather than after the copy
        following = closing.enter_context(Following(target, master_count=len(addresses)))
        count, replications = 0, []
        for each in addresses:
            with progress(f"waiting for {each}"):
                replications.append(replication := Replication(each))
            closing.callback(replication.close)
            following.add_master(replication)
            admit = following.admit if follows else lambda _item: True
            with replication.snapshot, progress(f"copying {each}") as seen:
                count += copy_file(replication.snapshot, target, seen, replaces=replaces, admit=admit)
        with _reporting_stale_keys(following):
            if once:
                if follows:
                    _finish(following, replications, masters)
                print(f"{counted(count, 'key')} copied")
                return 0
            with _ctrl_c() as is_over:
                print(f"{counted(count, 'key')} copied", flush=True)
                print("following; Ctrl-C ends it, once nobody writes to the old server any more", flush=True)
                _follow(following, replications, masters, is_over)
                _finish(following, replications, masters)
        print(f"{_followed(following)}; now let clients use the new server", flush=True)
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
    """Set by the first Ctrl-C, which interrupts nothing; a second one does."""
    pressed = Event()

    def press(*_: object) -> None:
        pressed.set()
        signal.signal(signal.SIGINT, before)

    before = signal.signal(signal.SIGINT, press)
    try:
        yield pressed
    finally:
        signal.signal(signal.SIGINT, before)


def _follow(following: Following, replications: list[Replication], masters: dict[str, Address], is_over: Event) -> None:
    """Applies writes and reports progress until `is_over` is set."""
    report_at = 0.0
    while not is_over.is_set():
        is_busy = following.advance()
        if time.monotonic() >= report_at:
            report_at = time.monotonic() + _TOLD_EVERY_S
            print(f"{_followed(following)}, {_missing(following, replications, masters)}", flush=True)
        if not is_busy:
            time.sleep(_IDLE_S)


def _finish(following: Following, replications: list[Replication], masters: dict[str, Address]) -> None:
    """Applies all that the source has written by now."""
    _catch_up(following, replications)
    if len(replications) > 1:
        # A key that one master deleted before its final offset may have arrived at another after that one's.
        following.replays = False
        _catch_up(following, replications)
    check_masters(masters)


def _catch_up(following: Following, replications: list[Replication]) -> None:
    ends = [replication.written() for replication in replications]
    copied_at = time.monotonic()
    while following.stale_count or any(each.given < end for each, end in zip(replications, ends, strict=True)):
        if not following.advance():
            time.sleep(_IDLE_S)
        if not following.copy_error:
            copied_at = time.monotonic()
        elif time.monotonic() - copied_at > _COPY_TIMEOUT_S:
            raise ClientError(f"{following.copy_error}; {START_AGAIN}")


def _followed(following: Following) -> str:
    copied = f" ({counted(following.copy_count, 'key')} copied again)" if following.copy_count else ""
    return f"{counted(following.write_count, 'write')} followed{copied}"


def _missing(following: Following, replications: list[Replication], masters: dict[str, Address]) -> str:
    """Describes how far the target is behind. Raises ClientError if the source has a master that is not followed."""
    try:
        check_masters(masters)
        missing = sum(max(0, each.written() - each.given) for each in replications)
    except ClientError as error:
        if not is_transient(error):
            raise
        return printable(error)
    if following.stale_count:
        return f"{counted(following.stale_count, 'key')} missing: {following.copy_error}"
    return f"{human_bytes(missing)} missing" if missing else "nothing is missing"


def _clean_up_when_ended() -> None:
    """Has SIGTERM and SIGHUP end the program as Ctrl-C does, so that no temporary file stays."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # `nohup` ignores one
            signal.signal(number, lambda number, _: sys.exit(128 + number))


def run_export(path: Path, url: str) -> int:
    if path.exists():
        raise ConfigError("FILE", f"{path} is there already")
    _clean_up_when_ended()
    unfinished = path.with_name(path.name + ".part")
    try:
        with naming(path), unfinished.open("wb") as output:
            count = _export(output, url, str(path))
            platform.sync_all(output.fileno())
        unfinished.rename(path)
    except ClientError as error:
        return _failed(error)
    finally:
        unfinished.unlink(missing_ok=True)
    print(f"{counted(count, 'key')} written to {printable(path)}")
    return 0


def run_export_to_stream(url: str) -> int:
    if sys.stdout.isatty():
        raise ConfigError("FILE", "is missing, and the output is a terminal")
    _clean_up_when_ended()
    try:
        count = _export(sys.stdout.buffer, url, "the output")
    except ClientError as error:
        return _failed(error)
    print(f"{counted(count, 'key')} written", file=sys.stderr)
    return 0


def _export(output: BinaryIO, url: str, name: str) -> int:
    os.nice(_NICE)
    with progress(f"writing {name}") as seen:
        count = write_backup(address_of(url), output, seen, lambda text: complain(f"warning: {text}"))
    output.flush()
    return count


def run_compare(source: str, url: str) -> int:
    count = 0
    try:
        with ExitStack() as closing:
            address = address_of(source)
            masters = slot_owners(address) if is_cluster(address) else [address]
            old = [closing.enter_context(ReadingPipeline(master)) for master in masters]
            new = closing.enter_context(ReadingPipeline(address_of(url)))
            with progress("comparing") as seen:
                for database, name, reason in differences(old, new, seen):
                    count += 1
                    if count <= _DIFFERENCES_SHOWN:
                        print(f"{printable(name)} (database {database}): {printable(reason)}")
    except ClientError as error:
        return _failed(error)
    print(f"{counted(count, 'key')} differ{'s' if count == 1 else ''}" if count else "no difference")
    return int(count > 0)
