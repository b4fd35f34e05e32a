"""The verification of a Bitcask snapshot as a stream."""

from __future__ import annotations

import os
import tracemalloc

import pytest

from respkv.admin.transfer.export.verification import verify_stream
from respkv.keyspace.system import LAYOUT
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.engine import LogPosition
from respkv.storage.errors import Damaged
from respkv.storage.unreadable import mark


@pytest.fixture
def cask(tmp_path):
    with Bitcask(tmp_path, segment_bytes=4096, **LAYOUT) as opened:
        yield opened


def copy_of(cask):
    with cask.snapshot() as snapshot:
        files = [(file.name, file.length) for file in snapshot.files]
        data = b"".join(os.pread(file.fd, file.length, 0) for file in snapshot.files)
        return files, data, LogPosition(snapshot.index, snapshot.term)


def verify(files, data, position):
    verify_stream(files, (data[at : at + 100_000] for at in range(0, len(data), 100_000)), position)


def flipped(data, at):
    return data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :]


@pytest.mark.slow
def test_every_corrupt_byte_is_found_even_without_a_position(cask):
    for number in range(6):
        cask.put(b"key %d" % (number % 4), bytes(900))
    cask.delete(b"key 0")
    files, data, position = copy_of(cask)
    assert len(files) > 1
    verify(files, data, position)
    for at in range(len(data)):
        with pytest.raises(Damaged):
            verify(files, flipped(data, at), None)


def test_a_missing_last_frame_is_found(cask):
    cask.put(b"first", b"value")
    files, data, _ = copy_of(cask)
    cask.put(b"second", b"value")
    with pytest.raises(Damaged, match="does not end at index"):
        verify(files, data, copy_of(cask)[2])


@pytest.mark.slow
def test_a_large_record_is_verified_in_bounded_memory(cask):
    cask.put(b"large", bytes(20 << 20))
    cask.put(b"small", b"value")
    files, data, position = copy_of(cask)
    tracemalloc.start()
    try:
        verify(files, data, position)
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()
    key_at = data.index(b"large")
    for at in (*range(key_at - 17, key_at + 1), 10 << 20):
        with pytest.raises(Damaged):
            verify(files, flipped(data, at), position)


def clear(cask):
    batch = cask.batch()
    batch.clear()
    cask.commit(batch, cask.applied + 1, 0, 0)


@pytest.mark.parametrize("remove", [lambda cask: cask.put(b"key", b"new"), lambda cask: cask.delete(b"key"), clear])
def test_only_a_live_marker_is_refused(cask, remove):
    cask.put(b"key", b"value")
    mark(cask, [b"key"])
    cask.put(b"other", b"value")
    with pytest.raises(Damaged, match="a key is lost"):
        verify(*copy_of(cask))
    remove(cask)
    verify(*copy_of(cask))
