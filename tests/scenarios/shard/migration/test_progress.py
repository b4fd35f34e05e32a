"""The number of keys that a source reports as copied never exceeds what the target has."""

from __future__ import annotations

import pytest

from respkv.control.planning.migration import source_report
from respkv.keyspace.system import PAGES_BUCKET
from tests.scenarios.shard.migration.support import MigrationSim

HASHES = 6


@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize("probed_pages_max", [1, 1024])
def test_a_large_collection_counts_once_and_only_when_its_pages_have_arrived(engine, probed_pages_max):
    tunables = {"page_items_max": 8, "migration_part_rows": 2, "migration_probed_pages_max": probed_pages_max}
    with MigrationSim(engine=engine, **tunables) as sim:
        for number in range(HASHES):
            sim(f"HSET {{g}}{number} " + " ".join(f"f{field} v" for field in range(50)))
            sim(f"HEXPIRE {{g}}{number} 999 FIELDS 1 f1")
        pages = sim.machine(1).engine.bucket_size(PAGES_BUCKET) / HASHES
        sim.begin("g")
        seen = []
        while not sim.is_staged:
            sim.run_until(lambda: sim.is_staged or sim.events("part_proposed")[len(seen) :])
            sim.act("a", sim["a"].server.changes.tick)
            report = source_report(sim.migration, sim["a"].server.changes.view())
            seen.append(0 if report is None or report.is_ready else report.copied_keys)
            assert seen[-1] <= sim.machine(2).engine.bucket_size(PAGES_BUCKET) / pages
        assert len(seen) > HASHES
        assert max(seen) > 0 or probed_pages_max == 1
