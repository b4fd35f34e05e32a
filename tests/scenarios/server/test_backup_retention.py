"""Which log entries the nodes keep for an archiver, and when they give them up."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.constants.tunables import Tunables
from respkv.server.backup.archivers import RECENT_S
from respkv.server.backup.log_pages import DROPPED_S
from respkv.shard.replica.maintenance import ARCHIVE_TIMES_MAX
from tests.scenarios.server.archiver import page, report
from tests.sim.cluster import Sim
from tests.sim.faults.degraded import degrade

KEEP_BYTES = 100_000
OPTIONS = {"journal_keep_bytes": KEEP_BYTES, "journal_segment_bytes": 1 << 16}


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(**OPTIONS) as sim:
        yield sim


def tell_all(sim: Sim, indexes: dict[int, int], archive: str = "archive") -> None:
    for name in sim.running:
        assert sim.call(name, report(archive=archive, indexes=indexes)) == b"OK"


def write(sim: Sim, times: float, shard: int = 0) -> int:
    """Writes this multiple of `journal-keep-bytes`, lets the logs be trimmed, and returns the last index."""
    for key in sim.keys_of_shard(shard, round(10 * times)):
        assert sim.call("a", ["SET", key, bytes(KEEP_BYTES // 10)]) == b"OK"
    sim.run(1.5)
    return sim.replica(sim.leader(shard), shard).group.applied


def bases(sim: Sim) -> list[int]:
    return [page(sim, name, 0).base_index for name in sim.running]


def has_usual_size(sim: Sim, name: str) -> bool:
    return sim.replica(name).group.log.bytes <= KEEP_BYTES


@pytest.mark.slow
def test_every_replica_keeps_the_entries_after_the_lowest_reported_index(sim: Sim) -> None:
    first, second = write(sim, 0.3), write(sim, 0.3)
    tell_all(sim, {0: first})
    tell_all(sim, {0: second}, "other")
    last = write(sim, 3)
    assert bases(sim) == [first] * 3
    tell_all(sim, {0: last})
    sim.run(1)
    assert bases(sim) == [second] * 3
    sim.call("b", "BACKUP FORGET")
    sim.run(1)
    assert [has_usual_size(sim, name) for name in "abc"] == [False, True, False]


@pytest.mark.parametrize("indexes", [{}, {1: 5}])
def test_the_whole_log_of_an_omitted_shard_is_kept_unless_all_are_omitted(indexes: dict[int, int]) -> None:
    with Sim(journal_keep_bytes=2 * KEEP_BYTES) as sim:  # the entries of the founding must fit
        tell_all(sim, indexes)
        write(sim, 4)
        assert [base == 1 for base in bases(sim)] == [bool(indexes)] * 3


@pytest.mark.slow
def test_an_archiver_that_has_fallen_too_far_behind_holds_nothing(sim: Sim) -> None:
    tell_all(sim, {0: write(sim, 0.1)})
    write(sim, ARCHIVE_TIMES_MAX - 0.5)
    assert not any(has_usual_size(sim, name) for name in "abc")
    last = write(sim, 1)
    assert all(has_usual_size(sim, name) for name in "abc")
    tell_all(sim, {0: last})
    write(sim, 3)
    assert bases(sim) == [last] * 3


@pytest.mark.slow
def test_an_idle_log_is_trimmed_only_as_far_as_it_is_stored() -> None:
    with Sim(nodes=1, journal_segment_bytes=1 << 16) as sim:
        stored = write(sim, 0.2)
        tell_all(sim, {0: stored})
        last = write(sim, 2)
        sim.run(60)
        assert bases(sim) == [stored]
        tell_all(sim, {0: last})
        sim.run(1)
        assert bases(sim) == [last]


@pytest.mark.slow
def test_the_entries_are_kept_across_a_restart(sim: Sim) -> None:
    stored = write(sim, 0.2)
    tell_all(sim, {0: stored})
    write(sim, 3)
    sim.kill("b")
    sim.rejoin("b")
    sim.run(2)
    assert bases(sim) == [stored] * 3


@pytest.mark.slow
@pytest.mark.parametrize("shortage", ["disk", "nearly disk", "memory"])
def test_a_node_that_is_short_of_a_resource_holds_nothing(sim: Sim, shortage: str) -> None:
    tell_all(sim, {0: write(sim, 0.1)})
    write(sim, 3)
    if shortage == "memory":
        sim.call("b", "CONFIG SET maxmemory 1")
    else:
        degrade(sim["b"], 0.9 if shortage == "disk" else 1.0)
    sim.run(2)
    assert [has_usual_size(sim, name) for name in "abc"] == [False, True, False]


@pytest.mark.slow
def test_kept_entries_do_not_make_a_snapshot_transfer_exceed_its_rate(sim: Sim) -> None:
    tell_all(sim, {0: write(sim, 0.1)})
    write(sim, ARCHIVE_TIMES_MAX - 0.5)
    assert not has_usual_size(sim, "a")
    assert not sim.replica("a").retention.is_strained


@pytest.mark.slow
@pytest.mark.parametrize(("spool_multiple", "snapshots"), [(0, 1), (100, 0)])
def test_a_member_catches_up_while_entries_are_kept(spool_multiple: int, snapshots: int) -> None:
    with Sim(tunables=Tunables(spool_data_multiple=spool_multiple), **OPTIONS) as sim:
        sim.kill("c")
        stored = write(sim, 3)
        tell_all(sim, {0: stored})
        write(sim, ARCHIVE_TIMES_MAX - 1)
        sim.rejoin("c")
        assert (len(sim.events("snapshot_installed")), sim.events("snapshot_failed")) == (snapshots, [])
        assert bases(sim)[:2] == [stored] * 2


# -- dropped replicas


def is_served(sim: Sim, name: str, shard: int) -> bool:
    return isinstance(sim.call(name, f"BACKUP LOG {shard} 1"), bytes)


@pytest.mark.slow
def test_the_log_of_a_removed_shard_is_served_until_it_is_stored() -> None:
    with Sim(shards=2) as sim:
        stored = write(sim, 0.2, shard=1)
        tell_all(sim, {0: 1, 1: stored})
        write(sim, 0.2, shard=1)
        group = sim.replica("b", 1).group
        sim.operate("REMOVE-SHARD 1")
        sim.run(1)
        found = page(sim, "b", stored, shard=1)
        assert (list(sim["b"].replicas), found.base_index, found.is_complete) == ([0], stored, False)
        assert [index for _, index, _ in found.entries] == list(range(stored, group.applied + 1))
        for index in (group.applied - 1, group.applied):
            assert is_served(sim, "b", 1)
            tell_all(sim, {0: 1, 1: index})
            sim.run(1)
        assert not is_served(sim, "b", 1)


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_the_log_of_a_moved_replica_is_served_for_a_minute_if_an_archiver_runs(is_running: bool) -> None:
    with Sim(nodes=2, replicas=1) as sim:
        tell_all(sim, {0: 1})
        sim.run(0 if is_running else RECENT_S)
        sim.operate("MOVE 0 a b", wait=False)
        sim.run_until("replica_dropped", on="a")
        for _ in range(2):
            assert is_served(sim, "a", 0) == is_running
            tell_all(sim, {0: 1})
            sim.run(DROPPED_S / 2 + 1)
        assert not is_served(sim, "a", 0)
