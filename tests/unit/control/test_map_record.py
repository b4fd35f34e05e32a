"""The cluster map's record in shard 0: when a committed map takes effect, and how a stale record is replaced."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.map_store import MapStore, StoredMap
from respkv.cluster.reports import Report, ReportView, ShardReport
from respkv.cluster.topology import Node, Topology
from respkv.control.membership.record import Conflict, MapRecord, WriteOutcome
from respkv.fileio.disk import Disk
from respkv.keyspace.system import NONE, SystemRecord
from tests.support.system_record import Shard

TOPOLOGY = Topology.build([Node(f"n{i}", "host", i, 1000 + i, 2000 + i) for i in (1, 2, 3)], 1, 3)
MAP = replace(ClusterMap.initial(TOPOLOGY), version=NEWEST_VERSION, revision=5, cluster="ours")


def record_of(revision: int, cluster: str = "ours") -> SystemRecord:
    return SystemRecord(revision, replace(MAP, revision=revision, cluster=cluster).to_bytes())


class Leader:
    """Node n1 with the map `MAP`. It stands in for its replica of shard 0, which holds `stored`."""

    def __init__(self, directory: Path, stored: SystemRecord) -> None:
        (directory / "journal").mkdir()
        self.shard = Shard(stored)
        self.maps = MapStore(directory, StoredMap(map=MAP), TOPOLOGY, Disk(), lambda _version: None)
        self.journal = SimpleNamespace(sequence=7, synced=6)
        self.group = SimpleNamespace(applied=10, log=SimpleNamespace(durable=10))
        this: Any = self
        self.record = MapRecord(self.maps, [self.shard], this.journal, lambda: "ours", lambda: None)
        self.record.poll(this)

    def on_system_record(self, _name: bytes, changed: Callable[[SystemRecord], None]) -> None:
        self.changed = changed
        changed(self.shard.record)

    def propose(self) -> WriteOutcome:
        outcomes: list[WriteOutcome] = []
        self.record.write(self.maps.current, outcomes.append)
        self.changed(self.shard.record)
        return outcomes[0]

    def tick(self, follower_synced: int) -> int:
        """Returns the revision that is in effect after a tick in which n2 reports `follower_synced`."""
        this: Any = self
        self.record.poll(this)
        shard = ShardReport(shard=0, term=1, voters=("n1", "n2", "n3"))
        own = Report(synced_revision=self.record.synced_revision, shards=(shard,))
        self.record.publish_if_durable(ReportView({}, {"n1": own, "n2": Report(synced_revision=follower_synced)}))
        return self.maps.current.revision


def test_a_committed_map_takes_effect_once_a_majority_has_synced_it(tmp_path: Path) -> None:
    leader = Leader(tmp_path, record_of(5))
    leader.propose()
    leader.group.applied = 11
    leader.journal.synced = 7
    assert leader.tick(follower_synced=6) == 5  # the leader has not written the entry
    leader.group.log.durable, leader.journal.sequence = 11, 8
    assert leader.tick(follower_synced=6) == 5  # the leader has not synced it
    leader.journal.synced = 8
    assert leader.tick(follower_synced=5) == 5  # only the leader has synced it
    assert leader.tick(follower_synced=6) == 6


def test_a_write_from_an_outdated_map_waits_for_the_newer_one(tmp_path: Path) -> None:
    leader = Leader(tmp_path, record_of(6))
    assert [leader.propose(), leader.propose()] == [Conflict(6), Conflict(6)]


@pytest.mark.parametrize(("stored", "revision"), [(NONE, 6), (record_of(3), 6), (record_of(9, "theirs"), 10)])
def test_a_lost_or_foreign_record_is_replaced_by_a_later_one(
    tmp_path: Path, stored: SystemRecord, revision: int
) -> None:
    leader = Leader(tmp_path, stored)
    leader.journal.synced = 7
    assert leader.tick(follower_synced=stored.version) == 5
    assert leader.propose() == Conflict(5)
    assert leader.propose() == replace(MAP, revision=revision)
