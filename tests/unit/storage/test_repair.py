"""With `repairs_files`, a corrupt byte costs at most the record that it is in, and the file is then replaced."""

from __future__ import annotations

import shutil
from contextlib import suppress

import pytest

from respkv.storage import Bitcask, Damaged, check
from tests.support.casks import abandon, contents, keep_up
from tests.support.fault_disk import FaultDisk


def opened(path, on_damage=lambda _: None):
    options = {"segment_bytes": 1024, "buckets": 8, "merge_dead_ratio": 1.0, "repairs_files": True}
    return Bitcask(path, disk=FaultDisk(), on_damage=on_damage, **options)


def write_files(path):
    """Writes a file with a hint, a sealed one without, and an active one. Returns the contents and the files' sizes."""
    cask, number = opened(path), 0
    while len(cask.files) < 3:
        number += 1
        batch = cask.batch()
        batch.put(b"key:%d" % number, b"v" * 70, expire_ms=number % 2 * 1000)
        batch.put(b"same", b"%d" % number, type=1 + number % 2)
        if number % 3 == 0:
            batch.delete(b"key:%d" % (number // 3))
        cask.commit(batch, number, 1, number)
        cask.flush()
        if not cask.files[0].hinted:
            keep_up(cask)
    assert [file.hinted for file in cask.files] == [True, False, False]
    written = contents(cask), {file.path.name: file.length for file in cask.files}
    abandon(cask)
    return written


def flipped_copy(original, path, name, at):
    shutil.rmtree(path, ignore_errors=True)
    shutil.copytree(original, path)
    data = bytearray((path / name).read_bytes())
    data[at] ^= 1 << at % 7
    (path / name).write_bytes(data)


def repair(cask, found, state):
    """Does what a replica does: it scrubs the files, and overwrites the unreadable keys, which it returns."""
    with suppress(Damaged):
        for task in filter(None, cask.verify()):
            task()
    keep_up(cask)
    unreadable = {corruption.key for corruption in found} - {None}
    for key in state.keys() - unreadable:
        assert cask.get(key) == state[key]
    for key in unreadable:
        with pytest.raises(Damaged):
            cask.get(key)
        batch = cask.batch()
        batch.put(key, state[key].value, type=state[key].type, expire_ms=state[key].expire_ms)
        cask.commit(batch, cask.applied + 1, 1, cask.clock_ms)
    cask.flush()
    keep_up(cask)
    keep_up(cask)
    return unreadable


@pytest.mark.slow
@pytest.mark.parametrize("position", [0, 1, 2], ids=["hinted", "sealed", "active"])
def test_any_byte_is_repaired(tmp_path, position):
    state, sizes = write_files(tmp_path / "original")
    name, path, costs = list(sizes)[position], tmp_path / "copy", set()
    for at in [*range(130), *range(130, sizes[name], 11)]:  # every byte of the file's header and first frame header
        flipped_copy(tmp_path / "original", path, name, at)
        found = []
        cask = opened(path, found.append)
        costs.add(len(repair(cask, found, state)))
        assert (cask.corrupt_files, contents(cask)) == ([], state), at
        cask.close()
        assert check(path) == [], at
        cask = opened(path)
        assert contents(cask) == state, at
        cask.close()
    assert costs == {0, 1}


def test_a_corrupt_key_log_costs_nothing(tmp_path):
    state, _ = write_files(tmp_path / "original")
    key_log = max((tmp_path / "original").glob("*.keys.hint"))
    for at in range(0, key_log.stat().st_size, 3):
        flipped_copy(tmp_path / "original", tmp_path / "copy", key_log.name, at)
        cask = opened(tmp_path / "copy")
        assert (cask.corrupt_files, contents(cask)) == ([], state), at
        cask.close()
