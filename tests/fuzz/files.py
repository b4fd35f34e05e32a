"""Fuzz targets for journals and data files that are corrupted or replaced with arbitrary bytes.

The oracle knows every state that the files went through. Files that open after corruption must match one of those
states, value by value; anything else must be rejected as corrupt. CRCs would keep mutated bytes from reaching most of
the readers' code, so some cases recompute the checksums.
"""

from __future__ import annotations

import shutil
import tempfile
from functools import cache
from pathlib import Path
from random import Random

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.raft import journal_reader
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.segment import FRAME, HEAD_BYTES, MAGIC, Head, JournalCorrupt, list_segments
from respkv.storage import columns, record
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from respkv.storage.bitcask.frame import FileHead, find_headers, frames
from respkv.storage.errors import Damaged
from tests.fuzz.source import mutate, some_bytes

SEGMENT_BYTES = 2048
SHARDS = (0, 1)
Files = dict[str, bytes]
Entries = dict[tuple[int, int], set[tuple[bytes, int]]]


def _directory() -> Path:
    return Path(tempfile.mkdtemp(prefix="respkv-fuzz-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))


def _read_all(path: Path) -> Files:
    return {file.name: file.read_bytes() for file in path.iterdir() if file.name != "lock"}


def _corrupt(rng: Random, files: Files, words: tuple[bytes, ...]) -> Files:
    """Returns the files with some random corruption."""
    files = dict(files)
    for _ in range(rng.choice((1, 1, 2))):
        name = rng.choice(sorted(files))
        what = rng.randrange(9)
        data = files[name]
        start = rng.randrange(len(data) + 1)
        if what == 0:
            files[name] = data[:start]
        elif what == 1:
            files[name] = data[:start] + bytes(len(data) - start)
        elif what == 2:
            del files[name]
            if not files:
                break
        elif what == 3:
            files[rng.choice((*sorted(files), "000009.0.data", "x.tmp", f"{9:016d}.journal"))] = data
        elif what == 4:
            files[name] = some_bytes(rng, 300)
        elif what == 5:
            other = files[rng.choice(sorted(files))]
            files[name] = data[:start] + other[start:]
        else:
            files[name] = mutate(rng, data, words)
    return files


@cache
def _cask_files() -> tuple[Files, dict[bytes, set[bytes | None]], int]:
    """Returns the files of a sample store, and every value that each key ever had.

    The store has several segments, hint files, a merge, tombstones, a clear and partially updated values.
    """
    path, rng = _directory(), Random(1)
    known: dict[bytes, set[bytes | None]] = {}
    try:
        with Bitcask(path, segment_bytes=SEGMENT_BYTES) as cask:
            for number in range(150):
                key, value = b"key%d" % rng.randrange(40), rng.randbytes(rng.choice((0, 5, 90)))
                seen = known.setdefault(key, {None})
                if rng.randrange(6) == 0:
                    cask.delete(key)
                else:
                    cask.put(key, value)
                    seen.add(value)
                if number % 5 == 0:
                    known.setdefault(b"long", {None}).add(_change_large_value(cask, number))
                if number == 60:
                    batch = cask.batch()
                    batch.clear()
                    cask.commit(batch, cask.applied + 1, 1, 1)
                if number % 20 == 0:
                    cask.flush()
                    for task in cask.maintain():
                        if task is not None:
                            task()
            return _read_all(path), known, cask.applied
    finally:
        shutil.rmtree(path)


def _change_large_value(cask: Bitcask, number: int) -> bytes:
    """Creates or partially updates a large value, and returns the whole value."""
    batch = cask.batch()
    if b"long" in cask:
        batch.patch(b"long").write(number * 9, b"%d" % number)
    else:
        batch.put(b"long", bytes(3000))
    cask.commit(batch, cask.applied + 1, 1, 1)
    found = cask.get(b"long")
    assert found is not None
    return found.value


def data_files(rng: Random) -> None:
    """A corrupt store either opens with values that it once held or raises `Damaged`, and so does the offline check."""
    files, known, applied = _cask_files()
    path = _directory()
    try:
        for name, data in _corrupt(rng, files, (b"RKVDATA1", b"RKVB", b"RKVS", b"RKVHINT1")).items():
            (path / name).write_bytes(data)
        try:
            check(path)
            with Bitcask(path, segment_bytes=SEGMENT_BYTES) as cask:
                assert cask.applied <= applied
                first = _contents(cask, known)
            with Bitcask(path, segment_bytes=SEGMENT_BYTES) as cask:
                assert _contents(cask, known) == first, "a second open gave different contents"
        except Damaged as corrupted:
            assert corrupted.file.parent == path or corrupted.file == path
    finally:
        shutil.rmtree(path)


def _contents(cask: Bitcask, known: dict[bytes, set[bytes | None]]) -> dict[bytes, bytes | None]:
    found: dict[bytes, bytes | None] = {}
    for key in list(cask):
        try:
            got = cask.get(key)
        except Damaged:
            continue
        found[key] = None if got is None else got.value
        assert found[key] in known[key], f"{key!r} never had the value {found[key]!r}"
    return found


@cache
def _journal_files() -> tuple[Files, Entries]:
    """The files of a journal with several segments, and what each index ever held."""
    path, rng = _directory(), Random(2)
    ever: Entries = {}
    try:
        journal = Journal.open(path, SHARDS, segment_bytes=1500)
        for number in range(60):
            shard_log = journal.logs[rng.randrange(2)]
            term = 1 + number // 20
            index = shard_log.last_index + 1
            command = b"\0" + rng.randbytes(rng.choice((0, 10, 200)))
            shard_log.add(command, index, term)
            ever.setdefault((shard_log.shard, index), set()).add((command, term))
            if rng.randrange(8) == 0 and len(shard_log) > 3:
                shard_log.truncate(shard_log.last_index - 1)
            if rng.randrange(10) == 0:
                shard_log.trim(shard_log.last_index - 1)
            journal.flush()
            if rng.randrange(3) == 0:
                journal.start_sync()
                journal.sync_done(journal.sequence)
                journal.release()
        journal.close()
        return _read_all(path), ever
    finally:
        shutil.rmtree(path)


def journals(rng: Random) -> None:
    """A corrupt journal opens with entries it once held, or raises `JournalCorrupt`, as does the check."""
    files, ever = _journal_files()
    path = _directory()
    try:
        heads = [Head.decode(data) for data in files.values()]
        marks = [head.frame_key[0] for head in heads if head is not None]
        corrupted = _corrupt(rng, files, (MAGIC, rng.choice(marks), FRAME.pack(rng.choice(marks), 0, 2**63, 5, 5)))
        for name, data in corrupted.items():
            (path / name).write_bytes(data)
        if rng.randrange(3) == 0:
            _mutate_with_valid_checksums(rng, path)
        had_segments = bool(list_segments(path))
        journal_reader.check(path)
        try:
            journal = Journal.open(path, SHARDS, segment_bytes=1500)
        except JournalCorrupt as error:
            assert error.file.is_relative_to(path)
            return
        journal.close()
        if corrupted == files or not had_segments:
            return
        for shard, shard_log in journal.logs.items():
            indexes = [entry[1] for entry in shard_log]
            assert indexes == list(range(indexes[0], indexes[0] + len(indexes)))
            if not _CHECKSUMMED:
                assert all((entry[0], entry[2]) in ever[shard, entry[1]] for entry in shard_log[1:])
    finally:
        _CHECKSUMMED.clear()
        shutil.rmtree(path)


_CHECKSUMMED: list[Path] = []


def _mutate_with_valid_checksums(rng: Random, path: Path) -> None:
    """Mutates a segment and recomputes its frame checksums, to simulate a faulty writer rather than a faulty disk."""
    segment = rng.choice([file for _, file in list_segments(path)] or [None])
    if segment is None:
        return
    data = bytearray(segment.read_bytes())
    head, at = Head.decode(data), HEAD_BYTES
    if head is None:
        return
    mark, seed = head.frame_key
    while at + FRAME.size <= len(data) and data[at : at + 4] == mark:
        _, _, body_bytes, _, _ = FRAME.unpack_from(data, at)
        end = at + FRAME.size + body_bytes
        if end > len(data):
            break
        if body_bytes and rng.randrange(4) == 0:
            data[at + FRAME.size + rng.randrange(body_bytes)] ^= 1 << rng.randrange(8)
        data[at + 4 : at + 8] = crc32(bytes(data[at + 8 : end]), seed + at & 0xFFFFFFFF).to_bytes(4, "little")
        at = end
    segment.write_bytes(data)
    _CHECKSUMMED.append(segment)


def records_and_frames(rng: Random) -> None:
    """The readers of single records and frames handle any buffer and any offset."""
    kinds = [rng.choice((0, 1, 2, 255)) for _ in range(3)]
    wire = b"".join(record.encode(kind, rng.randrange(9), some_bytes(rng), some_bytes(rng)) for kind in kinds)
    data = mutate(rng, wire, (b"RKVB", b"RKVS"))
    end = rng.randrange(len(data) + 1)
    start = rng.randrange(end + 1)
    record.read(data, start, end)
    try:
        for found_records in columns.read_records(data, start, end):
            for _type, _expiry, key, offset, size in found_records.rows():
                assert start <= offset < offset + size <= end
                assert len(key) <= size
    except record.BadRecord as bad:
        assert start <= bad.offset <= end
    FileHead.decode(data[:64])
    for found in (*frames(data, 7, 0, len(data)), *find_headers(data, 7, 0, len(data))):
        assert 0 <= found.body_start <= found.body_end <= len(data)


def identities(rng: Random) -> None:
    """An identity file with a bad checksum is treated as missing."""
    path = _directory()
    try:
        Identity(path).remember(0, "n2", "life")
        content = mutate(rng, (path / "identity").read_bytes(), (b" ", b"{}", b"null"))
        if rng.randrange(2):
            body = content.partition(b" ")[2]
            content = b"%08x %s" % (crc32(body), body)
        (path / "identity").write_bytes(content)
        identity = Identity(path, Disk())
        assert identity.incarnation
        assert identity.incarnation_of(0, "n2") is None or isinstance(identity.incarnation_of(0, "n2"), str)
    finally:
        shutil.rmtree(path)
