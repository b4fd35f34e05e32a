"""Small checksummed files: a CRC-32 as eight hexadecimal digits, a space, and JSON.

A file that cannot be rebuilt has a *second copy* next to it, with the same bytes. That is read only if the file is
missing, corrupt or unreadable. It is written after the file, so it lags only behind a write that has not returned.

Releases up to 0.4.0 updated the file alone, but deleted `journal/*.spare` whenever they opened the journal, so their
directories have no stale second copy there.
"""

from __future__ import annotations

import stat
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import structlog

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk, is_out_of_space, replace_file
from respkv.fileio.finding import Finding
from respkv.fileio.reader import is_unreadable

log = structlog.get_logger()

T = TypeVar("T")

COPY_SUFFIX: Final = ".copy.spare"


def copy_of(path: Path) -> Path:
    """Returns the path of the second copy."""
    return path.with_name(path.name + COPY_SUFFIX)


def exists(path: Path) -> bool:
    """Whether the file or its second copy exists, intact or not."""
    return path.exists() or copy_of(path).exists()


def read(path: Path, content_type: type[T]) -> T | None:
    """Returns the content of the file or else of its second copy, or None if neither is intact. Logs corruption."""
    data, problem = _load(path)
    if data := data or _load(copy_of(path))[0]:
        try:
            return msgspec.json.decode(data.partition(b" ")[2], type=content_type)
        except ValueError as error:
            problem = str(error)
    if exists(path):
        log.warning("file_not_usable", file=str(path), reason=problem)
    return None


def write(path: Path, content: Any, disk: Disk, mode: int = 0o600, *, twice: bool = False) -> None:
    """Replaces the file atomically and durably, and with `twice` its second copy too. Raises OSError.

    If the disk has room only for the file, it has no second copy until the next `write` or `repair`.
    """
    text = msgspec.json.encode(content)
    data = b"%08x %s" % (crc32(text), text)
    replace_file(path, data, mode=mode, disk=disk)
    if twice:
        _write_copy(path, data, disk)


def remove(path: Path, disk: Disk) -> None:
    """Durably deletes the file and its second copy, as far as they exist. Raises OSError."""
    _unlink(copy_of(path), disk)
    _unlink(path, disk)


def repair(path: Path, disk: Disk) -> None:
    """Restores a file from its second copy, or the second copy from the file, as far as the disk has room.

    Call it once the directory is locked, and before acting on the content. Raises OSError.
    """
    (data, problem), (copy, _) = _load(path), _load(copy_of(path))
    if data and data != copy:
        _write_copy(path, data, disk)
    elif copy and not data:
        log.warning("file_not_usable", file=str(path), reason=f"{problem}; its second copy is used")
        _replace_if_room(path, copy, copy_of(path), disk)


def check(path: Path) -> list[Finding]:
    """Reports the corruption of a file and its second copy. Neither has to exist, but a second copy needs its file."""
    (data, problem), (copy, copy_problem) = _load(path), _load(copy_of(path))
    outcome = "; the next start repairs it, and nothing is lost" if data or copy else ""
    findings = []
    if not data and exists(path):
        findings.append(Finding(path, 0, "damage", problem + outcome))
    if not copy and copy_of(path).exists():
        findings.append(Finding(copy_of(path), 0, "damage", copy_problem + outcome))
    return findings


def _load(path: Path) -> tuple[bytes, str]:
    """Returns the bytes of an intact file, or no bytes and what is wrong with it."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return b"", "it is missing"
    except OSError as error:
        if not is_unreadable(error):
            raise
        return b"", f"it cannot be read: {error.strerror}"
    crc, _, content = data.partition(b" ")
    return (data, "") if content and crc == b"%08x" % crc32(content) else (b"", "checksum mismatch")


def _write_copy(path: Path, data: bytes, disk: Disk) -> None:
    if not _replace_if_room(copy_of(path), data, path, disk):
        _unlink(copy_of(path), disk)  # it is stale


def _replace_if_room(path: Path, data: bytes, source: Path, disk: Disk) -> bool:
    try:
        replace_file(path, data, mode=stat.S_IMODE(source.stat().st_mode), disk=disk)
    except OSError as error:
        if not is_out_of_space(error):
            raise
        return False
    return True


def _unlink(path: Path, disk: Disk) -> None:
    if path.exists():
        disk.unlink(path)
        disk.sync_dir(path.parent)
