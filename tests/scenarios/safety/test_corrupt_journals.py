"""A journal's entry is lost only if it is corrupt on every replica, and corruption never makes Raft unsafe."""

from __future__ import annotations

import errno
import os
from random import Random

import pytest

from respkv.constants.tunables import Tunables
from respkv.control.verification.missing_entries import EntryResponse
from respkv.raft import receipt
from respkv.raft.configuration import CONFIGURATION
from respkv.raft.journal_reader import check
from respkv.raft.log import VoterStatus
from respkv.raft.messages import APPEND, INTRODUCED
from respkv.raft.segment import ENTRY, FRAME, MISSING, RESTORED, STATE, JournalCorrupt, intact_frames
from respkv.shard.replica.errors import StartError
from respkv.shard.replica.quarantine import quarantines_of
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES, replace_directory, trim_logs

UNSYNCED_DATA = Tunables(data_sync_every_s=1e6)  # so that a power failure leaves the writes only in the journals
RESPONSE = EntryResponse.__struct_config__.tag


def value(number):
    return b"<value %d>" % number


def write(sim, numbers, through="a"):
    for number in numbers:
        assert sim.call(through, ["SET", f"key{number}", value(number)]) == b"OK"
    sim.run(1.5)


def assert_written(sim, numbers):
    for shard in sim.world.shards:
        sim.leader(shard)
    assert sim.client(sim.leader()).mget([f"key{number}" for number in numbers]) == list(map(value, numbers))


def journal_of(sim, name):
    return sim[name].disk.root / "journal"


def corrupt_where(sim, name, *selectors):
    """For each selector, flips a bit in the last frame with a journal record whose kind and payload it accepts."""
    frames = intact_frames(journal_of(sim, name))
    selected = {
        [frame for frame in frames if any(selects(record[0], record[4]) for record in frame.records())][-1]
        for selects in selectors
    }
    for frame in selected:
        sim[name].disk.flip_bit(frame.file, frame.offset + FRAME.size + len(frame.body) // 2)


def corrupt(sim, name, *numbers):
    corrupt_where(sim, name, *(lambda _, payload, number=number: value(number) in payload for number in numbers))


def missing(sim, name):
    return sim.replica(name).group.log.missing


def wait_repaired(sim):
    """Waits until no entry is missing, and the journals hold only records that earlier versions know."""
    sim.assert_replicas_equal()
    sim.run(2)
    for name in sim.running:
        assert all(replica.group.votes and not replica.group.log.missing for replica in sim[name].replicas.values())
        assert check(journal_of(sim, name))[0] == []
        kinds = {record[0] for frame in intact_frames(journal_of(sim, name)) for record in frame.records()}
        assert not kinds & {MISSING, RESTORED}


def assert_no_leader(sim, seconds=15):
    end = sim.world.now + seconds
    sim.run_until(lambda: sim.leaders != "-" or sim.world.now >= end)
    assert sim.leaders == "-"


def refusal_to_start(sim, name):
    """Starts a node, and returns why it refuses to, or an empty string."""
    try:
        sim.start(name)
    except (StartError, JournalCorrupt) as error:
        return str(error)
    return ""


# -- while the node runs


@finds("journal_not_scrubbed", "journal_not_rewritten")
def test_a_running_node_repairs_its_journal_from_memory_at_the_verify_interval():
    with Sim(nodes=1, tunables=UNSYNCED_DATA, verify_interval_s=20) as sim:
        write(sim, range(5))
        corrupt(sim, "a", 2)
        sim.run(20)
        write(sim, range(5, 7))
        assert len(sim.events("replica_damaged")) == 1
        sim.kill("a", power=True)
        assert not refusal_to_start(sim, "a")
        assert_written(sim, range(7))


@pytest.mark.slow
@finds("journal_not_scrubbed")
def test_a_requested_comparison_repairs_the_same_entry_in_all_journals():
    with Sim(tunables=UNSYNCED_DATA, verify_interval_s=0) as sim:
        write(sim, range(5))
        for name in "abc":
            corrupt(sim, name, 2)
        sim.act("b", sim["b"].server.verifier.start)
        sim.run(3)
        sim.restart("abc", power=True)
        assert_written(sim, range(5))


@pytest.mark.slow
def test_segments_that_are_recycled_during_a_verification_are_not_corrupt():
    with Sim(nodes=1, verify_interval_s=1, journal_keep_bytes=0, journal_segment_bytes=4096) as sim:
        sim.slow_disk("a", 0.3)
        for number in range(60):
            sim.call("a", ["SET", f"key{number}", bytes(1500)])
        assert sim.events("journal_verified")
        assert not sim.events("replica_damaged")


# -- entries that the data files include


@finds("journal_not_salvaged", "applied_entries_stay_missing", "corrupt_segments_deleted", "journal_not_rewritten")
def test_a_single_node_starts_if_its_data_files_include_the_corrupt_entries():
    with Sim(nodes=1) as sim:
        write(sim, range(5))
        sim.kill("a")
        corrupt(sim, "a", 1, 4)
        assert not refusal_to_start(sim, "a")
        assert_written(sim, range(5))
        wait_repaired(sim)
        assert list(sim["a"].disk.root.glob("journal.damaged-*/*.journal"))


@pytest.mark.parametrize("has_links", [True, False])
def test_a_salvage_that_is_repeated_for_lack_of_space_leaves_one_quarantine(monkeypatch, has_links):
    def refuse(*_paths):
        raise OSError(errno.EOPNOTSUPP, "no hard links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    with Sim(1) as sim:
        write(sim, range(5))
        sim.kill("a")
        corrupt(sim, "a", 2)
        with sim["a"].disk.fail("create", errno.ENOSPC, when=lambda call: call.path.parent.name == "journal"):
            for _ in range(3):
                with pytest.raises(OSError, match="No space"):
                    sim.start("a")
                sim.kill("a")
        sim.start("a")
        assert_written(sim, range(5))
        assert len(quarantines_of(journal_of(sim, "a"))) == 1


@pytest.mark.slow
@finds("journal_not_salvaged")
def test_all_replicas_stay_voters_if_the_first_frames_of_their_journals_are_corrupt():
    with Sim(shards=2) as sim:
        write(sim, range(5))
        sim.restart("abc")  # the first frame now holds all entries
        assert_written(sim, range(5))
        sim.run(1)
        sim.kill("abc")
        for number, name in enumerate("abc"):
            corrupt(sim, name, number)
        sim.start("abc")
        assert_written(sim, range(5))
        wait_repaired(sim)


# -- entries that are only in the journals


def lose_power(sim, **corrupt_numbers):
    sim.kill(sim.running, power=True)
    for name, numbers in corrupt_numbers.items():
        corrupt(sim, name, *numbers)


@pytest.mark.slow
@finds("journal_not_salvaged", "missing_entries_not_requested", "log_cut_at_missing_entry")
def test_replicas_with_different_missing_entries_restore_them_from_each_other():
    with Sim(tunables=UNSYNCED_DATA) as sim:
        write(sim, range(6))
        lose_power(sim, a=[0, 3], b=[1, 3], c=[2, 5])
        sim.start("abc")
        assert all(missing(sim, name) for name in "abc")
        assert_written(sim, range(6))
        wait_repaired(sim)


@pytest.mark.slow
def test_missing_entries_survive_a_second_power_failure_and_further_corruption():
    with Sim(tunables=UNSYNCED_DATA) as sim:
        write(sim, range(6))
        lose_power(sim, a=[0], b=[1], c=[2])
        responses = sim.hold(RESPONSE)
        sim.start("abc")
        assert_no_leader(sim, 5)
        lose_power(sim, a=[4])  # its first frame, which holds all entries
        responses.discard()
        sim.start("abc")
        assert_written(sim, range(6))
        wait_repaired(sim)


@pytest.mark.slow
@finds("missing_entry_passed")
def test_a_leader_resends_missing_entries_if_the_responses_to_repair_requests_are_lost():
    with Sim(tunables=UNSYNCED_DATA) as sim:
        write(sim, range(6))
        lose_power(sim, b=[1, 4], c=[2])
        sim.hold(RESPONSE)
        sim.start("abc")
        assert sim.leader() == "a"
        write(sim, [6])
        assert_written(sim, range(7))
        wait_repaired(sim)


def test_a_follower_gets_a_snapshot_if_the_others_have_trimmed_its_missing_entry():
    with Sim(tunables=UNSYNCED_DATA, **SMALL_FILES) as sim:
        sim.slow_disk("c", 0.02)
        sim.replica("c").maintenance.start = lambda: None  # it syncs no data
        write(sim, range(3))
        sim.kill("c", power=True)
        corrupt(sim, "c", 1)
        trim_logs(sim, "ab")
        sim.start("c")
        assert missing(sim, "c")
        sim.run_until("snapshot_installed", on="c")
        wait_repaired(sim)


@pytest.mark.slow
def test_the_chunks_of_a_large_command_are_restored():
    with Sim(tunables=Tunables(data_sync_every_s=1e6, log_chunk_bytes=1000, replication_message_bytes=1000)) as sim:
        large = b"".join((2 * value(number).center(100)).ljust(1000) for number in range(8))
        assert sim.call("a", ["APPEND", "large", large]) == len(large)
        sim.run(1.5)
        lose_power(sim, b=[1, 6], c=[7])
        sim.hold(RESPONSE)
        sim.start("abc")
        assert sim.call(sim.leader(), "GET large") == large
        wait_repaired(sim)


@pytest.mark.slow
@finds("campaign_with_missing_entries", "log_cut_at_missing_entry")
def test_a_shard_waits_for_the_only_intact_copy_of_a_committed_entry():
    with Sim(tunables=UNSYNCED_DATA) as sim:
        write(sim, [0])
        sim.kill("c", power=True)
        write(sim, [1, 2])
        lose_power(sim, b=[1])
        sim.start("bc")
        assert_no_leader(sim)
        assert "respkv recover" in sim.events("replica_waiting", on="b")[0]["remedy"]
        sim.start("a")
        assert_written(sim, range(3))
        wait_repaired(sim)


@finds("restored_from_another_term")
def test_a_missing_entry_that_was_never_committed_is_replaced():
    with Sim(tunables=UNSYNCED_DATA) as sim:
        sim.isolate("a")
        sim.send("a", ["SET", "key0", value(0)])
        sim.elect("b")
        write(sim, [1], through="b")
        sim.kill("a", power=True)
        corrupt(sim, "a", 0)
        sim.heal()
        sim.start("a")
        (index,) = missing(sim, "a")
        log = sim.replica("b").group.log
        sim.act("a", lambda: sim.replica("a").group.restore([log[index - log.base_index]]))
        assert missing(sim, "a")
        wait_repaired(sim)
        assert sim.call("a", "MGET key0 key1") == [None, value(1)]


@finds("restored_configuration_ignored")
def test_a_restored_configuration_takes_effect_before_it_is_committed():
    with Sim(nodes=4, replicas=3, tunables=UNSYNCED_DATA) as sim:
        group = sim.replica("b").group
        sim.hold(APPEND, where=lambda _: group.configuration_index > 0)  # b does not learn of its commit
        sim.operate("MOVE 0 c d", wait=False)
        index = sim.run_until(lambda: group.configuration_index)
        sim.run(0.2)
        sim.kill("b")
        corrupt_where(sim, "b", lambda kind, payload: kind == ENTRY and payload[0] == CONFIGURATION)
        sim.hold(APPEND, targets="b")
        sim.start("b")
        assert sim.replica("b").group.configuration_index == 0
        sim.run_until(lambda: not missing(sim, "b"))
        assert sim.replica("b").group.configuration_index == index


@finds("stranger_answered_with_missing_entries")
def test_a_stranger_gets_no_response_until_the_missing_entries_are_restored():
    with Sim(tunables=UNSYNCED_DATA) as sim:
        write(sim, range(3))
        lose_power(sim, b=[1])
        replace_directory(sim, "c", {})
        responses = sim.record(INTRODUCED, sources="b", targets="c")
        sim.start("bc")
        sim.run(3)
        assert not responses
        sim.start("a")
        assert_written(sim, range(3))
        sim.run_until(lambda: sim.replica("c").group.votes)


@finds("last_sync_not_recorded")
def test_a_single_node_stops_if_its_last_acknowledged_write_is_corrupt():
    """Without the receipt or a later frame that records its sync, the write would pass for a torn tail."""
    with Sim(nodes=1, tunables=UNSYNCED_DATA) as sim:
        sim.run(1)
        sim.slow_disk("a", 0.1)
        write(sim, [0])
        lose_power(sim, a=[0])
        sim["a"].disk.unlink(journal_of(sim, "a") / receipt.NAME)
        assert "shard 0 lacks 1 of the entries" in refusal_to_start(sim, "a")
        assert any(value(0)[:3] in file.read_bytes() for file in sim["a"].disk.root.glob("journal.damaged-*/*"))


@finds("outdated_outline_used")
def test_a_replica_whose_vote_may_be_in_the_corrupt_frame_becomes_a_stranger():
    with Sim() as sim:
        write(sim, [0])
        sim["c"].core._outlines.tick = lambda: None  # as if it were killed before the next outline
        sim.transfer(0, "b")
        write(sim, [1])
        sim.kill("c")
        corrupt_where(sim, "c", lambda kind, _: kind == STATE)
        sim.start("c")
        assert sim.replica("c").group.log.voter_status is VoterStatus.STRANGER


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_corruption_of_all_journals_loses_nothing(seed):
    """In each round, any frames are corrupted that leave every entry intact on one replica."""
    rng, written = Random(seed), 0
    # A simulated power failure destroys RocksDB's files, which bypass the simulated disk.
    with Sim(shards=2, seed=seed, tunables=UNSYNCED_DATA, journal_segment_bytes=4096, engine="bitcask") as sim:
        for _ in range(4):
            sim.transfer(rng.randrange(2), rng.choice("abc"))
            write(sim, range(written, written + 15), rng.choice("abc"))
            written += 15
            sim.kill("abc", power=rng.random() < 0.8)
            frames = {name: intact_frames(journal_of(sim, name)) for name in "abc"}
            copies = [
                record[1:4] for name in "abc" for f in frames[name] for record in f.records() if record[0] == ENTRY
            ]
            for name in "abc":
                for frame in rng.sample(frames[name][:-1], 5):
                    entries = [record[1:4] for record in frame.records() if record[0] == ENTRY]
                    if all(copies.count(entry) > 1 for entry in entries):
                        sim[name].disk.flip_bit(frame.file, frame.offset + rng.randrange(FRAME.size + len(frame.body)))
                        for entry in entries:
                            copies.remove(entry)
            sim.start("abc")
            sim.run(rng.random())
            sim.restart(rng.choice("abc"), power=True)
            assert_written(sim, range(written))
            wait_repaired(sim)
