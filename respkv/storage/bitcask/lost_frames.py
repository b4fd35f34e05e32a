"""Finds *lost frames*: synced frames that a truncation, a zeroed block or a deletion has removed from the log's end.

What is left looks like a complete, shorter log, so only a key log shows the loss. The caller's own log may still have
the entries of those frames. It cannot have a frame that repeats an index, such as that of a marker.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from pathlib import Path

from respkv.storage.bitcask.datafile import DATA_SUFFIX, KEY_LOG_SUFFIX, DataFile, Name
from respkv.storage.bitcask.frame import FileHead
from respkv.storage.bitcask.key_log import KeyLog, ListedFrame
from respkv.storage.errors import Damaged


def find(directory: Path, files: list[DataFile], required_index: int) -> Damaged | None:
    """Describes the loss of frames from the replayed `files` or the file after them; None if there is none.

    Raises that error instead if the entries after `required_index` cannot make up for the loss.
    """
    first = None
    for loss, index, frames in _losses(directory, files):
        if index < required_index or _repeats_index(frames, index):
            raise loss
        first = first or loss
    return first


def _losses(directory: Path, files: list[DataFile]) -> Iterator[tuple[Damaged, int, list[ListedFrame]]]:
    """Yields each loss, the index before it, and its frames as far as they are known."""
    for file, following in zip(files, [*files[1:], None], strict=False):
        if file.key_log is not None and file.key_log.end > file.length:
            frames = [each for each in _listed(file.key_log_path, file.seed) if each.offset >= file.length]
            if following is None or any(frame.keys for frame in frames):
                reason = f"its valid data ends here, but had been synced up to byte {file.key_log.end}"
                yield Damaged(file.path, file.length, reason), file.index, frames
    salt, file_id, index = (files[-1].head.salt, files[-1].name.last_id + 1, files[-1].index) if files else (0, 1, 0)
    path = directory / f"{Name(file_id, file_id, 0)}{DATA_SUFFIX}"
    if (key_log := path.with_suffix(KEY_LOG_SUFFIX)).exists():
        frames = _listed(key_log, FileHead(salt, file_id, file_id, 0, 0).seed)
        yield Damaged(path, 0, "it is missing or empty, but had been synced"), index, frames


def _listed(path: Path, seed: int) -> list[ListedFrame]:
    key_log = KeyLog(seed)
    key_log.load(path)
    return list(chain.from_iterable(key_log.frames(path)))


def _repeats_index(frames: list[ListedFrame], index: int) -> bool:
    before = [index, *(frame.index for frame in frames)]
    return any(frame.keys and frame.index == previous for frame, previous in zip(frames, before, strict=False))
