"""On Bitcask, a copy lists its small keys first, and then reads them in file order."""

from __future__ import annotations

import errno
import os
from unittest.mock import patch

import pytest

from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, offset_of
from tests.scenarios.shard.migration.support import MigrationSim
from tests.sim import cold
from tests.sim.slot_moves import finish_move

KEYS = [f"{{g}}{number}" for number in range(40)]
READ_ALL = "MGET " + " ".join(KEYS)


@pytest.fixture
def sim():
    with MigrationSim(engine="bitcask", migration_part_rows=4) as sim:
        sim("MSET " + " ".join(f"{key} old" for key in KEYS))
        yield sim


def begin_and_hang(sim):
    """Returns the copy once it has listed the keys, and waits for its first bulk read."""
    sim.run(1.5)  # maintenance reads new records once
    cold.evict(sim, page_bytes=1)
    cold.set_latency(sim, 0.05)
    sim.begin("g")
    sim.run_until(lambda: sim.events("part_proposed"))
    cold.hang(sim)
    sim.run(0.1)
    copy = sim.machine(1).migration.copy
    assert (copy.copied_keys, copy._bulk.unread_keys) == (0, len(KEYS))
    return copy


def merge(sim):
    engine = sim.machine(1).engine
    file = engine.numbered[engine.record_version(KEYS[0].encode()) >> NUMBER_SHIFT]
    for _ in range(3):  # seals the file
        sim(f"SETRANGE {{s}}dead {engine.segment_bytes} x")
        sim("DEL {s}dead")
    sim.act("a", lambda: engine.reclaim(wholly=True))
    sim.run_until(lambda: file.retired)


def test_a_cold_copy_makes_few_disk_requests_although_its_keys_are_scattered():
    with MigrationSim(engine="bitcask", slot_scan_step_keys=16, migration_part_rows=16) as sim:
        keys = [f"{{g}}{number}" for number in range(300)]
        sim("MSET " + " ".join(f"{key} {key} {{s}}{key} {'x' * 4000}" for key in keys))
        with sim.connect("a") as client:
            client.pipeline(*(f"EXPIRE {key} 999" for key in keys[::3]))
        sim.run(1.5)
        cold.evict(sim)
        sim.stage("g")
        assert 0 < cold.counts(sim, "a").requests <= 10
        finish_move(sim)
        assert sim("MGET " + " ".join(keys)) == [key.encode() for key in keys]
        assert (sim(f"TTL {keys[0]}") > 0, sim(f"TTL {keys[1]}")) == (True, -1)


def test_keys_that_change_after_they_are_listed_arrive_as_they_are_now(sim):
    begin_and_hang(sim)
    sim(f"SET {KEYS[0]} new")
    sim(f"DEL {KEYS[1]}")
    cold.release(sim)
    finish_move(sim)
    assert sim(READ_ALL) == [b"new", None] + [b"old"] * (len(KEYS) - 2)


def test_keys_that_are_flushed_after_they_are_listed_do_not_arrive(sim):
    begin_and_hang(sim)
    sim.on(1, "FLUSHDB")
    cold.release(sim)
    finish_move(sim)
    assert sim(READ_ALL) == [None] * len(KEYS)


def test_a_corrupt_record_that_is_dead_by_now_does_not_stop_the_copy(sim):
    copy, engine = begin_and_hang(sim), sim.machine(1).engine
    location = engine.record_version(KEYS[20].encode())
    sim(f"SET {KEYS[20]} new")
    with engine.numbered[location >> NUMBER_SHIFT].path.open("r+b") as file:
        file.seek(offset_of(location) + 20)
        file.write(b"?")
    cold.release(sim)
    sim.wait_until_staged()
    assert sim.machine(1).migration.copy is copy
    finish_move(sim)
    assert sim(READ_ALL) == [b"old"] * 20 + [b"new"] + [b"old"] * 19


def test_a_copy_needs_no_spare_file_descriptor(sim):
    with patch.object(DataFile, "open_again", side_effect=OSError(errno.EMFILE, os.strerror(errno.EMFILE))) as refused:
        sim.migrate("g")
    assert refused.called
    assert sim(READ_ALL) == [b"old"] * len(KEYS)


def test_a_paused_copy_does_not_keep_the_space_of_merged_files(sim):
    sim.begin("g")
    copy = sim.run_until(lambda: sim.machine(1).migration.copy)
    sim.run_until(lambda: copy.copied_keys)
    with patch.object(sim["a"].server.migrations._movers[1]._sender, "_target", lambda: None):
        held = [each.fd for each in copy._bulk._files.values()]
        with patch.object(os, "close", wraps=os.close) as close:
            merge(sim)
            sim.run(0.3)
        assert {call.args[0] for call in close.call_args_list} >= set(held) != set()
    finish_move(sim)
    assert sim(READ_ALL) == [b"old"] * len(KEYS)
