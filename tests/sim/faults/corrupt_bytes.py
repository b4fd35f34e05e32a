"""Chooses bytes of data files to corrupt, and says what their corruption costs a replica."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from respkv.keyspace.system import INTENT_KEY, system_key
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX, KEY_LOG_SUFFIX
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FileHead, frames
from respkv.storage.bitcask.key_log import KeyLog
from respkv.storage.columns import read_all
from respkv.storage.record import BadRecord

EVERYTHING = None
"""The unit that stands for all records of a replica. The others are keys, log indexes and groups of buckets."""
Unit = bytes | int | str | None

_KEYS_FOR_OPENING = (system_key(b"raft-configuration"), INTENT_KEY)


@dataclass(frozen=True)
class Span:
    """Bytes of a file, whose corruption may cost the `units`, as (shard, unit). The newest was written at `index`."""

    kind: str
    start: int
    end: int
    units: frozenset[tuple[int, Unit]] = frozenset()
    index: int = 0


def data_spans(path: Path, content: bytes, shard: int, *, has_intact_keys: bool) -> list[Span]:
    """Divides the data file `path`, whose intact bytes are `content`, up to its first incomplete frame.

    A frame that neither an intact hint nor an intact key log lists costs the whole replica.
    """
    head, everything = FileHead.decode(content), frozenset({(shard, EVERYTHING)})
    if head is None:
        return []
    listed_end = len(listed_part(path, content))
    spans = [Span("file header", 0, FILE_HEAD_BYTES, everything)]
    for frame in frames(content, head.seed, FILE_HEAD_BYTES, len(content)):
        try:
            parts = read_all(content, frame.body_start, frame.body_end)
        except BadRecord:
            break
        is_listed = has_intact_keys and frame.body_end <= listed_end
        rows = [row for part in parts for row in zip(part.keys, pairwise(part.starts), strict=True)]
        # A scan takes all records of a frame from the key log, but verifies each of them when it is read.
        header = frozenset() if is_listed else everything
        spans.append(Span("frame header", frame.offset, frame.body_start, header, frame.index))
        for key, (start, end) in rows:
            units = frozenset({(shard, key)}) if is_listed and key not in _KEYS_FOR_OPENING else everything
            spans.append(Span("record", start, end, units, frame.index))
    return spans


def listed_part(path: Path, content: bytes) -> bytes:
    """Returns the part of a data file that its hint or key log lists. The rest may be a torn tail."""
    if path.with_suffix(HINT_SUFFIX).exists():
        return content
    if (head := FileHead.decode(content)) is None:
        return b""
    key_log = KeyLog(head.seed)
    key_log.load(path.with_suffix(KEY_LOG_SUFFIX))
    return content[: key_log.end]


def data_file_of(path: Path) -> Path:
    """Returns the data file to which a hint or key log belongs. A data file belongs to itself."""
    return path.with_name(".".join(path.name.split(".")[:2]) + DATA_SUFFIX)
