"""Nodes with corrupt or lost files are repaired from the other replicas without losing acknowledged writes."""

from __future__ import annotations

import shutil

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft import receipt
from tests.scenarios.faults.load import wait_for_progress, writing
from tests.sim.cluster import Sim
from tests.sim.storage import SMALL_FILES, edited, replace_directory
from tests.support.write_log import assert_no_errors

VALUE = bytes(range(256)) * 16
OLD = {f"old:{number}": VALUE + b"%d" % number for number in range(100)}


@pytest.fixture
def sim():
    """Two shards with sealed files, and logs that have lost their first entries. Every read goes to a file."""
    with Sim(shards=2, read_cache_bytes=0, engine="bitcask", **SMALL_FILES) as sim:
        write(sim, OLD)
        yield sim


def write(sim, values):
    """Writes `values`, and waits until every replica has sealed a data file and trimmed its log."""
    pipeline = sim.client("a").pipeline(transaction=False)
    for number, (key, value) in enumerate(values.items(), 1):
        pipeline.set(key, value)
        if number % 10 == 0:
            pipeline.execute()
    pipeline.execute()
    sim.wait_caught_up()

    def is_done(name, shard):
        return sim.replica(name, shard).group.log.base_index > 1 and sealed_files(sim[name].disk.root, shard)

    while not all(is_done(name, shard) for name in "abc" for shard in range(2)):
        assert sim.world.now < 1100
        sim.run(0.25)


def sealed_files(root, shard):
    return [file for file in sorted(root.glob(f"shard-{shard}/*.data")) if file.with_suffix(".hint").exists()]


def flip(file, at):
    content = bytearray(file.read_bytes())
    content[at] ^= 4
    file.write_bytes(content)


def flip_in_data(root):
    """Flips a bit in a sealed file and removes its hint file, so that startup has to read it."""
    file = sealed_files(root, 1)[0]
    file.with_suffix(".hint").unlink()
    flip(file, 500)


def lose_a_data_file(root):
    sealed_files(root, 0)[0].unlink()


def flip_in_journal(root):
    """Corrupts the salt of every segment, so that nothing can be salvaged."""
    (root / "journal" / receipt.NAME).unlink()  # it has the salt too
    for file in root.glob("journal/*.journal"):
        flip(file, 10)
        flip(file, 11)


def lose_journal(root):
    shutil.rmtree(root / "journal")


def lose_segments(root):
    for file in root.glob("journal/*.journal"):
        file.unlink()


def lose_a_shard(root):
    shutil.rmtree(root / "shard-1")


def lose_everything(root):
    shutil.rmtree(root)
    root.mkdir()


def wait_repaired(sim, name):
    sim.run_until(
        lambda: sim.events("replica_repaired", on=name) and all(map(sim.world.is_at_target, range(2))),
        f"{name} is repaired",
    )


@pytest.mark.sample(4)
@pytest.mark.slow
@pytest.mark.parametrize(
    "corruption",
    [flip_in_data, lose_a_data_file, flip_in_journal, lose_journal, lose_segments, lose_a_shard, lose_everything],
)
def test_a_node_with_corrupt_or_lost_files_is_repaired_while_the_others_serve(sim, corruption):
    with writing(sim, "bc") as writers:
        with edited(sim, "a") as root:
            corruption(root)
        wait_for_progress(sim, writers)
        sim.start("a")
        wait_repaired(sim, "a")
        wait_for_progress(sim, writers)
        assert_no_errors(writers)
    assert sim.events("replica_damaged", on="a")
    assert sim.events("replica_repairing", on="a")
    assert sim.client("a").mget(list(OLD)) == list(OLD.values())


def flip_value(sim, name, key):
    """Flips a bit of the newest record of `key` in shard 1, under a running node."""
    needle, disk = key.encode() + VALUE, sim[name].disk
    file = max(file for file in disk.root.glob("shard-1/*.data") if needle in file.read_bytes())
    disk.flip_bit(file, file.read_bytes().rindex(needle) + len(needle) // 2)


def corrupt_value(sim, name):
    """Corrupts a value of shard 1, which b leads, on the disk of a running node. Returns its key."""
    (key,) = sim.keys_of_shard(1)
    assert sim.call(name, ["SET", key, VALUE]) == b"OK"
    sim.wait_caught_up()
    flip_value(sim, name, key)
    return key


def assert_repairs_itself(sim, name):
    wait_repaired(sim, name)
    assert sim.running == "abc"
    assert "repairs=0" not in sim.info(name, "raft")["shard1"].split(",")
    sim.assert_replicas_equal()


@pytest.mark.slow
@pytest.mark.parametrize(("command", "reply"), [("GET", VALUE), ("STRLEN", len(VALUE))], ids=["GET", "STRLEN"])
def test_a_read_that_hits_corruption_is_served_by_another_replica(sim, command, reply):
    key = corrupt_value(sim, "b")
    assert [sim.call("b", [command, key]) for _ in range(20)] == [reply] * 20
    assert_repairs_itself(sim, "b")


@pytest.mark.slow
def test_a_write_that_hits_corruption_is_applied_once_or_reported_as_unknown(sim):
    """APPEND reads the value on the leader, where it executes."""
    key = corrupt_value(sim, "b")
    first, *lengths = (sim.call("b", ["APPEND", key, "x"]) for _ in range(20))
    if isinstance(first, Exception):
        assert "may have been applied" in str(first)
        assert lengths[0] - len(VALUE) in (1, 2)
    else:
        assert (first, lengths[0]) == (len(VALUE) + 1, len(VALUE) + 2)
    assert lengths == list(range(lengths[0], lengths[0] + 19))
    assert sim.call("b", ["GET", key]) == VALUE.ljust(lengths[-1], b"x")
    assert_repairs_itself(sim, "b")


def test_corruption_found_by_a_digest_on_a_follower_is_repaired(sim):
    key = corrupt_value(sim, "c")
    assert "is corrupt" in str(sim.call("c", "DEBUG DIGEST"))
    assert_repairs_itself(sim, "c")
    assert sim.call("c", ["GET", key]) == VALUE


@pytest.mark.slow
def test_corruption_found_by_a_merge_is_repaired(sim):
    corrupt, *others = (key for key in OLD if sim.shard_of(key) == 1)
    flip_value(sim, "c", corrupt)
    assert sim.call("c", "CONFIG SET merge-dead-ratio 0.05") == b"OK"
    assert sim.call("b", ["DEL", *others]) == len(others)
    write(sim, dict.fromkeys(sim.keys_of_shard(1, 40), VALUE))
    assert_repairs_itself(sim, "c")


@pytest.mark.slow
def test_a_leader_does_not_propagate_corruption_to_a_wiped_node(sim):
    key = next(key for key in OLD if sim.shard_of(key) == 1)
    flip_value(sim, "b", key)
    replace_directory(sim, "c", {})
    sim.run(DEFAULT_TUNABLES.snapshot_verified_for_s)
    sim.start("c")
    assert_repairs_itself(sim, "b")
    wait_repaired(sim, "c")
    assert "corrupt" not in str(sim.call("c", "DEBUG DIGEST"))
    assert sim.call("b", ["GET", key]) == OLD[key]


@pytest.mark.slow
def test_a_leader_verifies_its_files_again_for_the_next_snapshot(sim):
    key = next(key for key in OLD if sim.shard_of(key) == 1)
    replace_directory(sim, "c", {})
    sim.start("c")
    sim.run_until(lambda: any(event["shard"] == 1 for event in sim.events("snapshot_installed", on="c")))
    flip_value(sim, "b", key)
    replace_directory(sim, "c", {})
    sim.start("c")
    assert_repairs_itself(sim, "b")
    wait_repaired(sim, "c")
    assert "corrupt" not in str(sim.call("c", "DEBUG DIGEST"))
