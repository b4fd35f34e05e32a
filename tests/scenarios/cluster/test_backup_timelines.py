"""A timeline of a backup survives faults and resharding, and ends only if entries are lost or cannot be placed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from respkv.admin.backup.objects import log_name
from respkv.admin.backup.sequencer import Gap
from respkv.shard.protocol.backup import LogPage
from tests.scenarios.server.archiver import page
from tests.sim.archiver import SimArchiver, entry_times, period_of, restore
from tests.sim.backup_simulation import simulate
from tests.sim.cluster import Sim
from tests.sim.slot_moves import Handovers
from tests.sim.storage import files_of, forget_history, trim_logs

SEEDS = range(6)
NO_OPERATION = b"\1"


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, shards=2) as sim:
        yield sim


@pytest.fixture
def archiver(sim: Sim) -> SimArchiver:
    archiver = SimArchiver(sim)
    archiver.catch_up()
    return archiver


def next_page(sim: Sim, archiver: SimArchiver, shard: int) -> LogPage:
    return page(sim, "a", archiver.sequencer.wanted_index(shard), shard)


def with_next_command(found: LogPage, command: bytes) -> LogPage:
    known, (_, index, term), *rest = found.entries
    return replace(found, entries=[known, (command, index, term), *rest])


@pytest.mark.ci_cases(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_restores_are_consistent_under_faults(seed):
    simulate(seed)


@pytest.mark.campaign
@pytest.mark.release_cases(12)
@pytest.mark.parametrize("seed", range(SEEDS.stop, 100))
def test_restores_are_consistent_with_more_seeds(seed):
    simulate(seed)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["ADD-SHARD 2", "REMOVE-SHARD 1"])
def test_a_timeline_can_begin_right_before_a_handover(sim, change):
    keys = {(0, f"k{number}"): b"x" for number in range(30)}
    sim.client("a").mset({name: value for (_, name), value in keys.items()})
    handovers = Handovers(sim, change)
    archiver = SimArchiver(sim)
    handovers.complete()
    archiver.catch_up()
    period = period_of(archiver.archive)
    for time_us in (*entry_times(archiver.archive, period)[:10], period.until_us):
        assert restore(archiver.archive, period, time_us) == keys


@pytest.mark.slow
def test_a_shard_that_lost_its_slots_before_the_timeline_is_not_read():
    with Sim(nodes=2, shards=2, replicas=1) as sim:
        sim.operate("REMOVE-SHARD 1", wait=False)
        sim.run_until(lambda: not sim.world.cluster_map.topology.shards[1].tokens)
        sim.kill("b")  # which stalls the removal
        archiver = SimArchiver(sim)
        assert sim.call("a", "FLUSHALL") == b"OK"  # which writes the cluster map again
        archiver.catch_up()
        assert not sim.world.cluster_map.topology.shards[1].is_removed
        assert archiver.sequencer.shards == [0]


@pytest.mark.slow
def test_a_shard_that_was_removed_before_a_base_copy_adds_nothing_to_a_restore(sim):
    """A merged log object also holds entries from before the base copy, here a delta without its string."""
    (key,) = sim.keys_of_shard(1)
    sim.call("a", ["SET", key, bytes(5000)])
    archiver = SimArchiver(sim)
    archiver.catch_up()
    first = archiver.head.number + 1
    sim.call("a", f"APPEND {key} x")
    sim.operate("REMOVE-SHARD 1")
    archiver.catch_up()
    assert archiver.take_base()
    archiver.catch_up()
    archive, last = archiver.archive, archiver.head.number
    blocks = [block for each in range(first, last + 1) for block in archive.read_log(log_name(1, each, each))[1]]
    archive.write_log(log_name(1, first, last), archiver.head.header, blocks)
    period = period_of(archive)
    assert restore(archive, period, period.until_us) == {(0, key): bytes(5000) + b"x"}


def test_a_trimmed_log_is_a_gap(sim, archiver):
    sim.call("a", "SET {a} x")
    trim_logs(sim, force=True)
    with pytest.raises(Gap, match="shard 0 has trimmed its log"):
        archiver.poll()


def test_a_log_that_is_trimmed_up_to_the_last_archived_entry_is_no_gap(sim, archiver):
    trim_logs(sim, force=True)
    sim.call("a", "SET {a} x")
    archiver.restart()
    archiver.catch_up()


@pytest.mark.slow
@pytest.mark.parametrize("writes", [0, 5])
def test_a_log_that_was_restored_from_an_old_directory_is_a_gap(sim, archiver, writes):
    """With new writes, the last archived index exists again with the same term."""
    files = files_of(sim, "a")
    sim.kill("a")
    sim.rejoin("a")
    for _ in range(3):
        sim.call("a", "SET {a} lost")
    archiver.catch_up()
    sim.kill("a")
    sim["a"].disk.install(files)
    forget_history(sim)
    sim.rejoin("a")
    for _ in range(writes):
        sim.call("a", "SET {a} new")
    with pytest.raises(Gap, match="the log of shard 0 differs"):
        archiver.poll()


def test_an_entry_in_an_unknown_format_is_a_gap(sim, archiver):
    sim.call("a", "SET {a} x")
    with pytest.raises(Gap, match="of shard 0 has an unknown format"):
        archiver.sequencer.add(0, with_next_command(next_page(sim, archiver, 0), b"\0other"))


def test_a_clock_that_goes_back_far_is_a_gap(sim, archiver):
    def set_back(seconds):
        sim["a"].wall_offset_s -= seconds
        sim.kill("a")
        sim.rejoin("a")
        archiver.restart()
        archiver.poll()

    set_back(5)
    with pytest.raises(Gap, match=r"the clock of shard 0 has gone back by 6\d s"):
        set_back(60)


@pytest.mark.parametrize("shard", [0, 1])
def test_half_of_a_round_is_a_gap(sim, archiver, shard):
    sim.call("a", "MSET {a} x {g} x")
    archiver.read(1 - shard)
    found = next_page(sim, archiver, shard)
    archiver.sequencer.add(shard, replace(found, entries=found.entries[:1], is_complete=False))
    with pytest.raises(Gap, match="disagree about a cross-shard transaction"):
        archiver.sequencer.add(shard, replace(found, entries=found.entries[:1]))


def test_shards_that_wait_for_each_other_are_a_gap(sim, archiver):
    for _ in range(2):
        sim.call("a", "MSET {a} x {g} x")
    archiver.read(1)
    with pytest.raises(Gap, match="disagree about a cross-shard transaction"):
        archiver.sequencer.add(0, with_next_command(next_page(sim, archiver, 0), NO_OPERATION))
