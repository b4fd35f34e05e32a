"""Corrupts chosen values in the data files of simulated nodes, on either engine."""

from __future__ import annotations

from dataclasses import replace
from hashlib import shake_128
from pathlib import Path

from tests.sim.cluster import Sim
from tests.sim.storage import edited, trim_logs

VALUE_BYTES = 5000  # RocksDB gives such a value a block of its own


def deterministic_cluster(engine: str, **options) -> Sim:
    """Returns a `Sim` in which RocksDB behaves as in seeded runs: no thread changes its files (`rocksdb_engine`)."""
    sim = Sim(engine=engine, **options)
    if engine == "rocksdb":
        sim.world.parameters = replace(sim.world.parameters, rocksdb_nodes=sim.world.names)
        for node in sim.world.nodes.values():
            node.has_rocksdb = True
    return sim


def value_of(key: str) -> bytes:
    """Returns a value that is unique to `key`, and that no engine compresses."""
    return shake_128(key.encode()).digest(VALUE_BYTES)


def settle(sim: Sim) -> None:
    """Waits until the data files hold everything written so far, and the logs none of it. Needs `SMALL_FILES`."""
    for shard in sim.world.shards:
        trim_logs(sim, shard=shard)
    sim.wait_caught_up()


def store(sim: Sim, keys: list[str]) -> None:
    """Sets each key to its `value_of`, and then calls `settle`."""
    with sim.connect(sim.running[0]) as wire:
        for key in keys:
            assert wire(["SET", key, value_of(key)]) == b"OK"
    settle(sim)


def files_with(sim: Sim, name: str, content: bytes, pattern: str = "shard-*") -> list[Path]:
    """Returns the data files of a node that hold `content`. By default, quarantines are included."""
    files = (file for folder in sim[name].disk.root.glob(pattern) for file in folder.rglob("*"))
    return sorted(
        file for file in files if file.suffix in (".data", ".sst") and file.is_file() and content in file.read_bytes()
    )


def corrupt(sim: Sim, names: str, content: bytes, at: int = 0) -> None:
    """Flips a bit, `at` bytes after the start of `content`, wherever the data files of these nodes hold that."""
    for name in names:
        files = files_with(sim, name, content, "shard-?")
        assert files, f"{name} does not store {content[:40]!r}"
        for file in files:
            sim[name].disk.flip_bit(file, file.read_bytes().rindex(content) + at)


def corrupt_value(sim: Sim, names: str, key: str) -> None:
    corrupt(sim, names, value_of(key)[2000:2100])


def corrupt_value_and_checksum(sim: Sim, names: str, key: str) -> None:
    """Corrupts a record as a zeroed sector does, so that nothing shows which value it had."""
    corrupt(sim, names, value_of(key)[-100:], at=100)
    corrupt_value(sim, names, key)


def break_metadata(sim: Sim, names: str) -> None:
    """Kills these nodes, if they run, and corrupts their data of shard 0 so that it cannot be opened."""
    for name in names:
        with edited(sim, name) as root:
            for path in list(root.glob("shard-0/*/state*")) or [min(root.glob("shard-0/*.data"))]:
                with path.open("r+b") as file:
                    file.write(b"?" * 112)  # an intact first frame would let Bitcask rebuild the file header
            for hint in root.glob("shard-0/*.hint"):
                hint.unlink()


def has_intact_copy(sim: Sim, name: str, key: str) -> bool:
    """Whether any data file of a node, also in a quarantine, has the part of the value that `corrupt_value` changes."""
    return bool(files_with(sim, name, value_of(key)[2000:2100]))


def shard_field(sim: Sim, name: str, field: str, shard: int = 0) -> int:
    return int(dict(item.split("=") for item in sim.info(name, "raft")[f"shard{shard}"].split(","))[field])


def wait_intact(sim: Sim, seconds: float = 60) -> None:
    """Waits until every running replica votes and knows of no corruption, and checks that their data is equal."""
    replicas = [replica for shard in sim.world.shards for replica in sim.world.replicas_of(shard)]
    sim.run_until(lambda: all(replica.is_healthy for replica in replicas), "all replicas are repaired", seconds)
    sim.assert_replicas_equal()
