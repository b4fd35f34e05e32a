"""Index files shorten the build after a restart, and never change a result or harm the node."""

from __future__ import annotations

import asyncio
import errno
import json
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from respkv.search import saving
from respkv.search.index import exporting
from respkv.search.index.core import Index
from respkv.shard.replica.index_files import _Frames, _header
from respkv.shard.replica.quarantine import index_files_in, quarantine_directory, quarantine_files
from respkv.system.clock import SYSTEM_CLOCK
from tests.scenarios.search.support import CREATE, RED, SMALL_STEPS, add_red, found, indexes_of, red, stall_indexing
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES, trim_logs
from tests.support.fault_disk import Call, FaultDisk

TUNABLES = replace(SMALL_STEPS, index_save_bytes_min=0, index_save_every_s=1)
KEYS = sorted(f"doc:{number}" for number in range(40))


@contextmanager
def saved_cluster(nodes: int = 1, **options: Any) -> Iterator[Sim]:
    """A cluster whose nodes have saved an index of the red documents `KEYS`."""
    with Sim(nodes=nodes, tunables=TUNABLES, **options) as sim:
        add_red(sim, len(KEYS))
        sim.call("a", CREATE)
        wait_saved(sim)
        yield sim


@pytest.fixture
def sim() -> Iterator[Sim]:
    with saved_cluster() as sim:
        yield sim


def wait_saved(sim: Sim) -> None:
    sim.wait_caught_up()
    replicas = [replica for name in sim.running for replica in sim[name].replicas.values()]
    sim.run_until(
        lambda: not any(each.machine.indexes.has_work or each.index_files.is_save_pending for each in replicas)
    )


def files(sim: Sim, name: str = "a") -> list[Path]:
    return sorted(index_files_in(sim[name].disk.root / "shard-0"))


def is_index_file(call: Call) -> bool:
    return ".index" in call.path.name


def restart(sim: Sim, name: str = "a", *, power: bool = False) -> int:
    """Restarts a node, waits for its indexes, and returns how many documents were analyzed meanwhile."""
    if sim[name].up:
        sim.kill(name, power=power)
    with patch.object(Index, "analyze", autospec=True, side_effect=Index.analyze) as analyze:
        sim.start(name)
        sim.run_until(lambda: sim[name].replicas and not indexes_of(sim, name).is_building)
        sim.run_until(lambda: sim[name].accepts_clients)
        sim.wait_caught_up()
    return analyze.call_count


@contextmanager
def stopped(sim: Sim) -> Iterator[None]:
    sim.kill("a")
    yield
    sim["a"].disk.adopt_files()


def restart_with(sim: Sim, path: Path, content: bytes) -> int:
    with stopped(sim):
        path.write_bytes(content)
    return restart(sim)


def make_blue(sim: Sim, keys: list[str]) -> None:
    sim.connect("a").pipeline(*(f"HSET {key} color blue" for key in keys))


@finds("loaded_documents_trusted", "loaded_documents_kept")
def test_a_restart_indexes_only_what_has_changed_since_the_save() -> None:
    with saved_cluster(**SMALL_FILES) as sim:
        (path,) = files(sim)
        stale = path.read_bytes()
        sim.connect("a").pipeline("HSET doc:0 color blue", "DEL doc:1", "SET doc:10 text", "HSET doc:x color red")
        sim.connect("a").pipeline("HSET doc:2 other field", "HSET doc:3 size large")
        trim_logs(sim)
        assert restart_with(sim, path, stale) == 3
        assert red(sim) == sorted({*KEYS, "doc:x"} - {"doc:0", "doc:1", "doc:10", "doc:3"})
        assert sim.info("a", "search")["search_indexing_failures"] == "1"


@pytest.mark.slow
@pytest.mark.parametrize("power", [False, True])
def test_a_follower_loads_its_file_after_a_crash(power: bool) -> None:
    with saved_cluster(3) as sim:
        sim.run_until(lambda: sim.replica("b").engine.synced == sim.replica("b").engine.applied, seconds=15)
        assert restart(sim, "b", power=power) == 0
        assert [each["documents"] for each in sim.events("index_loaded", on="b")] == [len(KEYS)]
        sim.transfer(0, "b")
        assert red(sim, "b") == KEYS


def test_a_power_loss_may_leave_the_data_behind_the_file(sim: Sim) -> None:
    engine = sim.replica("a").engine
    sim.run_until(lambda: engine.synced == engine.applied)
    make_blue(sim, KEYS[:5])
    keys = add_red(sim, 5, "doc:new")
    wait_saved(sim)
    assert engine.synced < engine.applied
    assert restart(sim, power=True) <= 15
    assert red(sim) == KEYS[5:] + keys


@pytest.mark.slow
def test_the_file_also_shortens_the_build_after_a_snapshot() -> None:
    with saved_cluster(3, **SMALL_FILES) as sim:
        sim.isolate("c", notice=True)
        sim.connect("a").pipeline("HSET doc:0 color blue", "DEL doc:1")
        trim_logs(sim, "ab", force=True)
        sim.heal()
        sim.run_until("index_loaded", on="c")
        assert sim.events("snapshot_installed", on="c")
        wait_saved(sim)
        sim.transfer(0, "c")
        assert red(sim, "c") == KEYS[2:]


@finds("changes_during_save_ignored")
def test_documents_may_change_during_a_save() -> None:
    export, ends = Index.export, []

    def export_and_note(index: Index, check: Any) -> Iterator[bytes]:
        yield from export(index, check)
        ends.append(index)
        while ends:
            suspender.before_slow_step()

    with saved_cluster() as sim, patch.object(Index, "export", export_and_note):
        suspender = sim.replica("a").index_files._suspender
        make_blue(sim, KEYS[:5])
        sim.run_until(lambda: ends)
        sim.connect("a").pipeline(f"HSET {KEYS[0]} color red", f"HSET {KEYS[5]} color blue", RED)
        ends.clear()
        sim.run_until("index_saved", seconds=1)
        assert (restart(sim), red(sim)) == (2, [KEYS[0], *KEYS[6:]])


@pytest.mark.slow
def test_a_saved_write_that_was_never_committed_is_undone() -> None:
    with saved_cluster(3) as sim:
        stall_indexing(sim, "a")
        sim.isolate("a")
        sim.send("a", "MULTI", *(f"HSET {key} color blue" for key in KEYS[:5]), RED, "EXEC")
        sim.elect("b")
        sim.run_until(lambda: not sim.replica("a").index_files.is_save_pending)
        sim.kill("a")
        sim.heal()
        assert restart(sim) == 5
        sim.transfer(0, "a")
        assert red(sim) == KEYS


@finds("confirmed_documents_not_tracked")
def test_loaded_documents_and_their_fields_still_expire() -> None:
    with saved_cluster() as sim:
        sim.connect("a").pipeline("PEXPIRE doc:0 5000", "HSET doc:1 size 1", "HPEXPIRE doc:1 5000 FIELDS 1 color")
        make_blue(sim, KEYS[-5:])
        wait_saved(sim)
        assert restart(sim) == 0
        sim.call("a", "DEBUG SET-ACTIVE-EXPIRE 0")
        assert red(sim) == KEYS[:-5]
        sim.run(5)
        assert red(sim) == KEYS[2:-5]


@finds("content_hash_omits_deltas")
def test_a_delta_of_a_json_document_and_a_page_of_a_large_hash_count_as_changes() -> None:
    with saved_cluster() as sim:
        wire, text = sim.connect("a"), json.dumps({"color": "red", "size": 1, "filler": "x" * 2000})
        wire.pipeline(["JSON.SET", "json:1", "$", text], "JSON.SET json:1 $.size 2")
        wire.pipeline(*(["HSET", key, "filler", "x" * 20_000] for key in KEYS[:2]))
        sim.call("a", "FT.CREATE json ON JSON PREFIX 1 json: SCHEMA $.color AS color TAG")
        wait_saved(sim)
        stall_indexing(sim, "a")
        wire.pipeline(["JSON.SET", "json:1", "$.color", '"tan"'], "HSET doc:0 color tan")
        assert (restart(sim), len(sim.events("index_loaded"))) == (2, 2)
        assert (red(sim), found(sim.call("a", RED.replace("docs", "json")))) == (KEYS[1:], [])


@pytest.mark.slow
def test_a_graph_is_saved_once_it_is_complete_and_needs_no_work_after_a_restart() -> None:
    with Sim(nodes=1, tunables=TUNABLES) as sim:
        vectors = {f"doc:{number}": struct.pack("<2f", number, number % 7) for number in range(300)}
        sim.connect("a").pipeline(*(["HSET", key, "v", vector] for key, vector in vectors.items()))
        sim.call("a", "FT.CREATE docs SCHEMA v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2")
        wait_saved(sim)
        assert restart(sim) == 0
        assert not indexes_of(sim, "a").has_work
        nearest = ["FT.SEARCH", "docs", "*=>[KNN 1 @v $v]", "PARAMS", 2, "v", vectors["doc:77"], "NOCONTENT"]
        assert found(sim.call("a", [*nearest, "DIALECT", 2])) == ["doc:77"]


@finds("index_file_not_verified")
def test_a_corrupt_or_incomplete_file_is_ignored_and_replaced() -> None:
    with saved_cluster() as sim:
        (path,) = files(sim)
        intact = path.read_bytes()
        flipped = intact[:-9] + bytes([intact[-9] ^ 1]) + intact[-8:]
        for content in (flipped, b"", intact[:-8], intact[: len(intact) // 2], bytes(len(intact))):
            assert (restart_with(sim, path, content), red(sim)) == (len(KEYS), KEYS)
        assert len(sim.events("index_file_ignored")) == 5
        wait_saved(sim)
        assert restart(sim) == 0


def test_the_file_of_another_version_or_definition_is_ignored(sim: Sim) -> None:
    (path,) = files(sim)
    other_version = _header(indexes_of(sim, "a").started[0].definition).replace(saving.CODE_VERSION, bytes(16))
    frames = _Frames(path, FaultDisk())
    payloads = [frames.read(), *iter(frames.read, b""), b""]
    for header in (other_version, payloads[0].replace(b"doc:", b"dog:")):
        with stopped(sim):
            path.unlink()
            _Frames(path, FaultDisk()).write([header, *payloads[1:]])
        assert restart(sim) == len(KEYS)
    assert ["another version" in each["reason"] for each in sim.events("index_file_ignored")] == [True, True]


def test_the_code_version_covers_the_stemmer_and_the_analysis() -> None:
    read = Path.read_bytes
    with patch.object(Path, "read_bytes", lambda path: read(path) + b"#" * (path.name == "language.py")):
        other_analysis = saving._code_version()
    with patch.object(saving.metadata.Distribution, "version", property(lambda each: each.name == "PyStemmer")):
        other_stemmer = saving._code_version()
    assert saving.CODE_VERSION not in (other_analysis, other_stemmer)


def test_an_index_is_saved_again_only_after_a_share_of_it_has_changed(sim: Sim) -> None:
    for size in range(5):
        sim.call("a", f"HSET doc:0 size {size}")
        sim.run(1)
    restart(sim)
    sim.run(3)
    assert (len(sim.events("index_saved")), sim.info("a", "search")["search_save_pending"]) == (1, "0")
    make_blue(sim, KEYS[:5])
    sim.run_until("index_saved")


def test_writes_do_not_wait_for_a_load_or_a_save(sim: Sim) -> None:
    sim.restart("a")
    sim.run_until(lambda: sim["a"].replicas)
    worker = sim.replica("a").index_files._worker
    run = worker.run

    async def delayed(job: Any, **options: Any) -> None:
        await asyncio.sleep(2 if "is_slow" in options else 0)
        await run(job, **options)

    worker.run = delayed
    sim.run_until(lambda: sim["a"].accepts_clients)
    keys = add_red(sim, 50, "doc:early") + add_red(sim, 50, "doc:more")
    assert not sim.events("index_loaded")
    sim.run_until("index_loaded", seconds=120)
    sim.run_until(lambda: sim.replica("a").index_files._is_saving)
    keys += add_red(sim, 50, "doc:late")
    assert (red(sim), len(sim.events("index_saved"))) == (sorted(KEYS + keys), 1)


@pytest.mark.parametrize(
    ("method", "code"),
    [("create", errno.EMFILE), ("write", errno.EFBIG), ("sync", errno.EIO), ("rename", errno.EIO)],
)
def test_a_failed_save_keeps_the_old_file_and_is_repeated(sim: Sim, method: str, code: int) -> None:
    before = files(sim)
    with sim["a"].disk.fail(method, code, when=is_index_file) as fault:
        make_blue(sim, KEYS[:5])
        sim.run_until(lambda: fault.hits == 2)
        sim.run(0.1)
        assert (files(sim), len(sim.events("index_save_failed")), red(sim)) == (before, 1, KEYS[5:])
    wait_saved(sim)
    assert not sim.events("replica_halted")
    assert restart(sim) == 0


def test_a_file_that_cannot_be_read_or_deleted_does_not_stop_the_node(sim: Sim) -> None:
    with sim["a"].disk.fail("read unlink", when=is_index_file):
        assert (restart(sim), red(sim)) == (len(KEYS), KEYS)
        sim.call("a", "FT.DROPINDEX docs")
        sim.run(2)
    sim.run_until(lambda: not files(sim))


@finds("index_files_fill_disk")
def test_the_files_give_way_before_the_disk_is_nearly_full() -> None:
    with saved_cluster(disk_headroom_bytes=100 << 20) as sim:
        sim["a"].disk.reported_free_bytes = 150 << 20
        sim.run(3)
        assert not files(sim)
        assert len(sim.events("index_save_failed")) == 1
        assert not sim.events("disk_nearly_full")
        sim["a"].disk.reported_free_bytes = 1 << 30
        sim.run_until("index_saved")


@pytest.mark.parametrize("suffix", [".new", ".data"])
def test_saving_pauses_after_a_quota_was_reached(suffix: str) -> None:
    with saved_cluster(3, engine="bitcask") as sim:
        fault = sim["b"].disk.fail("write", errno.EDQUOT, when=lambda call: call.path.suffix == suffix, times=1)
        make_blue(sim, KEYS[:5])
        sim.run(5)
        assert (fault.hits, len(sim.events("index_saved", on="b"))) == (1, 1)
        assert len(files(sim, "b")) == (suffix == ".new")  # a halted replica needs the space


@pytest.mark.slow
def test_the_files_of_a_dropped_replica_are_deleted() -> None:
    with saved_cluster(3, shards=2) as sim:
        path = sim["a"].disk.root / "shard-1"
        assert index_files_in(path)
        sim.operate("REMOVE-SHARD 1")
        sim.run_until(lambda: not path.exists())
        assert red(sim) == KEYS


@pytest.mark.parametrize("command", ["FT.DROPINDEX docs", "FLUSHALL"])
def test_the_file_of_a_dropped_index_is_deleted(sim: Sim, command: str) -> None:
    assert (len(files(sim)), sim.call("a", command)) == (1, b"OK")
    sim.run_until(lambda: not files(sim))


def test_a_start_deletes_temporary_files_and_those_of_unknown_indexes(sim: Sim) -> None:
    (path,) = files(sim)
    with stopped(sim):
        for name in (f"{path.name}.new", f"{path.name}.old", "0123456789abcdef.index"):
            path.with_name(name).write_bytes(b"left over")
    assert restart(sim) == 0
    sim.run_until(lambda: files(sim) == [path])


@finds("index_file_written_after_close")
def test_no_file_is_written_once_the_replica_has_closed() -> None:
    with saved_cluster() as sim:
        index_files = sim.replica("a").index_files
        make_blue(sim, KEYS[:5])
        sim.run_until(lambda: index_files._is_saving and isinstance(index_files._awaited, partial), "a write is queued")
        sim.act("a", index_files.stop)
        calls = sim["a"].disk.record(when=is_index_file)
        sim.run(1)
        assert not calls


def test_a_quarantine_keeps_no_index_files(tmp_path: Path) -> None:
    (shard := tmp_path / "shard-0").mkdir()
    for name in ("1.data", "1.index"):
        (shard / name).touch()
    quarantine_files(shard, list(shard.iterdir()), FaultDisk(), SYSTEM_CLOCK)
    quarantine_directory(shard, FaultDisk(), SYSTEM_CLOCK)
    assert [path.name for path in tmp_path.glob("*/*")] == ["1.data", "1.data"]


def test_a_save_is_abandoned_when_its_index_gets_further_fields(sim: Sim) -> None:
    export, held, suspender = Index.export, [], sim.replica("a").index_files._suspender

    def hold_and_export(index: Index, check: Any) -> Iterator[bytes]:
        held.append(index)
        while held:
            suspender.before_slow_step()
        yield from export(index, check)

    with patch.object(Index, "export", hold_and_export):
        make_blue(sim, KEYS[:5])
        sim.run_until(lambda: held)
    sim.call("a", "FT.ALTER docs SCHEMA ADD shape TAG")
    add_red(sim, 100, "doc:new")
    sim.run_until(lambda: not indexes_of(sim, "a").has_work)
    held.clear()
    wait_saved(sim)
    assert (sim.events("index_save_failed"), restart(sim)) == ([], 0)


def test_a_save_exports_one_part_at_a_time() -> None:
    export, exported_at = Index.export, []

    def timed_export(index: Index, check: Any) -> Iterator[bytes]:
        for part in export(index, check):
            exported_at.append(sim.world.now)
            yield part

    with (
        Sim(nodes=1, tunables=TUNABLES) as sim,
        patch.object(exporting, "PART_DOCUMENTS_MAX", 4),
        patch.object(Index, "export", timed_export),
    ):
        add_red(sim, len(KEYS))
        sim.call("a", CREATE)
        wait_saved(sim)
    assert len(set(exported_at)) == len(exported_at) >= len(KEYS) / 4
