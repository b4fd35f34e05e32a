"""Disks that refuse writes although they report free space, on a simulated cluster of three led by `a`."""

from __future__ import annotations

import errno
import re
import shutil

import pytest

from respkv.shard.replica.space import REOPEN_BACKOFF_MAX_S
from tests.scenarios.faults.small_disk import HEADROOM_BYTES, SMALL_DISK, VALUE, recover, write
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import Capacity, refuse_opening

pytestmark = pytest.mark.slow


def assert_keeps_files(sim: Sim, cause: str) -> None:
    sim.run_until("snapshot_refused", on="c")
    sim.run(60)
    assert not sim.events("replica_files_removed") + sim.events("damaged_files_removed")
    assert sim.info("c", "respkv")["degraded_reason"] == cause
    assert sim.call("c", "GET key0") == VALUE


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("error", "cause"), [(errno.ENOSPC, "its disk has no free inodes"), (errno.EDQUOT, "its disk quota is used up")]
)
def test_a_follower_that_cannot_create_files_deletes_nothing_and_resumes(error: int, cause: str) -> None:
    with Sim(**SMALL_DISK) as sim:
        write(sim, 5)
        disk = sim["c"].disk
        disk.free_inodes = lambda _directory: 0
        with disk.fail("create", error):
            write(sim, 20)
            assert_keeps_files(sim, cause)
        recover(sim, "c")


def test_a_follower_keeps_its_files_if_a_snapshot_would_not_fit_into_its_quota_without_them() -> None:
    with Sim(**SMALL_DISK) as sim:
        Capacity(sim["c"].disk, HEADROOM_BYTES // 4, is_quota=True)
        write(sim, 80)
        assert_keeps_files(sim, "its disk quota is used up")
        recover(sim, "c")


def test_a_replica_without_a_directory_can_give_up_its_files(monkeypatch: pytest.MonkeyPatch) -> None:
    with Sim(**SMALL_DISK) as sim:
        sim.kill("c")
        shutil.rmtree(sim["c"].disk.root / "shard-0")
        sim["c"].disk.adopt_files()
        refuse_opening(sim["c"].disk, monkeypatch)
        sim.start("c")
        store = sim.replica("c").store
        for give_up in (store.delete, store.quarantine):
            store.open_if_space(give_up)
            assert store.shortage is not None


@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize("renamed", ["shard-0.incoming", "installed"], ids=["before the commit", "after the commit"])
def test_a_follower_survives_a_disk_that_fills_while_it_installs_a_snapshot(renamed: str, engine: str) -> None:
    with Sim(engine=engine, journal_keep_bytes=0, **SMALL_DISK) as sim:
        write(sim, 2)
        sim.kill("c")
        write(sim, 30, pause_s=0.1)
        sim.start("c")
        with sim["c"].disk.fail("rename", errno.ENOSPC, when=lambda call: call.path.name == renamed) as fault:
            sim.run_until(lambda: fault.hits, "the installation fails")
            sim.run(3)
            assert sim.call("c", "INCR counter") == 1
        recover(sim, "c")
        assert not sim.events("replica_damaged")


def test_a_lone_replica_without_inodes_refuses_writes_with_the_cause_and_resumes() -> None:
    with Sim(nodes=1, **SMALL_DISK) as sim:
        disk = sim["a"].disk
        disk.free_inodes = lambda _directory: 0
        with disk.fail("create", errno.ENOSPC, when=lambda call: call.path.parent.name == "shard-0"):
            while not sim.events("replica_halted"):
                sim.call("a", ["SET", "key", VALUE])
            for _ in range(5):
                sim.run(1.3)
                assert re.match("MISCONF .*its disk has no free inodes", str(sim.call("a", "INCR counter")))
        sim.run(REOPEN_BACKOFF_MAX_S + 1)
        assert sim.call("a", "INCR counter") == 1
