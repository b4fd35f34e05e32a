"""What is specific to the RocksDB engine. `tests/contract` covers the behavior that all engines share."""

from __future__ import annotations

import errno
import os
import random
import resource
import shutil
import subprocess
import sys
from collections import Counter
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import rocksdict

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.storage.batch import Batch
from respkv.storage.errors import Damaged, Failed, NewerFormat
from respkv.storage.fetching import Fetcher
from respkv.storage.opening import check_directory, open_engine, refuse_newer, unsupported_settings
from respkv.storage.rocksdb import metadata, rows
from respkv.storage.rocksdb.rocksdb import CLEARS_PER_MEMTABLE
from respkv.storage.rocksdb.throttle import DELAY_MAX_S, STEP_BYTES, STEP_DELAY_S, Throttle
from tests.support.damage import Damage
from tests.support.engine_data import ALL, FIRST, LARGE, LAYOUT, entry, fill_large_bucket, put, put_every_kind, run


def open_rocksdb(path: Path) -> Any:
    return open_engine(path, "rocksdb", **LAYOUT)


def written_store(path: Path) -> Path:
    with open_rocksdb(path) as engine:
        put_every_kind(engine)
    return next(path.glob("rocksdb-*"))


def current_manifest(path: Path) -> Path:
    """Returns the MANIFEST in use. RocksDB deletes the previous one in the background."""
    (store,) = path.glob("rocksdb-*")
    return store / (store / "CURRENT").read_text().strip()


def files_in(path: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


@pytest.mark.parametrize("fault", ["MANIFEST", "state", "store"])
def test_metadata_that_is_lost_twice_is_corruption_and_nothing_is_deleted(tmp_path: Path, fault: str) -> None:
    store = written_store(tmp_path)
    for copy in list(store.glob(f"*{checkedfile.COPY_SUFFIX}")):
        copy.unlink()
    if fault == "MANIFEST":  # RocksDB alone would open the state before the last flush
        manifest = current_manifest(tmp_path)
        os.truncate(manifest, manifest.stat().st_size - 20)
    elif fault == "store":
        shutil.rmtree(store)
    else:
        (store / fault).unlink()
    before = files_in(tmp_path)
    assert [finding.kind for finding in check_directory(tmp_path, **LAYOUT)] == ["damage"]
    with pytest.raises(Damaged):
        open_rocksdb(tmp_path)
    assert files_in(tmp_path) == before


def test_verification_notices_a_file_that_was_deleted_while_open(tmp_path: Path) -> None:
    store = written_store(tmp_path)
    with open_rocksdb(tmp_path) as engine:
        next(store.glob("*.sst")).unlink()
        with pytest.raises(Damaged, match="missing"):
            run(engine.verify())


@pytest.mark.parametrize("is_written_again", [False, True])
def test_verification_notices_a_manifest_that_was_truncated_while_open(tmp_path: Path, is_written_again: bool) -> None:
    with open_rocksdb(tmp_path) as engine:
        manifest = current_manifest(tmp_path)
        size_bytes = manifest.stat().st_size
        put(engine, b"0first")
        engine.sync_point().run()
        run(engine.verify())
        os.truncate(manifest, size_bytes if is_written_again else size_bytes + 20)
        if is_written_again:  # RocksDB continues at its old offset, which leaves a hole
            put(engine, b"0second")
            engine.sync_point().run()
        reported: list[Damaged] = []
        engine.on_damage = reported.append
        with pytest.raises(Damaged):
            run(engine.verify())
        assert [corruption.file for corruption in reported] == [manifest]


def is_corrupt(path: Path) -> bool:
    try:
        with open_rocksdb(path) as engine:
            run(engine.verify())
            engine.get(b"0absent")
    except Damaged:
        return True
    return False


@pytest.mark.slow
def test_verification_of_an_open_database_notices_every_byte_that_a_restart_would(tmp_path: Path) -> None:
    """The end of a table file has its filter, index, properties and footer, which RocksDB reads when it opens it."""
    table = next(written_store(tmp_path / "open").glob("*.sst"))
    intact, noticed = table.read_bytes(), 0
    closed = shutil.copytree(tmp_path / "open", tmp_path / "closed")  # an open database deletes files at any time
    with open_rocksdb(tmp_path / "open") as engine:
        for at in range(len(intact) - 1, max(0, len(intact) - 1500), -41):
            table.write_bytes(intact[:at] + bytes([intact[at] ^ 4]) + intact[at + 1 :])
            shutil.copy(table, closed / table.parent.name)
            if is_corrupt(shutil.copytree(closed, tmp_path / str(at))):
                noticed += 1
                with pytest.raises(Damaged) as raised:
                    run(engine.verify())
                assert table.parent in (raised.value.file, raised.value.file.parent)
    assert noticed > 20


def test_verification_accepts_files_that_are_compacted_meanwhile(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        for number in range(3):
            put(engine, b"0key %d" % number)
            engine.sync_point().run()
        for number, _ in enumerate(engine.verify()):
            put(engine, b"1key %d" % number)
            engine.sync_point().run()
            engine._database.compact(None, None)


def test_verification_accepts_the_manifest_during_flushes_and_compactions(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        for number in range(15):  # enough for automatic compactions, and for the MANIFEST to be replaced
            put(engine, b"%d" % (number % 3) * 60_000, expire_ms=5)
            engine.sync_point().run()
            run(engine.verify())
        assert engine.key_count(ALL) == 3


# RocksDB would loop forever with the GIL held, so the test needs a process that it can kill.
FLIP_RECORD_TYPE = """
import pathlib, sys
from respkv.storage.errors import Damaged
from respkv.storage.opening import open_engine

path, layout = pathlib.Path(sys.argv[1]), dict(buckets=1, bucket_of=len, hidden=range(0), groups=[])
with open_engine(path, "rocksdb", **layout) as engine:
    (store,) = path.glob("rocksdb-*")
    manifest = store / (store / "CURRENT").read_text().strip()
    data = bytearray(manifest.read_bytes())
    second_record = 7 + int.from_bytes(data[4:6], "little")
    data[second_record + 6] ^= 4
    manifest.write_bytes(data)
    try:
        list(engine.verify())
    except Damaged as corruption:
        print((corruption.file, corruption.offset) == (manifest, second_record))
try:
    open_engine(path, **layout)
except Damaged as corruption:
    print((corruption.file, corruption.offset) == (manifest, second_record))
"""


@pytest.mark.slow
def test_a_corrupt_record_type_in_the_manifest_is_reported_instead_of_hanging(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FLIP_RECORD_TYPE, str(tmp_path)]
    assert subprocess.check_output(command, timeout=100).split() == [b"True", b"True"]


def test_a_manifest_of_several_blocks_is_accepted(tmp_path: Path) -> None:
    key = b"0" * 40_000  # the MANIFEST stores each file's highest row key
    with open_rocksdb(tmp_path) as engine:
        put(engine, key, expire_ms=5)
    with open_rocksdb(tmp_path) as engine:
        assert current_manifest(tmp_path).stat().st_size > len(key)
        run(engine.verify())
        assert key in engine


def corrupt_table_file(path: Path) -> Path:
    """Creates a database in `path` that opens but has a corrupt block, and returns that block's file."""
    with open_rocksdb(path) as engine:
        put(engine, b"0a", b"0b", b"0c", value=LARGE)
    file = next(path.rglob("*.sst"))
    data = bytearray(file.read_bytes())
    data[len(LARGE) * 3 // 2] ^= 1  # in the second value, which opening does not read
    file.write_bytes(data)
    return file


def test_a_finding_repeats_neither_its_kind_nor_its_directory(tmp_path: Path) -> None:
    file = corrupt_table_file(tmp_path)
    (finding,) = check_directory(tmp_path, **LAYOUT)
    assert finding.file == file
    assert finding.detail.startswith("block checksum mismatch")
    assert "/" not in finding.detail


@pytest.mark.parametrize("first", ["append", "sync"])
def test_corruption_that_a_compaction_found_is_raised_by_every_later_write(tmp_path: Path, first: str) -> None:
    """A replica repairs itself after `Damaged`, but stops the node after `Failed`."""
    file = corrupt_table_file(tmp_path)
    with open_rocksdb(tmp_path) as engine:
        reported: list[Damaged] = []
        engine.on_damage = reported.append
        put(engine, b"0new")
        engine.reclaim(wholly=True)
        run(engine.maintain())
        writes = {"append": lambda: put(engine, b"0new"), "sync": lambda: engine.sync_point().run()}
        for name in (first, "append", "sync"):
            with pytest.raises(Damaged):
                writes[name]()
        assert {corruption.file for corruption in reported} == {file}


def test_closing_ignores_corruption_that_only_a_compaction_has_found(tmp_path: Path) -> None:
    """A replica closes its engine to install a snapshot, and an exception would stop the node."""
    corrupt_table_file(tmp_path)
    engine = open_rocksdb(tmp_path)
    put(engine, b"0new")
    engine.reclaim(wholly=True)
    run(engine.maintain())
    engine.close()
    assert engine.closed
    assert [finding.kind for finding in check_directory(tmp_path, **LAYOUT)] == ["damage"]


def test_a_scan_does_not_step_over_the_tombstones_of_emptied_buckets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_on_tombstones(new_options: Any = rocksdict.ReadOptions) -> Any:
        options = new_options()
        options.set_max_skippable_internal_keys(10)
        return options

    layout: Any = {"buckets": 1000, "bucket_of": int, "hidden": range(0), "groups": []}
    keys = [b"%d" % bucket for bucket in range(1000)]
    with open_engine(tmp_path, "rocksdb", **layout) as engine:
        put(engine, *keys, expire_ms=5)
        with entry(engine) as batch:
            for key in keys[100:500] + keys[600:]:
                batch.remove(key)
        monkeypatch.setattr(rocksdict, "ReadOptions", fail_on_tombstones)
        assert list(engine) == list(engine.expiring(range(1000))) == keys[:100] + keys[500:600]


def test_repeated_clears_do_not_accumulate_range_tombstones_in_the_memtable(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        for _ in range(CLEARS_PER_MEMTABLE + 2):
            put(engine, b"0key")
            with entry(engine) as batch:
                batch.clear()
        assert engine._database.statistic("num-entries-active-mem-table") < CLEARS_PER_MEMTABLE


def test_a_write_does_not_look_up_a_key_that_was_just_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0read", b"0unread")
        get_all, looked_up = engine._database.get_all, []
        monkeypatch.setattr(engine._database, "get_all", lambda keys: looked_up.extend(keys) or get_all(keys))
        engine.get(b"0read")
        put(engine, b"0read", b"0unread", b"0new")
        assert [row_key[rows.KEY_AT :] for row_key in looked_up] == [b"0unread", b"0new"]
        assert len(engine) == 3


def test_a_key_that_was_read_before_its_entry_cleared_it_counts_as_new(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0read", b"0unread")
        size_bytes = engine.measure_data()
        engine.get(b"0read")
        with entry(engine) as batch:
            batch.clear()
            batch.put_strings([b"0read", b"0unread"], [b"value"] * 2)
        assert (len(engine), engine.measure_data()) == (2, size_bytes)


def test_searches_for_due_keys_do_not_reread_those_of_other_buckets(tmp_path: Path) -> None:
    def search() -> list[list[bytes]]:
        """Each list is the result of one read."""
        return list(engine.deadlines.due_in(range(1), 9))

    with open_rocksdb(tmp_path) as engine:
        put(engine, *[b"1:%d" % number for number in range(2500)], expire_ms=5)
        put(engine, b"0late", expire_ms=7)
        assert search() == [[], [], [b"0late"]]
        run(engine.maintain())
        assert search() == [[b"0late"]]
        put(engine, b"0early", expire_ms=3)
        assert search() == search() == [[b"0early"], [], [b"0late"]]


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    checkedfile.write(written_store(tmp_path) / "state", {"format": 2}, Disk())
    for use in (refuse_newer, open_rocksdb):
        with pytest.raises(NewerFormat):
            use(tmp_path)


@pytest.mark.slow
def test_counts_are_restored_from_any_position_among_the_summaries(tmp_path: Path) -> None:
    cycle = metadata.SUMMARIES_MAX
    for index, end in pairwise([0, 1, 2, cycle - 1, cycle, cycle + 1, cycle + 2, 2 * cycle, 2 * cycle + 1]):
        with open_rocksdb(tmp_path) as engine:
            assert (engine.applied, engine.key_count(ALL), engine.expiring_count) == (index, index, index // 2)
            for number in range(index, end):
                put(engine, b"%d:%d" % (number % 8, number), expire_ms=number % 2)
    assert check_directory(tmp_path, **LAYOUT) == []


def test_deleted_cleared_and_uncommitted_values_leave_no_rows(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        put_every_kind(engine)
        with entry(engine) as batch:
            batch.clear(b"4")
            for key in (b"0plain", b"2large", b"3patched"):
                batch.delete(key)
        batch = Batch(engine)
        batch.put_long(0, b"0interrupted", [memoryview(LARGE)])
        next(engine.append_in_slices(engine.applied + 1, 1, 0, *batch.in_parts()))()
    with open_rocksdb(tmp_path) as engine:
        assert {row_key[:1] for row_key in engine._database.keys(b"", rows.END, 99)} == {rows.COUNTS, rows.SUMMARIES}


def test_a_snapshot_does_not_flush(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        put_every_kind(engine)
        engine.snapshot().close()
        assert not list(tmp_path.rglob("*.sst"))


@pytest.mark.parametrize(("code", "raised"), [(errno.EIO, Failed), (errno.ENOSPC, OSError)])
def test_a_write_after_a_failed_flush_names_its_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, raised: type[Exception]
) -> None:
    def flush() -> None:
        raise OSError(code, "the flush failed")

    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0first")
        monkeypatch.setattr(engine._database, "flush", flush)
        with pytest.raises(OSError, match="the flush failed"):
            engine.sync_point().run()
        with pytest.raises(raised, match="the flush failed"):
            put(engine, b"0second")


def test_a_database_on_a_full_disk_opens_for_reading(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(*_args: Any) -> Any:
        monkeypatch.undo()
        raise RuntimeError(f"IO error: While appending to file: MANIFEST-000009: {os.strerror(errno.ENOSPC)}")

    def open_read_only(*args: Any) -> Any:
        monkeypatch.setattr(rocksdict, "Rdict", fail_once)  # the engine checks the files before it opens for writing
        return open_database(*args)

    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0first")
    open_database = rocksdict.Rdict
    monkeypatch.setattr(rocksdict, "Rdict", open_read_only)
    with open_rocksdb(tmp_path) as engine:
        assert b"0first" in engine
        with pytest.raises(OSError, match="No space left"):
            put(engine, b"0second")
    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0second")


def test_a_path_that_is_not_utf8_is_not_corruption(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="needs a path that is valid UTF-8"):
        open_rocksdb(tmp_path / os.fsdecode(b"\xff"))


def test_a_database_that_a_frozen_view_keeps_alive_opens_for_reading(tmp_path: Path) -> None:
    """A replica reopens its engine when a full disk has space again, whatever is still reading the old one."""
    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0first")
        view = engine.freeze(ALL)
    with open_rocksdb(tmp_path) as engine:
        assert b"0first" in engine
        with pytest.raises(OSError, match="until a read has ended") as raised:
            put(engine, b"0second")
        assert is_out_of_space(raised.value)
        assert [each.key for each in view] == [b"0first"]
        view.close()
    with open_rocksdb(tmp_path) as engine:
        put(engine, b"0second")
        assert engine.key_count(ALL) == 2


@pytest.mark.slow
def test_estimates_in_a_large_bucket_are_close(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        keys = fill_large_bucket(engine, expire_ms=5)
        put(engine, *keys[::2], expire_ms=9)
        assert engine.deadlines.estimate_due(FIRST, 5) == pytest.approx(len(keys) / 2, rel=0.3)
        assert len({engine.key_at(FIRST, position) for position in range(0, len(keys), 100)}) > len(keys) // 110


def test_writes_are_delayed_in_proportion_to_the_backlog_and_never_for_long() -> None:
    statistics, delays = Counter[str](), list[float]()
    throttle = Throttle(statistics.__getitem__, Fetcher(), delays.append)
    for files in (30, 60, 1000):
        statistics["num-files-at-level0"] = files
        throttle.wrote(STEP_BYTES)
    assert delays == [STEP_DELAY_S, DELAY_MAX_S]


def test_the_entries_of_one_loop_iteration_share_the_longest_delay() -> None:
    delays, deferred = list[float](), list[Any]()
    fetcher: Any = SimpleNamespace(is_started=True, defer=deferred.append)
    throttle = Throttle(lambda _name: 8, fetcher, delays.append)
    for iterations in (1, 2):
        for _ in range(128):
            throttle.wrote(STEP_BYTES)
        assert sum(delays) == pytest.approx(iterations * DELAY_MAX_S)
        deferred.pop()()


def test_compactions_do_not_queue_whole_files_and_the_kernel_reads_ahead(tmp_path: Path) -> None:
    in_effect = max(written_store(tmp_path).glob("OPTIONS-*")).read_text().split()
    assert {"strict_bytes_per_sync=true", "advise_random_on_open=false"} <= set(in_effect)


def test_only_rocksdb_has_unsupported_settings() -> None:
    assert not unsupported_settings("bitcask")
    assert set(unsupported_settings("rocksdb")) == {"maxmemory", "maxmemory-policy"}


@pytest.mark.parametrize("damage", [Damage.BIT, Damage.TRUNCATED])
def test_a_corrupt_manifest_does_not_replace_its_second_copy(tmp_path: Path, damage: Damage) -> None:
    written_store(tmp_path)
    with open_rocksdb(tmp_path) as engine:
        run(engine.maintain())
        damage.apply(current_manifest(tmp_path), 30)
        run(engine.maintain())
        put(engine, b"0new")
        keys = sorted(engine)
    for _ in range(2):
        with open_rocksdb(tmp_path) as engine:
            assert sorted(engine) == keys
    assert check_directory(tmp_path, **LAYOUT) == []


@pytest.mark.parametrize(
    ("call", "kind"),
    [("pread offset 9 len 9", Damaged), ("appending to file", OSError), ("fdatasync", OSError)],
)
def test_only_a_failed_read_is_corruption(tmp_path: Path, call: str, kind: type[Exception]) -> None:
    with open_rocksdb(tmp_path) as engine:
        error = Exception(f"IO error: While {call}: 000009.sst: {os.strerror(errno.EIO)}")
        assert isinstance(engine._database._translate(error), kind)


def test_a_corrupt_value_at_the_start_of_a_section_does_not_prevent_opening(tmp_path: Path) -> None:
    values = {b"%d" % bucket: random.Random(bucket).randbytes(9000) for bucket in ALL}
    with open_rocksdb(tmp_path) as engine:
        for key, value in values.items():
            put(engine, key, value=value)
    (table,) = tmp_path.glob("*/*.sst")
    for value in list(values.values())[1:]:
        Damage.BIT.apply(table, table.read_bytes().index(value[4000:4100]))
    with open_rocksdb(tmp_path) as engine:
        assert engine.get(b"0").value == values[b"0"]


def test_the_second_copies_wait_for_a_free_descriptor(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        put_every_kind(engine)
        *_, repair_copies = engine.verify()
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            repair_copies()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_an_unverified_cursor_notices_a_truncated_file(tmp_path: Path) -> None:
    with open_rocksdb(tmp_path) as engine:
        fill_large_bucket(engine)
    with open_rocksdb(tmp_path) as engine:
        database = engine._database
        assert database.keys(rows.HEADS, rows.END, 1)  # caches the index, which is read differently
        for table in tmp_path.rglob("*.sst"):
            os.truncate(table, 0)
        with pytest.raises(Damaged, match="truncated block read"), database.cursor(rows.END, verifies=False) as cursor:
            list(cursor.rows(rows.HEADS))
