"""Recovery reads in proportion to the data, not to the size of the files, and still finds frames beyond zeros."""

import os
import re
from pathlib import Path

import pytest

from respkv.fileio.reader import AHEAD_BYTES
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FRAME_HEAD_BYTES, encode_head, find_headers
from respkv.storage.errors import Damaged
from tests.support.casks import abandon

MIB = 1 << 20
SEGMENT_BYTES = 32 * MIB


def bytes_read():
    """The bytes that this thread has read so far, through any system call."""
    return int(re.findall(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[0])


def opened(path):
    return Bitcask(path, segment_bytes=SEGMENT_BYTES)


def overwrite(file, offset, data):
    with file.open("r+b") as stream:
        stream.seek(offset)
        stream.write(data)


def copy_sparsely(file):
    """Turns the file's blocks of zeros into holes, as `cp --sparse=always` does."""
    data = file.read_bytes()
    os.truncate(file, 0)
    os.truncate(file, len(data))
    for at in range(0, len(data), 4096):
        if data[at : at + 4096] != bytes(4096):
            overwrite(file, at, data[at : at + 4096])


@pytest.fixture
def cask(tmp_path):
    cask = opened(tmp_path)
    if os.lseek(cask.files[0].fd, 0, os.SEEK_HOLE) == SEGMENT_BYTES:
        cask.close()
        pytest.skip("the file system does not report holes")
    return cask


@pytest.mark.parametrize("crash", ["process", "torn frame", "torn file header"])
def test_recovery_and_check_do_not_read_the_unused_part_of_a_file(tmp_path, cask, crash):
    cask.put(b"synced", b"1")
    cask.flush()
    cask.end_file()
    for number in range(1000):
        cask.put(b"%d" % number, b"2")
    abandon(cask)
    if crash != "process":
        overwrite(cask.files[1].path, FILE_HEAD_BYTES if crash == "torn frame" else 0, bytes(8))
    before = bytes_read()
    assert not any(finding.is_damage for finding in check(tmp_path))
    with opened(tmp_path) as recovered:
        assert recovered.applied == (1001 if crash == "process" else 1)
    assert bytes_read() - before < 10 * MIB


def test_recovery_reads_stored_zeros_once(tmp_path, cask):
    cask.put(b"key", b"value")
    abandon(cask)
    file = cask.files[0].path
    file.write_bytes(file.read_bytes())
    before = bytes_read()
    opened(tmp_path).close()
    assert bytes_read() - before < SEGMENT_BYTES + 2 * MIB


@pytest.mark.parametrize("is_hole", [False, True], ids=["zeros", "hole"])
@pytest.mark.parametrize("start", [0, FILE_HEAD_BYTES], ids=["with the file header", "frames only"])
def test_a_zeroed_region_that_was_synced_is_refused(tmp_path, cask, start, is_hole):
    cask.end_file()
    file = cask.files[1]
    cask.put(b"lost", b"x" * 3 * MIB)
    cask.flush()
    end = file.length
    cask.put(b"witness", b"1")
    abandon(cask)
    overwrite(file.path, start, bytes(end - start))
    if is_hole:
        copy_sparsely(file.path)
    with pytest.raises(Damaged, match="index 1 had been synced"):
        opened(tmp_path)
    assert any(finding.is_damage for finding in check(tmp_path))


@pytest.mark.parametrize("offset", [0, *range(AHEAD_BYTES - 4, AHEAD_BYTES + 1)])
def test_a_header_is_found_once_if_its_first_byte_is_in_the_range(offset):
    data = bytes(offset) + encode_head(7, offset, 100, 1, 1, 1, 0)
    for end in (offset + 1, offset + FRAME_HEAD_BYTES):
        assert [frame.offset for frame in find_headers(data, 7, 0, end)] == [offset]
    assert not list(find_headers(data, 7, 0, offset))
    assert not list(find_headers(data[:-1], 7, 0, len(data)))
