"""Detects changed and half-written certificate and key files, for the reloads of nodes and tools."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

Stamp = tuple[object, ...]
"""Metadata of some files that differs whenever one of them has been changed or replaced."""


def stamp_of(paths: Iterable[Path]) -> Stamp:
    """Returns the stamp of files and CA directories. It follows symbolic links, which Kubernetes swaps."""
    stamp: list[object] = []
    for path in paths:
        try:
            stats = [file.stat() for file in files_at(path)]
            stamp += [(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for stat in stats]
        except OSError as error:
            stamp.append(error.errno)
    return tuple(stamp)


def files_at(path: Path) -> list[Path]:
    """Returns `path`, or for a CA directory the files that OpenSSL looks up in it. Raises OSError."""
    return sorted(filter(Path.is_file, path.glob("????????.[0-9]*"))) if path.is_dir() else [path]


def reload_problem(path: Path) -> str:
    """Returns why `path` must not be reloaded now, or "".

    OpenSSL would wait forever for a pipe, and accepts a bundle that ends within the first line of a certificate.
    """
    try:
        if path.is_dir():  # OpenSSL reads its files only during handshakes, and skips unusable ones
            return ""
        if path.exists() and not path.is_file():
            return f"{path} is not a regular file"
        data = path.read_bytes().strip()
    except OSError as error:
        return f"{path}: {error.strerror}"
    last_line = data.rpartition(b"\n")[2]
    if data.rfind(b"-----BEGIN ") > data.rfind(b"-----END ") or b"-----BEGIN".startswith(last_line):
        return f"{path} is incomplete"
    return ""
