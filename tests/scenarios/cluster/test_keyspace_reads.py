"""KEYS, DBSIZE and RANDOMKEY see all shards at one instant."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count, cycle

import pytest

from respkv.shard.cross_shard.messages import Execute
from respkv.shard.protocol.messages import READ
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

EXECUTE = Execute.__struct_config__.tag
KEYS_FOUND: dict[str, Callable] = {"KEYS *": len, "DBSIZE": int, "RANDOMKEY": lambda key: int(key is not None)}


def assert_key_is_found_once(write: Callable[[str, str], list[str]], around: Callable[[str], list[str]]) -> None:
    """Moves the only key between the shards 1 and 2, while the reads of shard 2's leader reach shard 1 late."""
    with Sim(shards=3) as sim:
        (near,), (far,) = sim.keys_of_shard(2), sim.keys_of_shard(1)
        writer = sim.connect("a")
        writer(f"SET {near} 1")
        for read, count_keys in KEYS_FOUND.items():
            for old, new in ((near, far), (far, near)):
                sim.run(0.2)
                late, commands = sim.hold(READ, sources="c", targets="b"), around(read)
                reader = sim.send("c", *commands)
                sim.run(0.05)
                writer.pipeline(*write(old, new))
                late.release()
                reply = reader.replies(len(commands))[-1]
                assert count_keys(reply[0] if "EXEC" in commands else reply) == 1, f"{read} has replied {reply}"


def rename(old: str, new: str) -> list[str]:
    return [f"RENAME {old} {new}"]


@finds("no_random_key_taken_on_trust")
def test_a_key_that_is_being_renamed_is_found_once():
    assert_key_is_found_once(rename, lambda read: [read])


def test_a_transaction_finds_a_key_that_is_being_renamed_once():
    assert_key_is_found_once(rename, lambda read: ["MULTI", read, "EXEC"])


def test_a_read_does_not_see_a_write_without_the_one_before_it():
    with Sim(shards=3) as sim:
        (first,), (second,) = sim.keys_of_shard(2), sim.keys_of_shard(1)
        late = sim.hold(READ, EXECUTE, targets="b")
        reader = sim.send("c", "KEYS *")
        sim.run(0.05)
        writer = sim.send("b", f"SET {first} 1")
        if writer.socket.wait(0.1):
            writer.send(f"SET {second} 1")
            sim.run(0.05)
        late.release()
        assert reader.reply() != [second.encode()]


def test_the_reads_commit_nothing_and_a_random_key_needs_no_round():
    with Sim(shards=3) as sim:
        client, (key,) = sim.connect("c"), sim.keys_of_shard(1)
        assert client.pipeline("RANDOMKEY", f"SET {key} 1") == [None, b"OK"]
        sim.run(0.2)
        logs = [sim.handle("a", shard).leadership.group.log for shard in range(3)]
        indexes, requests = [log.last_index for log in logs], sim.record(EXECUTE)
        assert (client("RANDOMKEY"), requests) == (key.encode(), [])
        assert (client("DBSIZE"), client("KEYS *")) == (1, [key.encode()])
        sim.run(0.2)
        assert [log.last_index for log in logs] == indexes


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("change", ["REMOVE-SHARD 1", "ADD-SHARD 2"])
def test_a_key_is_found_once_while_it_is_renamed_and_slots_move(change: str):
    with Sim(shards=2) as sim:
        writer, readers = sim.connect("a"), {read: sim.connect(name) for read, name in zip(KEYS_FOUND, cycle("bc"))}
        writer("SET k0 1")
        slots = sim.world.cluster_map.topology.slots
        sim.operate(change, wait=False)
        remaining = 20
        for number in count():
            writer.send(f"RENAME k{number} k{number + 1}")
            for read, reader in readers.items():
                reader.send(read)
            assert [KEYS_FOUND[read](reader.reply()) for read, reader in readers.items()] == [1, 1, 1]
            assert writer.reply() == b"OK"
            remaining -= sim.world.cluster_map.topology.slots != slots
            if not remaining:
                break
            sim.run(0.02)
