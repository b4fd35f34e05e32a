"""Checks the format versions of a Bitcask's files (`respkv.storage.formats`)."""

from __future__ import annotations

from pathlib import Path

from respkv.storage.bitcask import hint
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX
from respkv.storage.bitcask.frame import FILE_MAGIC, FileHead
from respkv.storage.formats import refuse_newer_file


def refuse_newer(directory: Path) -> None:
    """Raises NewerFormat if a data file or hint of the Bitcask in `directory` has a newer format. Changes nothing."""
    for file in sorted(directory.glob(f"*{DATA_SUFFIX}")):
        refuse_newer_file(file, FILE_MAGIC, lambda head: FileHead.decode(FILE_MAGIC + head[8:]) is not None)
    for file in sorted(directory.glob(f"*{HINT_SUFFIX}")):
        # A hint's checksum does not cover its version, so a single flipped bit there counts as corruption.
        refuse_newer_file(file, hint.MAGIC, lambda head: (head[7] ^ hint.MAGIC[7]).bit_count() == 1)
