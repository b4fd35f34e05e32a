"""Keys that have fitted into a node's memory still fit when its keydirs are built again."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim
from tests.sim.storage import SMALL_FILES, trim_logs
from tests.support import casks

SCALED = Tunables(keydir_unpacked_keys_max=100, keydir_small_table_keys=0)
KEYS = [b"key:%03d" % number for number in range(150)]


def write(sim: Sim, keys: list[bytes]) -> None:
    assert sim.client("a").mset(dict.fromkeys(keys, b"v"))
    sim.run(3)  # for maintenance


def counted_bytes(sim: Sim, name: str = "a") -> int:
    return int(sim.info(name, "memory")["used_memory_keys"])


def packed_count(sim: Sim, shards: int = 1) -> int:
    return sum(casks.packed_count(sim.replica("a", shard).engine) for shard in range(shards))


def restart(sim: Sim) -> None:
    sim.run(3)
    sim.restart("a")
    sim.wait_ready()


@pytest.mark.parametrize(
    ("tunables", "tag"), [(SCALED, b""), (Tunables(keydir_dict_keys_max=100), b"{tag}")], ids=["shard", "slot"]
)
def test_a_restart_after_deletions_evicts_nothing(tunables: Tunables, tag: bytes) -> None:
    keys = [tag + key for key in KEYS]
    with Sim(nodes=1, tunables=tunables, **SMALL_FILES) as sim:
        write(sim, keys)
        sim.call("a", ["DEL", *keys[80:]])
        sim.call("a", "BGREWRITEAOF")
        sim.run_until("merged")
        limit_bytes = counted_bytes(sim) + 1500
        restart(sim)
        assert packed_count(sim) == 0
        sim.call("a", f"CONFIG SET maxmemory {limit_bytes} maxmemory-policy allkeys-random")
        sim.run(1)
        assert sim.call("a", "DBSIZE") == 80


@pytest.mark.slow
def test_keys_stay_packed_through_changes_of_the_shards_and_restarts() -> None:
    with Sim(nodes=1, tunables=SCALED) as sim:
        write(sim, KEYS)
        expected = (counted_bytes(sim), len(KEYS))
        for change, shards in (("ADD-SHARD 1", 2), ("REMOVE-SHARD 1", 1)):
            sim.operate(change)
            sim.run(3)
            assert (counted_bytes(sim), packed_count(sim, shards)) == expected
            restart(sim)
            assert (counted_bytes(sim), packed_count(sim, shards)) == expected


@pytest.mark.slow
def test_keys_from_a_snapshot_count_as_on_the_leader() -> None:
    with Sim(tunables=SCALED, **SMALL_FILES) as sim:
        sim.kill("c")
        write(sim, KEYS)
        sim.call("a", ["DEL", *KEYS[20:]])
        trim_logs(sim, force=True)
        sim.start("c")
        sim.wait_caught_up()
        assert casks.packed_count(sim.replica("c").engine) < packed_count(sim)
        assert counted_bytes(sim, "c") == counted_bytes(sim)


def test_lowering_maxmemory_packs_an_idle_shard() -> None:
    with Sim(nodes=1, tunables=SCALED) as sim:
        write(sim, KEYS[:80])
        for limit, count in (("1mb", 0), ("50kb", 80)):
            sim.call("a", f"CONFIG SET maxmemory {limit}")
            sim.run(3)
            assert packed_count(sim) == count
