"""BACKUP INFO and BACKUP LOG: a snapshot's position in the log, and the entries that follow it."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from respkv.cli import recover
from respkv.raft.chunking import LAST, PIECE
from respkv.server.backup.log_pages import PAGE_BYTES, PAGE_ENTRIES, _slice
from respkv.shard.protocol.backup import SnapshotInfo
from respkv.shard.protocol.entry import decode_entry
from tests.fuzz.extremes import INT_MAX
from tests.scenarios.server.archiver import decode, page, report
from tests.sim.cluster import Sim
from tests.sim.storage import files_of


def describe(sim: Sim, node: str, shard: int = 0) -> SnapshotInfo:
    with sim.connect(node) as wire:
        wire(f"BACKUP BEGIN {shard}")
        return msgspec.msgpack.decode(wire("BACKUP INFO"), type=SnapshotInfo)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("cluster_view", [False, True])
def test_the_log_continues_a_snapshot(nodes: int, cluster_view: bool) -> None:
    with Sim(nodes=nodes) as sim, sim.connect("a", cluster_view=cluster_view) as wire:
        assert "send BACKUP BEGIN first" in str(wire("BACKUP INFO"))
        wire("SET before 1")
        wire("BACKUP BEGIN 0")
        wire("SET after 2")
        info = msgspec.msgpack.decode(wire("BACKUP INFO"), type=SnapshotInfo)
        found = decode(wire(f"BACKUP LOG 0 {info.index}"))
        assert info.history == found.history == sim["a"].server.changes.status().history_id != ""
        assert (info.former_histories, found.is_complete, found.ahead_ms) == ((), True, 0)
        assert [entry[1:] for entry in found.entries] == [(info.index, info.term), (info.index + 1, info.term)]
        entry = decode_entry(found.entries[1][0])
        assert entry.writes[0].keys == [b"after"]
        assert entry.now_ms <= info.now_ms <= found.now_ms


def test_only_the_leader_calls_a_page_complete() -> None:
    with Sim(nodes=4, replicas=3) as sim:
        sim.call("a", "SET key value")
        sim.wait_caught_up()
        leader, follower = page(sim, "a", 1), page(sim, "b", 1)
        assert (leader.is_complete, follower.is_complete) == (True, False)
        assert leader.entries == follower.entries == list(sim.replica("a").group.log)
        assert str(sim.call("d", "BACKUP LOG 0 1")).startswith("TRYAGAIN this node holds no replica of shard 0")


def test_indexes_outside_the_log(sim: Sim) -> None:
    beyond, trimmed = page(sim, "a", INT_MAX), page(sim, "a", 0)
    assert (beyond.entries, beyond.is_complete) == ([], True)
    assert (trimmed.entries, trimmed.is_complete, trimmed.base_index) == ([], False, 1)
    assert str(sim.call("a", f"BACKUP LOG {INT_MAX} 1")).startswith("TRYAGAIN")
    for arguments in ("-1 1", "0 -1", "0 x", f"0 {INT_MAX + 1}"):
        assert str(sim.call("a", f"BACKUP LOG {arguments}")).startswith("ERR"), arguments


def test_polling_adds_no_entries_and_counts_no_reads() -> None:
    with Sim() as sim:
        sim.call("a", "SET key value")
        last = sim.replica("a").group.log.last_index
        assert all(page(sim, "a", last).is_complete for _ in range(3))
        assert sim.replica("a").group.log.last_index == last
        assert "cmdstat_dbsize" not in sim.info("a")


def test_a_large_value_arrives_as_chunks_in_several_pages() -> None:
    with Sim() as sim:
        entries = page(sim, "a", 1).entries[-1:]
        sim.call("a", [b"SET", b"key", b"x" * (3 * PAGE_BYTES)])
        while not (found := page(sim, "a", entries[-1][1])).is_complete:
            assert len(found.entries) == 2
            entries += found.entries[1:]
        entries += found.entries[1:]
        assert [command[0] for command, _, _ in entries[1:]] == [PIECE] * (len(entries) - 2) + [LAST]
        assert sum(len(command) for command, _, _ in entries) > 3 * PAGE_BYTES


def test_a_page_of_tiny_entries_is_bounded() -> None:
    log = [(b"", index, 1) for index in range(1, 3 * PAGE_ENTRIES)]
    assert _slice(log, 5, len(log)) == log[4 : 4 + PAGE_ENTRIES]


def test_entries_that_are_not_committed_are_not_served() -> None:
    with Sim() as sim:
        before = page(sim, "a", 1).entries
        sim.isolate("a")
        sim.send("a", "SET key value")
        sim.run_until(lambda: sim.replica("a").group.log.last_index > before[-1][1])
        assert page(sim, "a", 1).entries == before


def test_a_node_without_a_cluster_id_asks_to_retry(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    pages = sim["a"].server.backup.log_pages
    monkeypatch.setattr(pages, "_maps", SimpleNamespace(current=SimpleNamespace(cluster="")))
    monkeypatch.setattr(pages, "_cluster_id", str)
    wire = sim.send("a", "BACKUP BEGIN 0", "BACKUP INFO", "BACKUP LOG 0 1")
    assert isinstance(wire.reply(), list)
    assert all(str(wire.reply()).startswith("TRYAGAIN the nodes have not agreed") for _ in range(2))


def test_a_deposed_leader_promptly_returns_an_incomplete_page() -> None:
    with Sim() as sim:
        sim.isolate("a")
        sim.run_until(lambda: not sim.handle("a").reads.are_immediate, "the lease has expired")
        assert sim.replica("a").group.leader
        wire = sim.send("a", "BACKUP LOG 0 1")
        sim.run(0.3)
        sim.heal()  # too late for the barrier
        found = decode(wire.reply())
        assert found.entries
        assert not found.is_complete


def test_a_page_waits_for_the_settlement_of_an_intent_but_not_for_long() -> None:
    with Sim(shards=2) as sim:
        [first], [second] = sim.keys_of_shard(0), sim.keys_of_shard(1)
        locks = sim.replica("b", 1).machine.locks
        sim.send("a", "MULTI", f"SET {first} 1", f"SET {second} 1", "EXEC")
        sim.run_until(lambda: locks.has_intent)
        found = page(sim, "b", 1, shard=1)
        assert (found.is_complete, locks.has_intent) == (True, False)
        assert found.entries[-1][1] == sim.replica("b", 1).group.applied

        sim.send("a", "MULTI", f"SET {first} 2", f"SET {second} 2", "EXEC")
        sim.run_until(lambda: locks.has_intent)
        sim.hold(targets="b", sources="a")
        assert [page(sim, "b", 1, shard=1).is_complete for _ in range(2)] == [False, False]
        assert locks.has_intent


def test_a_recovery_starts_a_new_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)  # the simulation keeps receiving the log events
    flags = recover.Flags(save_summary=None, summaries=(), recreate_lost_shards=False, yes=True)
    with Sim(nodes=1) as sim:
        histories = [describe(sim, "a").history]
        for _ in range(2):
            sim.call("a", report())
            sim.run(1)
            sim.kill("a")
            assert recover.run([sim["a"].disk.root], flags) == 0
            sim["a"].disk.install(files_of(sim, "a"))  # `recover` has bypassed the simulated disk
            sim.rejoin("a")
            info = describe(sim, "a")
            assert info.former_histories == tuple(histories)
            assert page(sim, "a", 1).history == info.history not in histories
            assert "backup_problem" in sim.info("a")
            histories.append(info.history)
