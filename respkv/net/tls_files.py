"""Detects changed, half-written and unusable certificate and key files, for nodes and tools."""

from __future__ import annotations

import re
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
        return f"{path} is {'incomplete' if data else 'empty'}"
    return ""


def pem_problem(data: bytes, kind: str) -> str:
    """Returns why a file's `data` has no PEM block of this `kind`, as in "is empty", or "" if it has one."""
    if re.search(rb"-----BEGIN [A-Z0-9 ]*%b-----[ \t\r]*\n" % kind.encode(), data):
        return ""
    if data.startswith((b"\x30\x81", b"\x30\x82")):
        tool = "x509" if kind == "CERTIFICATE" else "pkey"
        return f"is in DER format, not PEM; convert it with `openssl {tool} -inform der -in FILE`"
    return f"contains no PEM {kind.lower()} (-----BEGIN ...)" if data.strip() else "is empty"
