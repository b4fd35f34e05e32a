"""Opens the input of `respkv import` (an RDB or append-only file, possibly gzipped or piped) as one RDB file.

The format is recognized by content, except that the manifest of a multi-part append-only file is recognized by its
name. Pipes and gzip files are spooled to the temporary directory, and append-only files are converted there
(`respkv.admin.transfer.aof.replay`).
"""

from __future__ import annotations

import gzip
import os
import shutil
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import IO, Final

from respkv.admin.transfer import OnIncomplete, OnProgress
from respkv.admin.transfer.aof import parser
from respkv.admin.transfer.files import FileError, is_rdb
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.fileio.disk import naming

_GZIP_MAGIC: Final = b"\x1f\x8b"
_MANIFEST_SUFFIX: Final = ".manifest"


@contextmanager
def open_as_rdb(
    path: Path | None,
    on_progress: OnProgress,
    on_incomplete: OnIncomplete,
    unsupported: Unsupported,
    before_replay: Callable[[], None] = lambda: None,
) -> Iterator[IO[bytes]]:
    """Yields an RDB file with the data of `path`, or of standard input if it is None.

    `unsupported` collects the keys and commands of an append-only file that respkv cannot import. `before_replay` is
    called only for such a file. Raises FileError if the input is corrupt or unsupported, and OSError if I/O fails.
    """
    with ExitStack() as closing:
        if path is not None and (path.is_dir() or path.suffix == _MANIFEST_SUFFIX):
            paths = _listed_files(_manifest_in(path) if path.is_dir() else path)
            # All files are opened first, because a running server deletes them after a rewrite.
            opened = [closing.enter_context(each.open("rb")) for each in paths]
            parts = [
                (each.name, _map(_decompressed(file, closing), closing))
                for each, file in zip(paths, opened, strict=True)
            ]
        else:
            file = _decompressed(closing.enter_context(path.open("rb")) if path else sys.stdin.buffer, closing)
            data = _map(file, closing)
            if not data:
                raise FileError("the file is empty")
            if path is not None and (manifest := _manifest_listing(path)):
                on_incomplete(
                    f"{path} is only one part of an append-only log; import {manifest} to get all of its data"
                )
            if not parser.is_aof(data):
                if not is_rdb(data):
                    raise FileError("not an RDB file or an append-only file")
                yield file
                return
            parts = [(path.name if path else "standard input", data)]
        from respkv.admin.transfer.aof.replay import Part, convert  # imports a whole shard

        before_replay()
        converted = closing.enter_context(tempfile.TemporaryFile())
        with naming(tempfile.gettempdir()):
            convert([Part(*part) for part in parts], converted, on_progress, on_incomplete, unsupported)
            converted.flush()
        yield converted


def _manifests(directory: Path) -> list[Path]:
    return sorted(path for path in directory.glob(f"*{_MANIFEST_SUFFIX}") if not path.name.startswith("temp-"))


def _manifest_in(directory: Path) -> Path:
    found = _manifests(directory)
    if len(found) != 1:
        raise FileError(
            f"{directory} has {'several manifests' if found else 'no manifest'}; name an RDB file, an append-only "
            "file, a manifest, or the directory that has it (appendonlydir)"
        )
    return found[0]


def _listed_files(manifest: Path) -> list[Path]:
    with manifest.open("rb") as file:
        names = parser.parse_manifest(file.read(parser.MANIFEST_BYTES_MAX + 1))
    return [manifest.parent / os.fsdecode(name) for name in names]


def _manifest_listing(path: Path) -> Path | None:
    """The manifest in the same directory that lists `path` among other files, if there is one."""
    for manifest in _manifests(path.parent):
        with suppress(FileError, OSError):
            if path in (listed := _listed_files(manifest)) and len(listed) > 1:
                return manifest
    return None


def _decompressed(file: IO[bytes], closing: ExitStack) -> IO[bytes]:
    """Returns a seekable file with the content of `file`, which is decompressed if it is in gzip format."""
    if not file.seekable():
        file = _spooled(file, closing)
    if os.pread(file.fileno(), len(_GZIP_MAGIC), 0) != _GZIP_MAGIC:
        return file
    file.seek(0)
    return _spooled(_GzipReader(fileobj=file, mode="rb"), closing)


class _GzipReader(gzip.GzipFile):
    """Raises FileError for invalid data, which would otherwise look like an I/O error of the temporary directory."""

    def read(self, size: int | None = -1) -> bytes:
        try:
            return super().read(-1 if size is None else size)
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise FileError(f"the gzip file is corrupt or truncated: {error}") from None


def _spooled(stream: IO[bytes] | _GzipReader, closing: ExitStack) -> IO[bytes]:
    file = closing.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - `closing` closes it
    with naming(tempfile.gettempdir()):
        shutil.copyfileobj(stream, file)
        file.flush()
    return file


def _map(file: IO[bytes], closing: ExitStack) -> bytes | mmap:
    return closing.enter_context(mmap(file.fileno(), 0, access=ACCESS_READ)) if file.seek(0, os.SEEK_END) else b""
