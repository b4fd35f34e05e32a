"""The copy and the drop slow down while clients use any shard of the source's node."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.shard.pipeline.jobs.background import Load
from tests.scenarios.shard.migration.support import MigrationSim
from tests.sim.slot_moves import run_handover_until

KEYS = 60
READ_EVERY_S = 0.02


def migrate(reads_per_s):
    """Returns the simulated seconds that the copy and the drop took."""
    with MigrationSim(slot_scan_step_keys=1, migration_part_rows=1, migration_delete_keys=1) as sim:

        def read_until(condition):
            began = sim.world.now
            while not sim.world.step_until(condition, READ_EVERY_S):
                reader.send(*["GET {a}k"] * round(reads_per_s * READ_EVERY_S))
            return sim.world.now - began

        keys, reader, source = sim.keys_of_shard(1, KEYS), sim.send("a", "PING"), sim.machine(1)
        sim("MSET " + " ".join(f"{key} v" for key in keys))
        warm_at = sim.world.now + 1
        read_until(lambda: sim.world.now >= warm_at)
        sim.begin(*keys)
        copy_s = read_until(lambda: sim.is_staged)
        sim.start_handover()
        read_until(lambda: source.db.slot_record.dropping)
        drop_s = read_until(lambda: not source.db.slot_record.dropping)
        assert [len(sim.machine(shard).db.keys) for shard in (1, 2)] == [0, KEYS]
        return copy_s, drop_s


def test_a_busy_node_copies_and_drops_more_slowly_than_an_idle_one():
    for idle_s, busy_s in zip(migrate(50), migrate(500), strict=True):
        assert 2 * idle_s < busy_s < 5 * idle_s


@pytest.mark.parametrize(("is_busy", "requests"), [(False, 10), (True, 20)])
def test_the_requests_of_a_busy_node_are_smaller(is_busy, requests):
    with MigrationSim(migration_part_rows=20, migration_delete_keys=20) as sim:
        sim("MSET " + " ".join(f"{{g}}{number} v" for number in range(200)))
        with patch.object(Load, "is_busy", is_busy):
            sim.migrate("g")
        assert requests <= len(sim.events("part_proposed")) <= requests + 4
        assert requests <= len(sim.events("drop_proposed")) <= requests + 4


def test_a_busy_node_rests_between_reading_a_part_and_writing_it():
    with MigrationSim(migration_part_rows=20) as sim, patch.object(Load, "is_busy", True):
        sim("MSET " + " ".join(f"{{g}}{number} v" for number in range(200)))
        sim.begin("g")
        copy = sim.run_until(lambda: sim.machine(1).migration.copy)
        sim.run_until(lambda: copy.copied_keys)
        mover = sim["a"].server.migrations._movers[1]
        assert (mover._throttle.is_resting, mover._sender._is_in_flight) == (True, False)


def test_a_busy_node_rests_between_the_handover_and_the_drop():
    with MigrationSim() as sim, patch.object(Load, "is_busy", True):
        sim("SET {g}k v")
        sim.stage("g")
        sim.run(0.5)  # ends the copy's last rest
        run_handover_until(sim, "gate_opened")
        sim.run(0.02)
        assert not sim.events("drop_proposed")
        sim.wait_for_change()
