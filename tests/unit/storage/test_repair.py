"""With `repairs_files`, a corrupt byte costs at most the record that it is in, and the file is then replaced."""

from __future__ import annotations

import errno
import shutil
from contextlib import suppress
from unittest.mock import patch

import pytest

from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from respkv.storage.errors import Damaged
from respkv.storage.unreadable import current_copies, mark
from tests.support.casks import abandon, contents, keep_up
from tests.support.damage import BLOCK_BYTES, Damage, read_errors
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


def flipped_copy(original, path, name, at, bit=None):
    shutil.rmtree(path, ignore_errors=True)
    shutil.copytree(original, path)
    data = bytearray((path / name).read_bytes())
    data[at] ^= 1 << (at % 7 if bit is None else bit)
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


def test_a_scrub_finds_further_corruption_in_a_file_that_has_a_lost_key(tmp_path):
    found, keys = [], (b"first", b"second")
    cask = opened(tmp_path, found.append)
    batch = cask.batch()
    for key in keys:
        batch.put(key, b"v" * 70)
    cask.commit(batch, 1, 1, 1)
    cask.flush()
    path = cask.files[0].path
    for key in keys:
        with path.open("r+b") as file:
            file.seek(file.read().index(key + b"v") + 20)
            file.write(b"x")
        with suppress(Damaged):
            for task in filter(None, cask.verify()):
                task()
        keep_up(cask)
        assert key in {corruption.key for corruption in found}
    abandon(cask)


def test_a_corrupt_key_log_costs_nothing(tmp_path):
    state, _ = write_files(tmp_path / "original")
    key_log = max((tmp_path / "original").glob("*.keys.hint"))
    for at in range(0, key_log.stat().st_size, 3):
        flipped_copy(tmp_path / "original", tmp_path / "copy", key_log.name, at)
        cask = opened(tmp_path / "copy")
        assert (cask.corrupt_files, contents(cask)) == ([], state), at
        cask.close()


def assert_repaired_without_loss(path, state):
    found = []
    cask = opened(path, found.append)
    assert (repair(cask, found, state), cask.corrupt_files, contents(cask)) == (set(), [], state)
    cask.close()
    assert check(path) == []


@pytest.mark.parametrize("at", [0, 9, 16, 60], ids=["magic", "salt", "id", "crc"])
@pytest.mark.parametrize("position", [0, 1, 2], ids=["hinted", "sealed", "active"])
def test_a_file_header_is_rebuilt_although_the_list_of_its_keys_is_corrupt_too(tmp_path, position, at):
    state, sizes = write_files(tmp_path / "original")
    cask = opened(tmp_path / "original")
    for _ in range(3):  # the later frames of the active file then show that its first one was synced
        cask.commit(cask.batch(), cask.applied + 1, 1, cask.clock_ms)
        cask.flush()
    abandon(cask)
    name, path = list(sizes)[position], tmp_path / "copy"
    flipped_copy(tmp_path / "original", path, name, at)
    for key_list in path.glob(name.replace("data", "*hint")):
        key_list.write_bytes(b"?" + key_list.read_bytes()[2:])
    assert_repaired_without_loss(path, state)


def write_one_file(path, value=b"value"):
    cask = opened(path)
    batch = cask.batch()
    batch.put(b"key", value)
    cask.commit(batch, 1, 1, 1)
    cask.flush()
    written = contents(cask)
    abandon(cask)
    return written


@pytest.mark.parametrize("at", range(8, 16))
def test_the_salt_of_the_only_file_is_recovered(tmp_path, at):
    state = write_one_file(tmp_path / "original")
    flipped_copy(tmp_path / "original", tmp_path / "copy", "000001.0.data", at)
    assert_repaired_without_loss(tmp_path / "copy", state)


@pytest.mark.parametrize(
    ("position", "at", "reason"),
    [
        (0, 0, "the file header is corrupt"),
        (0, 70, "a frame header is corrupt"),
        (0, 200, "a record is corrupt"),
        (1, 200, "a record is corrupt"),
        (2, 0, "the file header is corrupt"),
        (2, -1, "a record is corrupt"),
    ],
)
def test_check_reports_one_corrupt_byte_once_and_says_that_it_will_be_repaired(tmp_path, position, at, reason):
    _, sizes = write_files(tmp_path / "original")
    name = list(sizes)[position]
    flipped_copy(tmp_path / "original", tmp_path / "copy", name, at % sizes[name])
    [finding] = [each for each in check(tmp_path / "copy") if each.kind != "hint"]
    assert (finding.file.name, finding.kind) == (name, "damage")
    assert finding.detail.startswith(f"{reason}; the node repairs this")


def test_check_promises_no_repair_if_the_keys_of_a_corrupt_record_are_unknown(tmp_path):
    write_files(tmp_path / "original")
    flipped_copy(tmp_path / "original", tmp_path / "copy", "000001.0.data", 200)
    (tmp_path / "copy/000001.0.hint").unlink()
    assert [each.detail for each in check(tmp_path / "copy")] == ["a record is corrupt"]


def test_a_marker_accepts_the_current_value_and_no_earlier_one(tmp_path):
    """One bit turns the counter's 5 into the 4 of a replica that lags."""
    write_one_file(tmp_path / "current", b"5")
    write_one_file(tmp_path / "lagging", b"4")
    with opened(tmp_path / "current") as current, opened(tmp_path / "lagging") as lagging:
        end = current.files[0].length
        for at in range(end - current.stored_bytes(b"key"), end):
            flipped_copy(tmp_path / "current", tmp_path / "copy", "000001.0.data", at, bit=0)
            with opened(tmp_path / "copy") as marked:
                mark(marked, [b"key"])
                assert current_copies(lagging, marked, [b"key"]) == {}, at
                assert current_copies(current, marked, [b"key"]) == {b"key": [current.get(b"key")]}, at


def test_a_later_key_log_shows_that_a_file_without_a_header_is_no_torn_tail(tmp_path):
    cask = opened(tmp_path)
    while len(cask.files) < 3:  # with a single sync, so that no frame shows that another is durable
        batch = cask.batch()
        batch.put(b"key:%d" % cask.applied, bytes(300))
        cask.commit(batch, cask.applied + 1, 1, 1)
    cask.flush()
    second = cask.files[1]
    abandon(cask)
    second.path.write_bytes(bytes(second.size))
    second.key_log_path.unlink()
    with pytest.raises(Damaged, match=r"000003\.0\.data, had been synced"):
        opened(tmp_path)


@pytest.mark.parametrize("block", [0, 2])
def test_a_start_continues_past_an_unreadable_block(tmp_path, block):
    options, found = {"segment_bytes": 1 << 15, "repairs_files": True, "merge_dead_ratio": 1.0}, []
    with Bitcask(tmp_path, disk=FaultDisk(), **options) as cask:
        for number in range(50):
            cask.put(b"%d" % number, b"v" * 1000)
        state = contents(cask)
    with read_errors():
        Damage.UNREADABLE.apply(cask.files[-1].path, block * BLOCK_BYTES)
        with Bitcask(tmp_path, disk=FaultDisk(), on_damage=found.append, **options) as cask:
            assert 0 < len(repair(cask, found, state)) <= 5
            assert contents(cask) == state
        assert check(tmp_path) == []


def test_a_file_with_a_bad_sector_can_be_kept_without_hard_links(tmp_path):
    file, content = tmp_path / "file", b"v" * (3 * BLOCK_BYTES - 1)
    file.write_bytes(content)
    with read_errors(), patch("os.link", side_effect=OSError(errno.EPERM, "")):
        Damage.UNREADABLE.apply(file, BLOCK_BYTES)
        FaultDisk().link(file, tmp_path / "kept")
    assert (tmp_path / "kept").read_bytes() == Damage.ZEROED.of(content, BLOCK_BYTES)
