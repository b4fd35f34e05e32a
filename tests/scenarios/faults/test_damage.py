"""Each kind of damage to each kind of file ends in complete data, or in errors and a message that names the file.

On three nodes the data stays complete, and the node is repaired. A directory that passes `respkv check` starts.
`tests/crash/test_bad_sectors.py` repeats the rows in which RocksDB's own reads must fail.
"""

from __future__ import annotations

from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.sim.faults import damaged_directories as trial
from tests.support.damage import Damage

ENGINES = ("bitcask", "rocksdb")
MOMENTS = ("stopped", "power_lost", "running")


class Kind(NamedTuple):
    """A kind of file. The row damages match number `position` of `patterns`, or all matches if that is None."""

    patterns: str
    engines: tuple[str, ...] = ENGINES
    position: int | None = None
    has_records: bool = False  # otherwise even a single node must lose nothing

    def matches(self, root: Path) -> list[Path]:
        return sorted(path for pattern in self.patterns.split() for path in root.glob(pattern) if path.is_file())


BITCASK, ROCKSDB, STORE = ENGINES[:1], ENGINES[1:], "shard-0/rocksdb-*"
KINDS = {
    "merged_data": Kind("shard-0/*.[1-9].data", BITCASK, 0, has_records=True),
    "sealed_data": Kind("shard-0/*.0.data", BITCASK, -2, has_records=True),
    "active_data": Kind("shard-0/*.0.data", BITCASK, -1, has_records=True),
    "hints": Kind("shard-0/*[0-9].hint", BITCASK),
    "key_log": Kind("shard-0/*.keys.hint", BITCASK),
    "old_table": Kind(f"{STORE}/*.sst", ROCKSDB, 0, has_records=True),
    "new_table": Kind(f"{STORE}/*.sst", ROCKSDB, -1, has_records=True),
    "store_manifest": Kind(f"{STORE}/MANIFEST-*", ROCKSDB),
    "store_current": Kind(f"{STORE}/CURRENT", ROCKSDB),
    "store_state": Kind(f"{STORE}/state", ROCKSDB),
    "store_copies": Kind(f"{STORE}/*.copy.spare", ROCKSDB),
    "store_identity": Kind(f"{STORE}/IDENTITY {STORE}/LOG* {STORE}/LOCK {STORE}/*.log", ROCKSDB),
    "store_options": Kind(f"{STORE}/OPTIONS-* {STORE}/*.json", ROCKSDB),
    "shard_extras": Kind("shard-0/*.index shard-0/unreadable shard-0/owner shard-0/lock"),
    "old_segment": Kind("journal/*.journal", position=0, has_records=True),
    "new_segment": Kind("journal/*.journal", position=-1, has_records=True),
    "journal_metadata": Kind("journal/map journal/manifest journal/identity"),
    "journal_spares": Kind("journal/*.spare"),
    "node_extras": Kind("shards users configured-users journal/archivers journal/lock"),
}
PLACES = {"start": 0.0, "middle": 0.5, "end": 1.0}
IN_CI = {
    "bitcask-1-power_lost-active_data-deleted-middle",
    "bitcask-1-power_lost-active_data-unreadable-middle",
    "bitcask-3-running-sealed_data-unreadable-middle",
    "bitcask-3-running-sealed_data-deleted-middle",
    "rocksdb-1-power_lost-store_manifest-truncated-middle",
    "rocksdb-1-power_lost-store_current-zeroed-middle",
    "rocksdb-1-power_lost-store_state-bit-middle",
}


def rows():
    for engine, nodes, moment, name, damage, place in product(ENGINES, (1, 3), MOMENTS, KINDS, Damage, PLACES):
        kind, row = KINDS[name], f"{engine}-{nodes}-{moment}-{name}-{damage.name.lower()}-{place}"
        has_places = kind.has_records and damage not in (Damage.BIT, Damage.DELETED)
        is_watched = moment != "running" or kind.engines != ENGINES  # a running node verifies its engine's files
        if engine in kind.engines and is_watched and (has_places or place == "middle"):
            mark = pytest.mark.slow if row in IN_CI else pytest.mark.campaign
            yield pytest.param(engine, nodes, moment, kind, damage, PLACES[place], id=row, marks=mark)


@pytest.fixture(scope="module")
def sample_of(tmp_path_factory):
    @cache
    def make(engine, nodes, loses_power):
        sample = trial.make_sample(tmp_path_factory.mktemp("sample"), engine, nodes, loses_power=loses_power)
        root = sample.path / "a"
        listed = {path for kind in KINDS.values() for path in kind.matches(root)}
        assert listed == set(filter(Path.is_file, root.rglob("*"))), "the table lacks a kind of file"
        return sample

    return make


def inflict(disk, kind, damage, place):
    """Returns the name of the last file that it has damaged."""
    paths = kind.matches(disk.root)
    for path in paths if kind.position is None else [paths[kind.position]]:
        disk.damage(path, damage, int(place * max(0, len(path.read_bytes().rstrip(b"\0")) - 1)))
    return path.name


@pytest.mark.sample(release=150)
@pytest.mark.parametrize(("engine", "nodes", "moment", "kind", "damage", "place"), list(rows()))
def test_damage(sample_of, engine, nodes, moment, kind, damage, place):
    may_fail = nodes == 1 and kind.has_records
    with trial.copy_of(sample_of(engine, nodes, moment == "power_lost")) as sim:
        if moment == "running":
            trial.start(sim)
            trial.wait_repaired(sim)
        name = inflict(sim["a"].disk, kind, damage, place)
        findings = name if moment == "running" else trial.run_check(sim)
        if message := trial.serve(sim):
            assert may_fail, message
            assert name in message
            assert name in findings or "segments are missing" in findings, "`respkv check` does not name the file"
            return
        trial.wait_repaired(sim)
        assert not trial.failed_reads(sim)
        trial.stop(sim, "a")
        assert not trial.run_check(sim)
