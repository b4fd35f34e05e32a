"""A timeline of a backup survives faults and resharding, and ends only if entries are lost or cannot be placed."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from respkv.admin.backup.nodes import REPLICA_WAIT_S, LogReader
from respkv.admin.backup.objects import log_name
from respkv.admin.backup.sequencer import Gap
from respkv.admin.client import ClientError
from respkv.shard.protocol.backup import LogPage
from respkv.system.clock import Clock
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


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_restores_are_consistent_under_faults(seed):
    simulate(seed)


@pytest.mark.campaign
@pytest.mark.sample(release=12)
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


class TrimmedLeader:
    """Leader `a` and follower `c` have trimmed an unarchived write, which `b` holds but has not applied."""

    def __init__(self, sim: Sim) -> None:
        sim.transfer(0, "a")
        self.sim, self.archiver, self.now = sim, SimArchiver(sim), Mock(return_value=0)
        self.archiver.catch_up()
        sim.wait_caught_up()
        self.index, follower = self.archiver.sequencer.wanted_index(0), sim.replica("b").group
        self.hold = sim.hold(sources="a", targets="b", where=lambda _: follower.log.last_index > self.index)
        sim.call("a", "SET key value")
        sim.run_until(lambda: sim.replica("c").group.applied > self.index)
        trim_logs(sim, "ac", force=True)
        assert follower.applied == self.index < follower.log.last_index
        self._reader = LogReader(self.archiver.nodes, self.archiver.nodes, Clock(self.now, self.now))

    def read(self, *, after_s: float = 0, index: int = 0) -> LogPage:
        self.now.return_value += after_s
        self.archiver.nodes.responding = self.sim.running
        return self._reader.read(0, index or self.index, self.archiver.sequencer.history)

    def assert_waits(self, *, after_s: float = 0) -> None:
        with pytest.raises(ClientError, match="waiting for a replica"):
            self.read(after_s=after_s)


@pytest.fixture
def trimmed() -> Iterator[TrimmedLeader]:
    with Sim(nodes=3, shards=1) as sim:
        yield TrimmedLeader(sim)


def test_entries_that_a_follower_has_yet_to_apply_are_no_gap(trimmed):
    archiver = trimmed.archiver
    archiver.poll()
    trimmed.hold.release()
    archiver.catch_up()
    period = period_of(archiver.archive)
    assert restore(archiver.archive, period, period.until_us) == {(0, "key"): b"value"}


@pytest.mark.parametrize("down", ["", "b"], ids=["stuck", "down"])
def test_the_wait_for_a_follower_is_limited(trimmed, down):
    trimmed.sim.kill(down)
    trimmed.assert_waits()
    trimmed.assert_waits(after_s=REPLICA_WAIT_S - 1)
    assert trimmed.read(index=trimmed.sim.replica("a").group.applied).is_complete  # as a claim reads another timeline
    with pytest.raises(Gap, match="shard 0 has trimmed its log"):
        trimmed.read(after_s=1)


def test_a_follower_that_has_supplied_entries_is_awaited_again(trimmed):
    sim = trimmed.sim
    trimmed.assert_waits()
    trimmed.hold.release()
    sim.wait_caught_up()
    assert len(trimmed.read().entries) > 1
    sim.kill("b")
    trimmed.assert_waits(after_s=REPLICA_WAIT_S)


def test_a_log_that_all_replicas_have_trimmed_is_a_gap_at_once(trimmed):
    trimmed.hold.release()
    trimmed.sim.wait_caught_up()
    trim_logs(trimmed.sim, "b", force=True)
    with pytest.raises(Gap, match="shard 0 has trimmed its log"):
        trimmed.read()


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
